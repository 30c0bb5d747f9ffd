"""A bundle URL ends with its holder's right and with the key; a clone needs no key."""

import asyncio
import http.client
import re

import pytest
from support.access import add_user, grant, mint, revoke
from support.edge import TOKEN, edge_config, running_edge
from support.git import WorkTree
from support.raw_http import FETCH_TYPE, packet, request
from support.waiting import eventually

import quorepo
from quorepo.rpc.edge.fetch import bundle_urls, bundles
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.edge.request.rights import Identity
from quorepo.storage.errors import OutcomeUnknown, Unavailable
from quorepo.v1 import access_pb2

PATH = "bundles/app"


@pytest.fixture(scope="module", autouse=True)
def pushed(api, tmp_path_factory):
    work = WorkTree(tmp_path_factory.mktemp("bundle") / "work")
    work.commit("first", {f"file{number}": f"{number}\n" for number in range(600)})
    work.git("push", "-q", api.under_test.url(PATH), "main")
    return work


def offer(server, token):
    headers = {"Content-Type": FETCH_TYPE, "Git-Protocol": "version=2"}
    if token:
        headers["Authorization"] = f"Bearer {token}"
    body = packet(b"command=bundle-uri\n") + b"0000"
    return request(server, "POST", f"/{PATH}/git-upload-pack", body, headers, authorized=False).body


def url_for(api, token):
    return re.findall(r"\.uri=(\S+)", offer(api.under_test, token).decode())[0]


def download(api, url):
    return request(api.under_test, "GET", f"/{PATH}/{url}", authorized=False).status


@pytest.mark.parametrize("holder", ["user", "minted", "anyone"])
def test_bundle_url_stops_working_when_the_grant_is_revoked(api, holder):
    user = add_user(api)
    subject = "@anyone" if holder == "anyone" else user.user
    grant(api, subject, "read", PATH)
    token = {"user": user.token, "minted": mint(api, PATH, user.token), "anyone": ""}[holder]
    url, of_admin = url_for(api, token), url_for(api, TOKEN)
    assert download(api, url) == 200
    revoke(api, subject, PATH)
    assert (download(api, url), download(api, of_admin)) == (403, 200)
    other_holder = of_admin.partition("&signature")[0] + url[url.index("&signature") :]
    assert download(api, other_holder) == 403


def test_running_bundle_download_is_aborted_when_the_grant_is_revoked(api, monkeypatch):
    user = add_user(api, "read", PATH)
    url = url_for(api, user.token)

    async def revoked_after_the_header(file, _wanted):
        yield file.header
        await asyncio.to_thread(revoke, api, user.user, PATH)
        await asyncio.Event().wait()

    monkeypatch.setattr(bundles.BundleFile, "pieces", revoked_after_the_header)
    with pytest.raises((http.client.IncompleteRead, ConnectionResetError)):
        download(api, url)


def test_identity_without_a_credential_gets_no_signed_bundle_url(api):
    edge = api.under_test.edge

    async def query():
        with RequestContext(edge.access.guard, Identity("forge:ada", "read")):
            return await edge.fetch.bundle_urls.signed_query("id", "digest")

    assert api.under_test.do(query()) is None


def test_audit_attributes_a_bundle_download_to_the_user_who_was_given_the_url(api):
    user = add_user(api, "read", PATH)
    assert download(api, url_for(api, user.token)) == 200
    with quorepo.Client(api.under_test.edge.config.listen.grpc, token=TOKEN) as client:

        def actions():
            return [r.action for r in next(client.audit.pages(PATH, user=user.user)).records]

        eventually(lambda: actions() == ["fetch", "bundle"])


def test_bundle_url_stops_working_when_the_signing_key_is_rotated(api):
    url = url_for(api, TOKEN)
    api.call(api.access.RotateSigningKey, access_pb2.RotateSigningKeyRequest())
    assert (download(api, url), download(api, url_for(api, TOKEN))) == (403, 200)


def test_no_bundle_is_offered_while_the_url_signing_key_cannot_be_created(
    tmp_path, pushed, monkeypatch
):
    failures = [Unavailable("no leader"), OutcomeUnknown("the leader changed")]

    async def fail_then_hang(*_arguments):
        if failures:
            raise failures.pop()
        await asyncio.Event().wait()

    with running_edge(edge_config(tmp_path / "data")) as server:
        pushed.git("push", "-q", server.url(PATH), "main")
        with monkeypatch.context() as patch:
            patch.setattr(server.core, "propose", fail_then_hang)
            patch.setattr(bundle_urls, "_NEW_KEY_S", 0.1)
            assert [offer(server, TOKEN) for _ in range(3)] == [b"0000"] * 3
        assert b".uri=" in offer(server, TOKEN)
