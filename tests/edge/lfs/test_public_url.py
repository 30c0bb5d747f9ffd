"""Behind a proxy that removes a sub-path, all links lead through the proxy."""

import datetime
import os
import socket
import ssl

import aiohttp
import pytest
from aiohttp import web
from support.edge import TOKEN
from support.git_lfs import LfsTree
from support.grpc_api import serving_api
from support.peer_certificates import authority, now
from support.raw_http import request

from quorepo.cluster.peer.authority import issue_listener_certificate
from quorepo.rpc.config.listener_config import AdvertiseSection
from quorepo.rpc.edge.http.http_server import start_server
from quorepo.v1 import access_pb2


async def start_proxy(listener, edge, tls, passed):
    """Passes /git/X on as /X, over TLS and with the node's own host. Returns what to clean up."""
    address = edge.config.listen.peer  # free, as the core is a fake
    node = await start_server(edge.git_application(), address, tls)

    async def pass_on(asked):
        passed.append(f"{asked.method} {asked.path}")
        url = f"https://{address}{asked.raw_path.removeprefix('/git')}"
        names = ("Authorization", "Content-Type", "Git-Protocol")
        headers = {name: asked.headers[name] for name in names if name in asked.headers}
        async with (
            aiohttp.ClientSession() as session,
            session.request(
                asked.method, url, headers=headers, data=asked.content, ssl=False
            ) as got,
        ):
            kept = {k: v for k, v in got.headers.items() if k != "Transfer-Encoding"}
            return web.Response(status=got.status, headers=kept, body=await got.read())

    application = web.Application()
    application.router.add_route("*", "/git/{rest:.*}", pass_on)
    proxy = web.AppRunner(application)
    await proxy.setup()
    await web.SockSite(proxy, listener).start()
    return proxy, node


def test_git_lfs_and_minted_urls_go_through_the_proxy(tmp_path):
    issued = issue_listener_certificate(authority(), ["localhost"], now(), datetime.timedelta(1))
    (tmp_path / "pair.pem").write_bytes(issued.certificate_pem + issued.key_pem)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "pair.pem")
    listener, passed, content = socket.create_server(("127.0.0.1", 0)), [], os.urandom(700_000)
    base = f"127.0.0.1:{listener.getsockname()[1]}/git"
    with (
        listener,
        serving_api(tmp_path / "data", advertise={"public_url": f"http://{base}/"}) as api,
    ):
        server = api.under_test
        runners = server.do(start_proxy(listener, server.edge, tls, passed))
        try:
            work = LfsTree(tmp_path / "work")
            work.commit("first", {"a.bin": content})
            work.git("push", f"http://admin:{TOKEN}@{base}/team/app", "main")
            minted = api.call(api.access.MintToken, access_pb2.MintTokenRequest(path="team/app"))
            assert minted.url == f"http://{base}/team/app.git"
            clone = LfsTree(
                tmp_path / "clone", url=minted.url.replace("//", f"//x:{minted.token}@")
            )
        finally:
            for runner in runners:
                server.do(runner.cleanup())
        assert (clone.path / "a.bin").read_bytes() == content
        transfers = [line.partition(".git/info/lfs/objects/")[0] for line in passed]
        assert {"PUT /git/team/app", "GET /git/team/app"} <= set(transfers)
        page = request(server, "GET", "/team/app?go-get=1").body.decode()
        assert f'"{base}/team/app git {minted.url}"' in page


@pytest.mark.parametrize("url", ["git.example", "https://", "https://me:secret@a", "https://a/?b"])
def test_malformed_public_url_is_refused(url):
    with pytest.raises(ValueError, match="public_url"):
        AdvertiseSection(public_url=url)
