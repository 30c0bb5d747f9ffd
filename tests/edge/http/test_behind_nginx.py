"""Behind the nginx of deploy/nginx everything works, and the node keeps control of each clone."""

import contextlib
import http.client
import random
import re
import socket
import ssl

import pytest
from support.access import add_user, revoke
from support.edge import TOKEN
from support.git import WorkTree, git
from support.git_lfs import LfsTree
from support.issuers import Platform
from support.nginx import running_nginx, shipped_server
from support.raw_http import FETCH_TYPE, PUSH_TYPE, ZERO, commands, packet
from support.waiting import PATIENCE_S, eventually

from quorepo.rpc.edge.request.client_address import PROXY_ADDRESS

PATH, CLIENT = "proxied/app", "127.0.0.9"
LARGE_BYTES = 64 << 20  # more than the sockets on the way hold


@pytest.fixture(scope="module")
def nginx(api, tmp_path_factory):
    server = shipped_server(api.under_test.address)
    with running_nginx(tmp_path_factory.mktemp("nginx"), server) as nginx:
        yield nginx


def url(nginx, path):
    return f"https://admin:{TOKEN}@{nginx.address}/{path}"


def trusting(nginx):
    return {"GIT_SSL_CAINFO": str(nginx.certificate)}


@pytest.fixture(scope="module")
def head(nginx, tmp_path_factory):
    """The commit of a large push, which has enough objects for a bundle."""
    work, noise = WorkTree(tmp_path_factory.mktemp("large") / "work"), random.Random(1)
    work.git("config", "core.compression", "0")
    oid = work.commit("large", {str(n): noise.randbytes(LARGE_BYTES // 512) for n in range(512)})
    work.git("-c", "pack.window=0", "push", url(nginx, PATH), "main", environment=trusting(nginx))
    return oid


def connect(nginx):
    tls = ssl.create_default_context(cafile=nginx.certificate)
    connection = http.client.HTTPSConnection(
        nginx.address, timeout=PATIENCE_S, source_address=(CLIENT, 0), context=tls
    )
    connection.connect()
    connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)  # or it may grow
    return contextlib.closing(connection)


def ask(connection, token, command, *lines):
    body = packet(f"command={command}".encode()) + b"0001"
    body += b"".join(packet(line.encode()) for line in lines) + b"0000"
    headers = {"Content-Type": FETCH_TYPE, "Git-Protocol": "version=2", "X-Real-IP": "192.0.2.1"}
    headers["Authorization"] = f"Bearer {token}"
    connection.request("POST", f"/{PATH}/git-upload-pack", body, headers)
    return connection.getresponse()


def fetch(connection, token, head):
    return ask(connection, token, "fetch", f"want {head}", "ofs-delta", "no-progress", "done")


def bundle(connection, token, _head):
    offer = ask(connection, token, "bundle-uri").read().decode()
    connection.request("GET", f"/{PATH}/" + re.findall(r"\.uri=(\S+)", offer)[0])
    return connection.getresponse()


def running(client, user):
    return [each for each in client.observation.activity().requests if each.user == user]


def audited_clients(client, user):
    pages = client.audit.pages(PATH, kinds=["read"])
    return {record.client for page in pages for record in page.records if record.user == user}


def test_git_clones_what_it_pushed(nginx, head, tmp_path):
    git("clone", "--bare", url(nginx, PATH), str(tmp_path / "copy"), environment=trusting(nginx))
    assert git("rev-parse", "main", cwd=tmp_path / "copy").stdout.strip() == head


def test_git_accepts_a_bundle_downloaded_through_nginx(nginx, head, work):
    with connect(nginx) as connection:
        (work.path / "bundle").write_bytes(bundle(connection, TOKEN, head).read())
    assert head in work.git("bundle", "unbundle", "bundle").stdout


def test_bundle_download_with_a_long_token_works_through_nginx(api, nginx, head):
    token = Platform(api, "proxied").token(groups="x" * 15_000)
    with connect(nginx) as connection, bundle(connection, token, head) as answer:
        assert answer.status == 200


def test_lfs_upload_and_download_work_through_nginx(nginx, path, tmp_path):
    content = random.Random(2).randbytes(3_000_000)
    work = LfsTree(tmp_path / "work", environment=trusting(nginx))
    work.commit("first", {"file.bin": content})
    trace = work.git("push", url(nginx, path), "main", environment={"GIT_TRACE": "1"}).stderr
    assert f"PUT https://{nginx.address}/" in trace
    copy = LfsTree(tmp_path / "copy", url=url(nginx, path), environment=trusting(nginx))
    assert (copy.path / "file.bin").read_bytes() == content


def test_push_is_streamed_to_the_node_without_buffering(api, client, nginx, path):
    user = add_user(api, "write")
    headers = {"Authorization": f"Bearer {user.token}", "Content-Type": PUSH_TYPE}

    def body():
        yield commands(f"{ZERO} {'1' * 40} refs/heads/a..b") + b"PACK"
        eventually(lambda: running(client, user.user), what="the push is listed")
        yield bytes(20_000_000)

    with connect(nginx) as connection:
        connection.request("POST", f"/{path}/git-receive-pack", body(), headers)
        assert b"ng refs/heads/a..b" in connection.getresponse().read()


@pytest.mark.parametrize("download", [fetch, bundle])
def test_running_download_is_listed_and_aborted_when_its_grant_is_revoked(
    api, client, nginx, head, download
):
    user = add_user(api, "read", PATH)
    with connect(nginx) as connection:
        answer = download(connection, user.token, head)
        answer.read(2_000_000)
        (seen,) = running(client, user.user)
        assert (seen.repository, seen.client) == (PATH, CLIENT)
        assert 1_000_000 < seen.sent_bytes < LARGE_BYTES
        revoke(api, user.user, PATH)
        eventually(lambda: not running(client, user.user), what="the download is ended")
        with pytest.raises(http.client.IncompleteRead):
            answer.read()


def test_a_clone_is_counted_and_audited_with_its_clients_address(api, client, nginx, head):
    user, metrics = add_user(api, "read", PATH), api.under_test.edge.base.metrics

    def counted():
        api.under_test.settle()
        both = metrics.fetches.labels("clone", "ok"), metrics.bytes_sent.labels("git-upload-pack")
        return [each._value.get() for each in both]

    clones, sent = counted()
    with connect(nginx) as connection:
        size = len(fetch(connection, user.token, head).read())
    assert counted() == [clones + 1, sent + size]
    assert eventually(lambda: audited_clients(client, user.user)) == {CLIENT}


@pytest.mark.parametrize(("source", "named"), [("127.0.0.1", "192.0.2.1"), (PROXY_ADDRESS, "x")])
def test_x_real_ip_is_trusted_only_from_the_proxy(api, client, head, source, named):
    user = add_user(api, "read", PATH)
    headers = {"Authorization": f"Bearer {user.token}", "X-Real-IP": named}
    direct = http.client.HTTPConnection(api.under_test.address, source_address=(source, 0))
    with contextlib.closing(direct):
        direct.request("GET", f"/{PATH}/info/refs?service=git-upload-pack", headers=headers)
        assert head.encode() in direct.getresponse().read()
    assert eventually(lambda: audited_clients(client, user.user)) == {source}


def test_web_page_keeps_its_content_security_policy_header(nginx):
    with connect(nginx) as connection:
        connection.request("GET", "/")
        assert "default-src" in connection.getresponse().headers["Content-Security-Policy"]


def test_large_cookies_pass(nginx):
    with connect(nginx) as connection:
        connection.request("GET", "/healthz", headers={"Cookie": "sso=" + "a" * 24_000})
        assert connection.getresponse().status == 200
