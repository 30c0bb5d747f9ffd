"""The process of one import: fetches refs and a pack, or LFS files, from a git server.

    python -m quorepo.rpc.edge.imports.source <process id of the parent> <log level>

Owns what is asked of the server (dulwich speaks git) and every bound of that. A request is
one frame (storage/workers/job_frames.py). These frames go out: `{"received": bytes, "objects":
n}` now and then, `{"refs": …}` before the pack, and last `{"done": …}` or `{"error": …}`. What the
server sends is not trusted: the memory of this process is bounded, and the pack is verified
elsewhere, as that of a push. Must not know repositories of ours.
"""

from __future__ import annotations

import logging
import os
import resource
import struct
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any, cast
from urllib.parse import urlsplit

from quorepo.rpc.edge.imports.source_common import (
    AS_GIT,
    Failed,
    Tally,
    connections,
    failure_of,
    patient,
    refusal,
    report,
    short,
)
from quorepo.rpc.edge.imports.source_lfs import download_files
from quorepo.rpc.edge.imports.source_push import serve_push
from quorepo.storage.logs import LogLevel, configure_logging, fields
from quorepo.storage.process import die_with_parent
from quorepo.storage.sampler import offer_samples
from quorepo.storage.workers.job_frames import encode_frame, read_frame

logger = logging.getLogger("quorepo.rpc.edge.imports.source")  # it runs as __main__

_PREFIXES = (b"refs/heads/", b"refs/tags/")
_PACK_HEADER = struct.Struct(">4sLL")
_CONTENT_TYPE = "application/x-git-upload-pack-"


class _PackFile:
    """Writes a fetched pack to a file, and reads the object count from its header on the way."""

    def __init__(self, path: str, tally: Tally) -> None:
        self._file = open(path, "wb", buffering=1024 * 1024)  # noqa: SIM115 - closed by `close`
        self._tally = tally
        self._start = b""

    def write(self, data: bytes) -> int:
        if len(self._start) < _PACK_HEADER.size:
            self._start += data[: _PACK_HEADER.size - len(self._start)]
            if len(self._start) == _PACK_HEADER.size:
                _magic, _version, self._tally.objects = _PACK_HEADER.unpack(self._start)
        return self._file.write(data)

    def close(self) -> None:
        self._file.close()


def main() -> int:
    """Serves requests; returns the exit code. Standard output carries frames only."""
    die_with_parent(int(sys.argv[1]))
    offer_samples("import")
    configure_logging("import", level=cast(LogLevel, sys.argv[2]))
    requests, answers = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)

    def send(frame: dict[str, Any]) -> None:
        answers.write(encode_frame(frame))
        answers.flush()

    while (request := read_frame(requests)) is not None:
        _serve(request, send)
    return 0


def _serve(request: dict[str, Any], send: Callable[[dict[str, Any]], None]) -> None:
    _limit_memory(request["memory_bytes_max"])
    logger.debug("import begins", extra=fields(host=urlsplit(request["url"]).hostname))
    try:
        if "files" in request:
            send({"done": True, **download_files(request, send)})
        elif "push" in request:
            send({"done": True, **serve_push(request)})
        else:
            send({"done": True, "received": _fetch(request, send)})
    except Failed as error:
        send(report(request, error))
    except MemoryError:
        words = (
            "what the source sends before its pack needs more memory than "
            f"imports.memory_bytes_max ({request['memory_bytes_max']} bytes)"
        )
        send({"error": "LimitExceeded", "message": words, "limit": "imports.memory_bytes_max"})


def _fetch(request: dict[str, Any], send: Callable[[dict[str, Any]], None]) -> int:
    from dulwich.errors import GitProtocolError, HangupException
    from urllib3.exceptions import HTTPError

    tally = Tally(request["bytes_max"], send)
    host = urlsplit(request["url"]).hostname
    try:
        return _fetch_with(request, tally, send)
    except (GitProtocolError, HTTPError) as error:
        raise failure_of(error, str(host), request["idle_timeout_s"]) from None
    except (HangupException, OSError, ValueError, AssertionError, KeyError, IndexError) as error:
        # dulwich lets these through where a server does not speak as it should.
        raise Failed("SourceFailed", f"{host}: {short(error)}") from None


def _client(request: dict[str, Any], tally: Tally) -> Any:
    """dulwich's client, which counts what is read and speaks the smart protocol only."""
    from dulwich.client import Urllib3HttpGitClient

    authorization = request["authorization"]

    class Client(Urllib3HttpGitClient):
        def _smart_request(self, service: str, url: str, data: Any) -> Any:
            # In protocol 2 dulwich omits this argument, and the pack would be some percent larger.
            if isinstance(data, bytes) and data.startswith(b"command=fetch", 4):
                data = data.replace(b"0001", b"0001000eofs-delta\n", 1)  # after the delimiter
            return super()._smart_request(service, url, data)

        def _http_request(
            self,
            url: str,
            headers: dict[str, str] | None = None,
            data: bytes | Iterator[bytes] | None = None,
            raise_for_status: bool = True,
        ) -> Any:
            if authorization and self._origin(url) == self._origin(self._base_url):
                headers = {**(headers or {}), "Authorization": authorization}
            answer: Any = super()._http_request(url, headers, data, raise_for_status=False)
            response, read = answer
            if response.status != 200:
                host, verb = _host(url), "refuses the" if authorization else "asks for an"
                known = {
                    401: f"{host} {verb} authorization",
                    404: f"{host} has no git repository there",
                }
                raise refusal(request, response, host, known.get(response.status, ""))
            if not str(response.content_type).startswith(_CONTENT_TYPE):
                raise Failed("SourceFailed", f"{_host(url)} speaks no smart HTTP there")

            def counted(size: int) -> bytes:
                piece: bytes = read(size)
                tally.add(len(piece))
                return piece

            return response, counted

    manager = connections(request)
    manager.headers = AS_GIT
    if "starts" not in request:  # a mirror waits between its runs, where it holds no slot
        manager.connection_pool_kw["retries"] = patient(request, [429])
    is_thin = bool(request.get("haves"))
    return Client(request["url"], pool_manager=manager, thin_packs=is_thin, quiet=True)


def _starts(request: dict[str, Any]) -> tuple[bytes, ...]:
    return tuple(map(bytes.fromhex, request.get("starts", ()))) or _PREFIXES


def _choose(refs: Mapping[Any, Any], request: dict[str, Any]) -> dict[Any, Any]:
    """Branches and tags, or a mirror's refs. Raises Failed: too many, or none for an import."""
    starts, refs_max = _starts(request), request["refs_max"]
    chosen = {n: o for n, o in refs.items() if o is not None and n.startswith(starts)}
    if len(chosen) > refs_max:
        raise Failed(
            "LimitExceeded",
            f"the source has {len(chosen)} branches and tags, limits.refs_per_push_max is "
            f"{refs_max}",
            "limits.refs_per_push_max",
        )
    if not chosen and refs.get(b"HEAD") and "starts" not in request:
        raise Failed("SourceFailed", "the source has a commit at HEAD, but no branch and no tag")
    return chosen


def _fetch_with(
    request: dict[str, Any], tally: Tally, send: Callable[[dict[str, Any]], None]
) -> int:
    import dulwich.client
    from dulwich.object_store import ObjectStoreGraphWalker

    def wanted(refs: Mapping[Any, Any], depth: int | None = None) -> list[Any]:
        chosen = _choose(refs, request)
        names = map(bytes.fromhex, request["names"]) if "names" in request else chosen
        return list(dict.fromkeys(chosen[name] for name in names if name in chosen))

    haves = [oid.encode("ascii") for oid in request.get("haves", ())]
    # Over HTTP dulwich would name only 256 of them, chosen by chance, and get old objects again.
    vars(dulwich.client)["MAX_IN_VAIN"] = sys.maxsize
    pack = _PackFile(request["pack"], tally)
    try:
        result = _client(request, tally).fetch_pack(
            "",
            wanted,
            ObjectStoreGraphWalker(haves, lambda _oid: []),
            pack.write,
            progress=lambda _text: None,
            ref_prefix=(b"HEAD", *_starts(request)),
        )
    finally:
        pack.close()
    shown: Mapping[Any, Any] = result.refs
    symrefs: Mapping[Any, Any] = result.symrefs or {}
    refs = _choose(shown, request)
    send(
        {
            "refs": [[name.hex(), oid.decode("ascii")] for name, oid in sorted(refs.items())],
            "head": symrefs.get(b"HEAD", b"").hex(),
            "head_id": (shown.get(b"HEAD") or b"").decode("ascii"),
            "object_format": result.object_format or "sha1",
            "objects": tally.objects,
        }
    )
    return tally.received


def _host(url: str) -> str:
    return urlsplit(url).hostname or "the source"


def _limit_memory(bytes_max: int) -> None:
    _soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    wanted = bytes_max if hard == resource.RLIM_INFINITY else min(bytes_max, hard)
    resource.setrlimit(resource.RLIMIT_DATA, (wanted, hard))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


if __name__ == "__main__":
    sys.exit(main())
