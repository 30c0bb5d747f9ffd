# A node of quorepo. From the repository's root:  docker build -f deploy/Dockerfile -t quorepo .
# Everything that a node writes is below /var/lib/quorepo (a volume) and /tmp.
FROM python:3.14-slim-bookworm AS build
WORKDIR /src
COPY . .
# The last stage gets only the installed files: it downloads nothing, and no layer keeps a wheel.
# Their bytecode is checked by hash, because buildah's COPY changes the times of files.
RUN rm -rf build \
    && python -m pip install --no-cache-dir -c deploy/lock.txt setuptools cffi \
    && python -m pip wheel --no-cache-dir -c deploy/lock.txt --no-build-isolation --wheel-dir /wheels '.[otel,sha1dc]' \
    && python -m pip install --no-cache-dir --no-index --find-links /wheels --ignore-installed --no-compile --prefix /installed 'quorepo[otel,sha1dc]' \
    && python -m compileall -q --invalidation-mode checked-hash /installed/lib

FROM python:3.14-slim-bookworm
# The base has no bytecode, and the node's user cannot write any. Each process would compile the standard library anew.
RUN python -m compileall -q --invalidation-mode checked-hash -x '/(tests?|site-packages)/' /usr/local/lib/python3.14 \
    && groupadd --system --gid 10001 quorepo \
    && useradd --system --uid 10001 --gid 10001 --home-dir /var/lib/quorepo --no-create-home quorepo \
    && install -d -o quorepo -g quorepo -m 0700 /var/lib/quorepo
COPY --from=build /installed /usr/local
USER 10001:10001
WORKDIR /var/lib/quorepo
VOLUME /var/lib/quorepo
# git over HTTPS, gRPC, metrics, peers, their Raft messages
EXPOSE 7420 7421 7422 7423 7424 7425
STOPSIGNAL SIGTERM
# A check takes about half a second of CPU time, so it runs seldom.
HEALTHCHECK --interval=30s --timeout=15s --start-period=5m --retries=2 \
    CMD ["python", "-m", "quorepo.rpc.node.healthcheck", "--config", "/var/lib/quorepo/quorepo.toml"]
ENTRYPOINT ["quorepo"]
CMD ["serve", "--config", "/var/lib/quorepo/quorepo.toml"]
