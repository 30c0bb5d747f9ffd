"""How many read indexes each request costs, and what a lagging node serves."""

import http.client
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from support.access import add_user, create, delete, grant, outcome, reading, rename
from support.edge import TOKEN
from support.git import git
from support.grpc_api import serving_api
from support.lfs_http import add_files_and_locks
from support.raw_http import AUTHORIZATION, request
from support.ssh import make_key, needs_openssh, with_key
from support.waiting import eventually

import quorepo
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.edge.reads import confirmations, directory
from quorepo.rpc.edge.request import conversation
from quorepo.storage.errors import Unavailable
from quorepo.types import FileAction, Signature


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    make_key(folder / "host")
    (folder / "tokens.toml").touch(mode=0o600)
    (folder / "tokens.toml").write_text(f'token = "{TOKEN}"')
    with pytest.MonkeyPatch.context() as patch:  # the counts must not depend on the machine's speed
        patch.setattr(confirmations, "FRESH_S", 3600)
        patch.setattr(confirmations, "_FAR_S", 3600)
        patch.setattr(conversation, "_PUSH_FOLLOWS_S", 3600)
        patch.setattr(directory, "_NOTE_INTERVAL_S", float("inf"))
        with serving_api(folder / "data", ssh={"host_key_files": [folder / "host"]}) as api:
            yield api


@pytest.fixture(scope="module")
def server(api):
    return api.under_test


@pytest.fixture
def count(server, work, path):
    work.commit("first")
    work.git("push", server.url(path), "main")

    def count(function, *arguments, **named):
        before = server.core.read_indexes
        function(*arguments, **named)
        return server.core.read_indexes - before

    return count


@pytest.mark.parametrize("caller", ["file", "user", pytest.param("ssh", marks=needs_openssh)])
def test_each_git_command_costs_one_read_index(
    api, server, client, count, work, path, tmp_path, caller
):
    user, via = add_user(api, "write"), {}
    url = server.url(path, TOKEN if caller == "file" else user.token)
    if caller == "ssh":
        client.users.add_key(user.user, make_key(tmp_path / "key"))
        url = f"ssh://git@{server.edge.config.listen.ssh}/{path}"
        via = {"environment": with_key(tmp_path / "key")}
    git("init", str(tmp_path / "empty"))
    work.commit("second")
    commands = [
        ("push", url, "main"),
        ("ls-remote", url),
        ("fetch", url, "main"),
        ("clone", url, str(tmp_path / "new")),
        ("-c", "protocol.version=0", "clone", url, str(tmp_path / "old")),
        ("-C", str(tmp_path / "empty"), "fetch", "--no-tags", url, work.head()),
    ]
    assert [count(work.git, *command, **via) for command in commands] == [1] * len(commands)


def test_api_calls_and_web_pages_cost_one_read_index(api, server, endpoint, count, path):
    change = {"message": "m", "author": Signature("Ann", "ann@example.org")}
    with quorepo.Client(endpoint, token=add_user(api, "write").token) as client:
        assert count(client.refs.get, path, "refs/heads/main") == 1
        files = [FileAction("write", "a", b"a")]
        assert count(client.operations.commit_files, path, "main", files, **change) == 1
    assert count(request, server, "GET", f"/{path}.git/") == 1


def test_proxied_or_pooled_requests_do_not_share_a_read_index(server, count, work, path):
    work.commit("second")
    for command in ("push", "ls-remote"):
        proxied = ("-c", "http.extraHeader=Via: 1.1 proxy", command, server.url(path), "main")
        assert count(work.git, *proxied) == 2
    with closing(http.client.HTTPConnection(server.address)) as pooled:

        def capabilities():
            headers = {"Authorization": AUTHORIZATION, "Git-Protocol": "version=2"}
            pooled.request("GET", f"/{path}/info/refs?service=git-upload-pack", headers=headers)
            assert pooled.getresponse().read()

        assert [count(capabilities), count(capabilities)] == [0, 1]


def test_advertising_an_undecided_object_format_costs_a_read_index(api, server, count, path):
    create(api, f"{path}-undecided")
    target = f"/{path}-undecided/info/refs?service=git-upload-pack"
    assert count(request, server, "GET", target, None, {"Git-Protocol": "version=2"}) == 1


@pytest.mark.parametrize("agent", ["JGit/6.10.0", "go-git/5.x", "git/1.0", "git/dulwich/0.22.1"])
def test_push_from_a_client_with_a_connection_pool_costs_a_second_read_index(
    server, count, work, path, agent
):
    assert count(work.git, "-c", f"http.userAgent={agent}", "push", server.url(path), "main:b") == 2


def test_push_long_after_the_ref_advertisement_or_with_lfs_costs_a_second_read_index(
    server, count, work, path, monkeypatch
):
    with monkeypatch.context() as patch:
        patch.setattr(conversation, "_PUSH_FOLLOWS_S", 0)
        assert count(work.git, "push", server.url(path), "main:late") == 2
    add_files_and_locks(server, path, 1)
    assert count(work.git, "push", server.url(path), "main:lfs") == 2


def test_distant_node_refreshes_its_access_state_in_the_background(server, count, monkeypatch):
    monkeypatch.setattr(confirmations, "_FAR_S", -1)
    monkeypatch.setattr(server.edge.replica.states.confirmations, "_near_until", 0.0)
    later = time.monotonic() + confirmations.FRESH_S
    with server.running(server.edge.replica.directory.job()):
        eventually(lambda: server.edge.replica.states.confirmations.fresh_until > later)


def test_lagging_node_delays_reads_only_of_repositories_it_has_not_caught_up_on(
    api, server, count, path
):
    large, core = f"{path}-large", server.core
    repository_id = create(api, f"{large}-before")
    rename(api, f"{large}-before", large)
    core.lag = core_pb2.GroupLag(repository_ids=[repository_id], is_copying=True)
    with ThreadPoolExecutor() as pool:
        waiting = [
            pool.submit(git, "ls-remote", server.url(large)),
            pool.submit(reading, api, large, TOKEN),
        ]
        try:
            eventually(lambda: len(server.edge.access.guard.contexts) == 2)
            assert "refs/heads/main" in git("ls-remote", server.url(path)).stdout
            assert reading(api, path, TOKEN) == "OK"
            assert reading(api, f"{path}-absent", TOKEN) == "NOT_FOUND"
            with pytest.raises(Unavailable, match=r"^the leader answers, but this node has not"):
                server.do(server.edge.replica.states.confirm(0.5))
            assert not any(read.done() for read in waiting)
        finally:
            core.lag = None
        assert (waiting[0].result().returncode, waiting[1].result()) == (0, "OK")


def test_access_can_be_changed_while_a_node_copies_a_pack(api, server, endpoint, path, monkeypatch):
    user, lacked = add_user(api, "read").user, [create(api, path)]
    monkeypatch.setattr(
        server.core, "lag", core_pb2.GroupLag(repository_ids=lacked, is_copying=True)
    )
    monkeypatch.setattr(server.edge.replica.states.confirmations, "_applied_index", 0)
    with quorepo.Client(endpoint, token=TOKEN, timeout_s=20) as client:
        for scope in (path, f"{path}/"):
            client.access.grant(user, "write", scope)
            client.access.grant(user, "none", scope)
            client.access.revoke(user, scope)
            assert client.rules.set(scope, "refs/heads/main", no_force=True).may_match_more
            assert client.access.mint_token(scope).token
        assert client.users.get(user).name == user


def poll_again(core, waiting):
    """Lets a waiting request see the core's present lag, unless it ends."""
    wanted = core.read_indexes + 4
    eventually(lambda: core.read_indexes >= wanted or waiting.done())


@pytest.mark.parametrize("read", ["git", "linearizable", "local"])
def test_read_during_a_rename_that_overtakes_a_push_sees_no_stale_refs(
    api, server, work, path, read
):
    core, new = server.core, f"{path}-new"
    old_id, new_id = create(api, path), create(api, new)
    work.commit("first")
    core.transactions_lost = 1  # this node gets the push later
    work.git("push", server.url(new), "main", check=False)
    push, counter = core.commands[-1], server.do(server.edge.replica.reads.open(new)).row.counter

    async def swap():
        for key, before, after in ((old_id, path, f"{path}-old"), (new_id, new, path)):
            command = server.edge.base.origins.new("admin", None).command()
            change = command.rename_path
            change.repository_id, change.path, change.new_path = key, before, after
            change.tombstone = counter + 2
            core.apply(0, command)
        core.lag = core_pb2.GroupLag(repository_ids=[new_id], applied_index=index, is_copying=True)
        core.apply(1, earlier)  # so that the read index is ahead of `index`

    async def catch_up():
        core.apply(1, push)
        core.lag = None

    def refs():
        if read == "git":
            return git("-c", "protocol.version=0", "ls-remote", server.url(path)).stdout
        return str(list(server.do(server.edge.replica.reads.open(path, consistency=read)).refs))

    earlier = next(one for one in reversed(core.commands) if one.HasField("create_repository"))
    index = server.do(server.edge.replica.states.applied())[1]
    core.lag = core_pb2.GroupLag(repository_ids=[old_id], is_copying=True)
    with ThreadPoolExecutor() as pool:
        try:
            if read != "local":
                poll_again(core, waiting := pool.submit(refs))
            server.do(swap())
            if read == "local":
                waiting = pool.submit(refs)
            poll_again(core, waiting)
        finally:
            server.do(catch_up())
    assert "refs/heads/main" in waiting.result()


def test_delayed_deletion_is_denied_if_its_grant_was_lowered_meanwhile(api, server, path):
    lacked, user = [create(api, path)], add_user(api, "admin", path)
    server.core.lag = core_pb2.GroupLag(repository_ids=lacked, is_copying=True)
    with ThreadPoolExecutor() as pool:
        try:
            waiting = pool.submit(outcome, delete, api, path, user.token)
            poll_again(server.core, waiting)
            grant(api, user.user, "read", path)
        finally:
            server.core.lag = None
    assert (waiting.result(), reading(api, path, TOKEN)) == ("PERMISSION_DENIED", "OK")


@pytest.mark.slow
@needs_openssh
def test_a_waiting_ssh_client_gets_keepalives(api, server, client, count, path, tmp_path):
    client.users.add_key(add_user(api, "write").user, make_key(tmp_path / "key"))
    environment, log = with_key(tmp_path / "key"), tmp_path / "log"
    environment["GIT_SSH_COMMAND"] += f" -vvv -E {log}"
    url = f"ssh://git@{server.edge.config.listen.ssh}/{path}"
    server.core.lag = core_pb2.GroupLag(repository_ids=["*"], is_copying=True)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(git, "ls-remote", url, environment=environment)
        try:
            eventually(lambda: log.exists() and "keepalive@" in log.read_text(), timeout_s=30)
        finally:
            server.core.lag = None
    assert "refs/heads/main" in waiting.result().stdout
