"""The relay shows the edge the client's own connection, and keeps its requests apart."""

import asyncio
import contextlib
import ssl
import subprocess

import aiohttp
from aiohttp import web

from quorepo.rpc.edge.fronts.relay import RELAY_SOCKET, Relay, RelayedConnection
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.node.runtime_dir import runtime_directory


async def start_relay(stack, handler, tls=None):
    """Returns the port of a front whose edge is `handler`."""
    loop = asyncio.get_running_loop()
    folder = stack.enter_context(runtime_directory())
    edge = web.Server(handler)
    front = web.Server(Relay(folder, EdgeMetrics()).serve)
    inner = await loop.create_unix_server(lambda: RelayedConnection(edge), folder / RELAY_SOCKET)
    outer = await loop.create_server(front, "127.0.0.1", 0, ssl=tls)
    for server, listener in ((edge, inner), (front, outer)):
        stack.callback(listener.close)
        stack.push_async_callback(server.shutdown, 0.1)
    return outer.sockets[0].getsockname()[1]


async def test_next_request_is_not_consumed_as_the_rest_of_an_unread_body():
    async def answer_at_once(request):
        return web.Response(text=f"{request.method}!")

    async with contextlib.AsyncExitStack() as stack:
        port = await start_relay(stack, answer_at_once)
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        stack.callback(writer.close)
        writer.write(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n")
        await reader.readuntil(b"POST!")
        writer.write(b"..UNLOCK / HTTP/1.1\r\nHost: a\r\n\r\n")
        assert (await reader.readuntil(b"!")).endswith(b"UNLOCK!")


async def test_the_edge_sees_the_clients_address_scheme_and_certificate(tmp_path):
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=alice"
        " -addext subjectAltName=IP:127.0.0.1 -keyout key -out pem"
    )
    await asyncio.to_thread(subprocess.run, command.split(), cwd=tmp_path, check=True)

    def context(protocol):
        made = ssl.SSLContext(protocol)
        made.verify_mode = ssl.CERT_REQUIRED
        made.load_cert_chain(tmp_path / "pem", tmp_path / "key")
        made.load_verify_locations(tmp_path / "pem")
        return made

    async def describe(request):
        [[[_, name]]] = request.get_extra_info("peercert")["subject"]
        return web.Response(text=f"{request.remote} {request.scheme} {name}")

    async with contextlib.AsyncExitStack() as stack:
        port = await start_relay(stack, describe, context(ssl.PROTOCOL_TLS_SERVER))
        tls = context(ssl.PROTOCOL_TLS_CLIENT)
        connector = aiohttp.TCPConnector(ssl=tls, local_addr=("127.0.0.7", 0))
        client = await stack.enter_async_context(aiohttp.ClientSession(connector=connector))
        response = await client.get(f"https://127.0.0.1:{port}/")
        assert await response.text() == "127.0.0.7 https alice"
