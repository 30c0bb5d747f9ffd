"""Chooses the HTTP, gRPC and SSH addresses that `cluster check` tests, and connects to them.

A request never fails over to another.
"""

import asyncio
import base64
import contextlib
import dataclasses
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from subprocess import PIPE
from typing import Literal
from urllib.parse import quote, urlsplit

import aiohttp

from quorepo import aio, errors
from quorepo.rpc.cli.cluster.check.protocol import Refused, RequestFailed, excerpt
from quorepo.rpc.client.cluster_types import NodeStatus
from quorepo.rpc.client.options import ClientOptions
from quorepo.rpc.common.client_tls import client_context
from quorepo.rpc.common.loopback import is_local_endpoint, is_loopback
from quorepo.storage.git.protocol import pktline

Service = Literal["git-upload-pack", "git-receive-pack"]
# The advertised refs, and a function that sends one request and returns its answer.
Connection = tuple[bytes, Callable[[bytes], Awaitable[bytes]]]

_POST_BUFFER_BYTES = 1024 * 1024  # git sends a larger request in chunks
_CONNECT_TIMEOUT_S = 5  # or TCP's backoff would add to the outage of a machine that is back


@dataclasses.dataclass(frozen=True, slots=True)
class Listener:
    """A server address at which `quorepo cluster check` tests git over HTTP, gRPC or SSH.

    `node` is None for a load balancer.
    """

    node: str | None
    protocol: str  # "http", "grpc" or "ssh"
    address: str

    def __str__(self) -> str:
        return f"{self.node} ({self.protocol})" if self.node else self.address


def exposes_token(url: str) -> bool:
    """Returns whether a request to this URL would cross the network unencrypted."""
    parts = urlsplit(url)
    return parts.scheme != "https" and not is_loopback(parts.hostname or "")


def choose_listeners(
    nodes: Sequence[NodeStatus], left_out: Mapping[str, str], *, has_tls: bool
) -> tuple[list[Listener], list[str]]:
    """Returns the nodes' HTTP, gRPC and SSH addresses to test, and a note on each skipped one.

    `left_out` maps the protocols to skip to the reasons.
    """
    nodes = [node for node in nodes if node.member != "removed"]
    listeners = []
    skipped = []
    for node in nodes:
        if node.draining:
            skipped.append(f"{node.name}: it is drained; run quorepo node undrain {node.name}")

    for protocol, key in (("http", "http_url"), ("grpc", "grpc_address"), ("ssh", "ssh_address")):
        if protocol in left_out:
            skipped.append(f"{protocol}: {left_out[protocol]}")
            continue

        # Nodes behind a load balancer may advertise one address, which is then checked once.
        by_address: dict[str, list[str]] = {}
        for node in nodes:
            if not node.draining:
                by_address.setdefault(getattr(node, key), []).append(node.name)

        for address, names in by_address.items():
            what = f"{protocol} of {', '.join(names)}"
            if not address:
                skipped.append(f"{what}: no address; start the node with listen.{protocol} set")
            elif protocol == "http" and exposes_token(address):
                skipped.append(f"{what}: {address} would expose the token; set [http.tls]")
            elif protocol == "grpc" and not has_tls and not is_local_endpoint(address):
                skipped.append(f"{what}: {address} needs TLS; pass --ca-file")
            elif len(names) > 1:
                listeners.append(Listener(None, protocol, address))
                skipped.append(
                    f"{what} individually: they all advertise {address}, which was checked "
                    f"instead; give each its own advertise.{key}"
                )
            else:
                listeners.append(Listener(names[0], protocol, address))

    return listeners, skipped


class Connector:
    """Opens a new connection for each push or fetch of `quorepo cluster check`, as git does."""

    def __init__(self, options: ClientOptions, path: str, ssh_command: Sequence[str]) -> None:
        self._options, self._path, self._ssh_command = options, path, ssh_command
        self._tls: ssl.SSLContext = client_context(ca_pem=options.ca_pem)
        self._tls.load_default_certs()  # git's port may have a public CA's certificate

    @contextlib.asynccontextmanager
    async def connect(
        self, listener: Listener, service: Service, transfer_s: float
    ) -> AsyncIterator[Connection]:
        """Yields a connection to a git service at one server address, which times out after
        `transfer_s` seconds.

        Raises RequestFailed.
        """
        connect = {"http": self._http, "grpc": self._grpc, "ssh": self._ssh}[listener.protocol]
        try:
            async with (
                asyncio.timeout(self._options.timeout_s) as limit,
                connect(listener.address, service) as connection,
            ):
                limit.reschedule(asyncio.get_running_loop().time() + transfer_s)
                yield connection
        except TimeoutError as error:
            raise RequestFailed("timed out") from error
        except errors.ApiError as error:
            kind = Refused if error.conclusion == "rejected" else RequestFailed
            raise kind(str(error)) from error
        except aiohttp.ClientConnectorError as error:
            raise Refused(f"cannot connect: {error.__cause__ or error}") from error
        except (aiohttp.ClientError, OSError) as error:
            raise RequestFailed(str(error) or type(error).__name__) from error

    @contextlib.asynccontextmanager
    async def _http(self, address: str, service: Service) -> AsyncIterator[Connection]:
        token = dict(self._options.metadata())["authorization"].removeprefix("Bearer ")
        headers = {
            "Authorization": "Basic " + base64.b64encode(f"check:{token}".encode()).decode(),
            "User-Agent": "git/quorepo-cluster-check",
            "Pragma": "no-cache",
        }
        timeout = aiohttp.ClientTimeout(sock_connect=_CONNECT_TIMEOUT_S)
        async with aiohttp.ClientSession(headers=headers, timeout=timeout) as session:

            async def request(method: str, suffix: str, body: bytes = b"") -> bytes:
                async with session.request(
                    method,
                    f"{address}/{quote(self._path)}.git/{suffix}",
                    data=_chunks(body) if len(body) > _POST_BUFFER_BYTES else body or None,
                    headers={"Content-Type": f"application/x-{service}-request"} if body else {},
                    ssl=self._tls,
                    allow_redirects=False,
                ) as response:
                    if response.status == 200:
                        return await response.read()
                    cause = f"HTTP {response.status} {response.reason}"
                    if target := response.headers.get("Location"):
                        cause += f", to {excerpt(target.encode(errors='replace'))}"
                    elif response.content_type == "text/plain":
                        cause += f": {excerpt(await response.read())}"
                    # A proxy may answer with 5xx after it has passed the push on.
                    raise Refused(cause) if 300 <= response.status < 500 else RequestFailed(cause)

            refs = await request("GET", f"info/refs?service={service}")
            yield refs, lambda body: request("POST", service, body)

    @contextlib.asynccontextmanager
    async def _grpc(self, address: str, service: Service) -> AsyncIterator[Connection]:
        options = dataclasses.replace(self._options, endpoints=(address,), one_node=True)
        async with aio.Client.with_options(options) as client:
            calls, path = client.transfers, self._path
            if service == "git-receive-pack":
                refs = await calls.receive_pack_refs(path)
                # The client sends an iterator only once, so no retry hides a failure.
                yield refs, lambda body: _join(calls.receive_pack(path, _chunks(body)))
            else:
                refs = await calls.upload_pack_refs(path, git_protocol="")
                yield refs, lambda body: _join(calls.upload_pack(path, body, git_protocol=""))

    @contextlib.asynccontextmanager
    async def _ssh(self, address: str, service: Service) -> AsyncIterator[Connection]:
        host, _, port = address.rpartition(":")
        quoted = self._path.replace("'", "'\\''")
        process = await asyncio.create_subprocess_exec(
            *self._ssh_command, "-T", "-oBatchMode=yes", "-oControlPath=none",
            f"-oConnectTimeout={_CONNECT_TIMEOUT_S}", "-p", port, f"git@{host.strip('[]')}",
            f"{service} '/{quoted}.git'",
            stdin=PIPE, stdout=PIPE, stderr=PIPE, start_new_session=True,  # Ctrl-C is for us
        )  # fmt: skip

        async def send(body: bytes) -> bytes:
            answer, messages = await process.communicate(body)
            if not answer:
                raise RequestFailed(excerpt(messages) or "ssh ended without an answer")
            return answer

        try:
            assert process.stdout is not None
            try:
                refs = await process.stdout.readuntil(b"\n" + pktline.FLUSH)
            except asyncio.IncompleteReadError as error:
                refs = error.partial or await send(b"")
            yield refs, send
            if process.returncode is None:  # nothing was sent
                await process.communicate(pktline.FLUSH)
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            # A ProxyCommand can keep the pipes open after ssh has ended.
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(process.wait(), 1)


async def _chunks(body: bytes) -> AsyncIterator[bytes]:
    for offset in range(0, len(body), pktline.PACKET_BYTES_MAX):
        yield body[offset : offset + pktline.PACKET_BYTES_MAX]


async def _join(chunks: AsyncIterator[bytes]) -> bytes:
    return b"".join([chunk async for chunk in chunks])
