"""A client that waits for a narrow link gets keepalives, and then the true outcome."""

import asyncio
import math
import os
import time

import pytest
from support.edge import TOKEN
from support.git import WorkTree, git
from support.git_lfs import VERSIONS, LfsTree
from support.lfs_http import Lfs
from support.nginx import running_nginx, shipped_server
from support.other_clients import CLIENTS, Program

from quorepo.internal.v1 import core_pb2
from quorepo.rpc.edge.http import lfs_endpoint, lfs_transfers
from quorepo.rpc.edge.reads import confirmations
from quorepo.storage.errors import Unavailable

slow = pytest.mark.slow


@pytest.fixture
def lag(server, monkeypatch):
    """`lag(seconds)` makes every wait for this node last so long, and then raise any `error`.

    Each wait has a first round with a keepalive, even if a busy machine lets the time pass before.
    """
    monkeypatch.setattr(confirmations, "_KEEPALIVE_S", -1)
    monkeypatch.setattr(lfs_endpoint, "_KEEPALIVE_S", 0.02)
    monkeypatch.setattr(lfs_transfers, "RETRY_AFTER_S", 0)
    catch_up = confirmations.Confirmations.catch_up

    def lag(seconds, error=None):
        async def catch_up_slowly(*arguments):
            ends, first = time.monotonic() + seconds, iter([True])
            monkeypatch.setattr(
                confirmations, "lacks", lambda *_: next(first, False) or time.monotonic() < ends
            )
            await catch_up(*arguments)
            if error:
                raise error

        monkeypatch.setattr(confirmations.Confirmations, "catch_up", catch_up_slowly)
        behind = core_pb2.GroupLag(repository_ids=["*"], is_copying=True)
        monkeypatch.setattr(server.core, "lag", behind)

    return lag


@pytest.fixture
def url(server, work, path):
    work.commit("first")
    work.git("push", server.url(path), "main")
    return server.url(path)


@pytest.mark.parametrize(
    "command", ["ls-remote", "-c protocol.version=0 ls-remote", "push --porcelain"]
)
def test_git_gets_the_refs_or_the_error_after_keepalives(url, work, lag, command):
    lag(0.2)
    done = work.git(*command.split(), url, "main", environment={"GIT_TRACE_CURL": "1"})
    assert "Recv header: Content-Encoding: gzip" in done.stderr
    assert "refs/heads/main" in done.stdout
    lag(0.2, Unavailable("the link broke"))
    done = work.git(*command.split(), url, "main", check=False)
    assert "fatal: remote error: the link broke" in done.stderr


def test_fetch_delayed_by_keepalives_succeeds_with_a_gzip_encoded_response(
    url, work, lag, tmp_path, server, monkeypatch
):
    work.commit("large", {"noise": os.urandom(2_000_000)})
    work.git("push", url, "main")
    # With fresh rights, the request for the pack is the first that waits.
    monkeypatch.setattr(server.edge.replica.states.confirmations, "fresh_until", math.inf)
    lag(0.2)
    fetch = "fetch", "--no-tags", url, work.head()
    trace = {"GIT_TRACE_CURL": "1", "GIT_TRACE_CURL_NO_DATA": "1"}
    done = WorkTree(tmp_path / "empty").git(*fetch, environment=trace)
    assert "Recv header: Content-Encoding: gzip" in done.stderr.rpartition("POST")[2]


@slow
@pytest.mark.parametrize("client", CLIENTS, ids=lambda client: client.name)
def test_every_client_clones_and_pushes_after_keepalives(url, work, lag, client, tmp_path):
    run, clone = Program(client, tmp_path / "home"), tmp_path / "clone"
    lag(0.2)
    run("clone", url, clone)
    run("push", "origin", "refs/heads/main:refs/heads/copy", cwd=clone)
    assert work.head() in git("ls-remote", url, "copy").stdout
    lag(0.2, Unavailable("the link broke"))
    done = run("clone", url, tmp_path / "none", check=False)
    assert done.returncode != 0, done.stdout


@slow
@pytest.mark.parametrize("version", VERSIONS)
def test_keepalives_prevent_the_idle_timeouts_of_nginx_and_git_lfs(
    server, url, path, lag, tmp_path, version
):
    impatient = shipped_server(server.address).replace("read_timeout 1d", "read_timeout 2s")
    with running_nginx(tmp_path, impatient) as nginx:
        proxied = f"https://admin:{TOKEN}@{nginx.address}/{path}.git"
        trust = {"GIT_SSL_CAINFO": str(nginx.certificate)}
        tree = LfsTree(tmp_path / "lfs", version, environment=trust)
        tree.commit("large", {"a.bin": b"content"})
        lag(3)
        tree.git(
            "-c", "lfs.activitytimeout=2", "-c", "lfs.locksverify=true", "push", proxied, "main:lfs"
        )
        assert tree.head() in tree.git("ls-remote", proxied).stdout


@pytest.mark.parametrize("version", VERSIONS)
class TestGitLfs:
    @pytest.fixture
    def tree(self, url, lag, tmp_path, version):
        tree = LfsTree(tmp_path / "lfs", version)
        tree.commit("large", {"a.bin": b"content"})
        tree.git("remote", "add", "origin", url)
        tree.git("config", "lfs.transfer.maxretries", "1")
        return tree

    def test_slow_lfs_upload_fails_if_replication_fails_and_succeeds_once_replicated(
        self, server, tree, path, monkeypatch
    ):
        replicate, errors, copies = (
            server.core.replicate_upload,
            [Unavailable("the link broke")],
            [],
        )

        async def slowly(*arguments):
            await asyncio.sleep(0.2)
            if errors:
                raise errors[0]
            copies.append(await replicate(*arguments))

        monkeypatch.setattr(server.core, "replicate_upload", slowly)
        done = tree.git("push", "origin", "main:lfs", check=False)
        assert done.returncode
        assert "the link broke" in done.stdout + done.stderr
        errors.clear()
        done = tree.git("push", "origin", "main:lfs", environment={"GIT_TRACE": "1"})
        assert "the file is stored now" in done.stderr
        assert len(copies) == 1
        assert Lfs(server.address, path).download(b"content") == b"content"

    def test_lfs_batch_request_survives_an_outage_after_keepalives(
        self, server, tree, path, monkeypatch
    ):
        confirm, errors = server.edge.replica.states.confirm, [Unavailable("the link broke")] * 2

        async def after_outage(*arguments):
            if errors:
                await asyncio.sleep(0.1)
                raise errors.pop()
            await confirm(*arguments)

        monkeypatch.setattr(server.edge.replica.states, "confirm", after_outage)
        tree.git("-c", "lfs.locksverify=false", "lfs", "push", "origin", "main")
        assert not errors
        assert Lfs(server.address, path).download(b"content") == b"content"

    def test_error_after_keepalives_fails_lfs_push_and_lock_commands(self, tree, lag):
        lag(0.1, Unavailable("the link broke"))
        for command in ("push origin main", "lock a.bin", "locks"):
            done = tree.git("-c", "lfs.locksverify=false", "lfs", *command.split(), check=False)
            assert done.returncode
            assert "the link broke" in done.stdout + done.stderr
