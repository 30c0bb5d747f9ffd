"""Answers HTTP health probes on a node that has a disk error and cannot record it.

`/healthz` says 200, because a restart would forget the error. Everything else says 503. No answer
reads the disk, which may hang.
"""

import asyncio
import contextlib
import logging
import ssl

from quorepo.cluster.peer.certificates import Credentials, load_pair
from quorepo.cluster.peer.sockets import host_to_bind
from quorepo.rpc.config.config_types import split_address
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_BODY = b"this node is out of service after an error of its disk; ask another node\n"
_TIMEOUT_S = 5.0
_BIND_AGAIN_S = 1.0


def probe_context(credentials: Credentials) -> ssl.SSLContext:
    """Returns the TLS server context with which a failed node answers HTTPS health probes.

    Kubelets verify none, so it may expire.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_pair(context, credentials.certificate_pem, credentials.key_pem)
    return context


async def answer_probes(address: str, tls: ssl.SSLContext | None) -> None:
    """Answers `/healthz` with 200 and all other HTTP requests with 503, until it is cancelled."""
    host, port = split_address(address)
    while True:
        try:
            server = await asyncio.start_server(_answer, host_to_bind(host), port, ssl=tls)
            break
        except OSError as error:  # a killed edge holds the port while it waits for the disk
            log.warning(
                "cannot listen for health probes; will retry", extra=fields(error=str(error))
            )
            await asyncio.sleep(_BIND_AGAIN_S)
    with contextlib.closing(server):
        await asyncio.Event().wait()


async def _answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    unheard = (OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError)
    with contextlib.closing(writer), contextlib.suppress(*unheard):
        head = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), _TIMEOUT_S)
        is_liveness = head.startswith((b"GET /healthz ", b"HEAD /healthz ", b"OPTIONS /healthz "))
        writer.write(
            b"HTTP/1.1 %s\r\nContent-Type: text/plain\r\nContent-Length: %d\r\n"
            b"Connection: close\r\n\r\n%s"
            % (
                b"200 OK" if is_liveness else b"503 Service Unavailable",
                len(_BODY),
                b"" if head.startswith(b"HEAD ") else _BODY,
            )
        )
