"""When a mirror runs, as whom, and what its admins are told."""

import sqlite3
import threading
import time
from email.utils import formatdate

import pytest
from support.access import add_user, grant, revoke
from support.cli import runner as cli_runner
from support.edge import TOKEN
from support.fake_tier import EVICTS
from support.git import git, refs_in, refs_of
from support.importing import answer, configure
from support.lfs_http import Lfs
from support.lfs_pointers import WITHOUT_FILES, pointer
from support.waiting import eventually

import quorepo
from quorepo import errors
from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.internal.v1 import core_pb2
from quorepo.internal.v1.core_pb2 import CoreCondition
from quorepo.rpc.edge.health.assessment import assess
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.features.imports import fetching
from quorepo.rpc.features.mirrors import runner, sent_files
from quorepo.storage.errors import Unavailable
from quorepo.v1.cluster_pb2 import GetStatusRequest
from quorepo.v1.cluster_pb2_grpc import ClusterServiceStub
from quorepo.v1.mirror_pb2 import AddMirrorRequest, SyncMirrorsRequest
from quorepo.v1.mirror_pb2_grpc import MirrorServiceStub

MAIN = "refs/heads/main"


@pytest.fixture
def cli(endpoint, tmp_path):
    run = cli_runner(tmp_path, endpoint)
    return lambda *arguments: run("mirror", *arguments, QUOREPO_TOKEN=TOKEN)


def finding(api, token=TOKEN):
    status = api.call(ClusterServiceStub(api.channel).GetStatus, GetStatusRequest(), token)
    return "".join(one.what for one in assess(status).problems if one.kind == "mirror_stuck")


def stored(api, text):
    """The number of policies whose record or scope holds the text."""

    def count(state: sqlite3.Connection):
        query = "SELECT count(*) FROM policies WHERE instr(scope || record, ?)"
        return state.execute(query, (text,)).fetchone()[0]

    return api.under_test.do(api.under_test.edge.replica.states.in_group(GROUP_DIRECTORY, count))


def arrives(old):
    """A new commit of the source comes without a request for a run."""
    commit = old.work.commit("more")
    old.push("main")
    return lambda: eventually(lambda: refs_of(old.here)[MAIN] == commit, what="the commit")


def test_cli_adds_syncs_and_removes_a_mirror_and_replaces_its_credential(api, old, cli, tmp_path):
    header, old.served.authorization = tmp_path / "header", "Bearer hush-1"
    header.write_text("Bearer hush-1\n")
    add = ("add", old.path, old.url, "--pull", "--authorization-file", str(header))
    assert [cli(*add).exit_code, cli(*add).exit_code] == [0, 1]
    assert [cli("sync", old.path).exit_code, cli("status").exit_code] == [0, 0]
    assert old.path not in cli("status").stdout

    old.served.authorization = "Bearer hush-2"
    told = [cli("sync", old.path), cli("status"), cli("list", "-o", "json")]
    assert [one.exit_code for one in told] == [7, 6, 0]
    assert all("(401)" in one.stderr and "hush" not in one.stdout + one.stderr for one in told)
    header.write_text("Bearer hush-2\n")
    assert cli("resume", old.path, "--authorization-file", str(header)).exit_code == 0
    assert stored(api, "hush-1") == 0
    assert cli("resume", old.path).exit_code == 0  # keeps the credential
    (empty := tmp_path / "empty").write_text("\n")
    assert "is empty" in cli("resume", old.path, "--authorization-file", str(empty)).stderr
    assert old.synced() == {}
    assert cli("resume", old.path, "--no-authorization").exit_code == 0
    assert stored(api, "hush-2") == 0
    assert cli("resume", old.path, "--authorization-file", str(header)).exit_code == 0
    assert cli("remove", old.path).exit_code == 0
    assert stored(api, "hush-2") == 0
    old.work.commit("open again")
    old.work.git("push", old.here, "main")


def empty_remote(old):
    copy = old.served.root / "copy.git"
    git("init", "--quiet", "--bare", str(copy))
    git("-C", str(copy), "config", "http.receivepack", "true")
    return copy, old.served.url("copy.git")


def test_pull_mirror_is_incomplete_until_an_admin_accepts_its_missing_lfs_files(api, old, cli):
    old.work.commit("large", {"a.bin": pointer(b"lost")})
    old.push("main")
    old.follow()
    old.client.mirrors.remove(old.path)
    old.follow()  # a new mirror finds the gap too
    told = [cli("sync", old.path), cli("status")]
    assert [one.exit_code for one in told] == [7, 6]
    assert (old.status().lacks_lfs_files, old.status().has_diverged) == (True, False)
    assert all("incomplete" in one.stdout and "--accept-missing-lfs" in one.stderr for one in told)
    eventually(lambda: old.path in finding(api), what="the finding")
    assert cli("resume", old.path, "--accept-missing-lfs").exit_code == 0
    assert [cli("sync", old.path).exit_code, cli("status").exit_code] == [0, 0]
    eventually(lambda: not finding(api), what="health")
    old.work.commit("larger", {"b.bin": pointer(b"lost later")})
    old.push("main")
    assert cli("sync", old.path).exit_code == 7


class Pushing:
    """A repository with a push mirror to another repository of the same node."""

    def __init__(self, api, old, cli):
        self.old, self._cli = old, cli
        address, copy = api.under_test.address, f"{old.path}-copy"
        self.here, self.there = Lfs(address, old.path), Lfs(address, copy)
        self.url = f"http://{address}/{copy}.git"
        for path in (old.path, copy):
            old.client.repositories.create(path)

    def add(self):
        self.old.client.mirrors.add(
            self.old.path, self.url, "push", authorization=f"Bearer {TOKEN}"
        )

    def push(self, files):
        self.old.work.commit("more", files)
        self.old.work.git("push", WITHOUT_FILES, self.old.here, "main")

    def sync(self):
        return self._cli("sync", self.old.path)


@pytest.fixture
def pushing(api, old, cli):
    return Pushing(api, old, cli)


def test_a_push_mirror_is_incomplete_until_the_remote_has_its_lfs_files(api, old, pushing, cli):
    pushing.push({"plain": "a"})
    pushing.add()
    assert pushing.sync().exit_code == 0

    pushing.push({"a.bin": pointer(b"one"), "b.bin": pointer(b"two")})
    told = [pushing.sync(), pushing.sync(), cli("status")]  # the second run has nothing to push
    assert [one.exit_code for one in told] == [7, 7, 6]
    assert all("incomplete" in one.stdout and "--accept-missing-lfs" in one.stderr for one in told)
    assert "lacks 2 LFS files ('a.bin', 'b.bin')" in told[1].stderr
    assert refs_of(api.under_test.url(f"{old.path}-copy"))[MAIN] == old.work.head()
    eventually(lambda: old.path in finding(api), what="the finding")

    pushing.here.upload(b"one")
    assert "lacks 1 LFS file ('b.bin')" in pushing.sync().stderr
    assert pushing.there.download(b"one") == b"one"

    pushing.there.upload(b"two")
    assert pushing.sync().exit_code == 0
    eventually(lambda: old.path not in finding(api), what="health")


def test_accepting_missing_lfs_files_does_not_cover_files_lost_later(old, cli):
    old.client.repositories.create(old.path)
    old.work.commit("large", {"a.bin": pointer(b"lost")})
    old.work.git("push", WITHOUT_FILES, old.here, "main")
    copy, url = empty_remote(old)  # it serves no LFS
    old.client.mirrors.add(old.path, url, "push")
    assert cli("sync", old.path).exit_code == 7
    assert refs_in(copy)[MAIN] == old.work.head()

    assert cli("resume", old.path, "--accept-missing-lfs").exit_code == 0
    assert cli("sync", old.path).exit_code == 0

    old.work.commit("larger", {"b.bin": pointer(b"lost later")})
    old.work.git("push", WITHOUT_FILES, old.here, "main")
    assert cli("sync", old.path).exit_code == 7


def test_new_push_mirror_uploads_lfs_files_of_commits_that_the_remote_already_has(
    api, old, pushing
):
    pushing.push({"a.bin": pointer(b"old")})
    old.work.git("push", WITHOUT_FILES, api.under_test.url(f"{old.path}-copy"), "main")
    pushing.here.upload(b"old")

    pushing.add()

    assert pushing.sync().exit_code == 0
    assert pushing.there.download(b"old") == b"old"


def test_missing_lfs_status_survives_a_failed_push_mirror_sync(old, pushing, monkeypatch):
    pushing.push({"plain": "a"})
    pushing.add()
    assert pushing.sync().exit_code == 0

    async def broken(*_arguments):
        raise Unavailable("the run ends after its refs were pushed")

    with monkeypatch.context() as patch:
        patch.setattr(sent_files.SentFiles, "finish", broken)
        pushing.push({"a.bin": pointer(b"lost")})
        assert old.status().is_failing

    assert old.status().lacks_lfs_files


def test_complete_push_mirror_does_not_search_history_for_lfs_pointers(old, pushing, monkeypatch):
    pushing.push({"plain": "a"})
    pushing.add()
    assert pushing.sync().exit_code == 0
    monkeypatch.delattr(sent_files, "FindServedPointers")  # a search would fail the run

    pushing.here.upload(b"one")
    pushing.push({"a.bin": pointer(b"one")})
    assert pushing.sync().exit_code == 0

    elsewhere = "[lfs]\nurl = https://lfs.example/app\n"
    pushing.push({".lfsconfig": elsewhere, "b.bin": pointer(b"elsewhere")})
    assert pushing.sync().exit_code == 0


def test_files_on_an_external_lfs_server_do_not_count_as_missing(api, old, pushing):
    elsewhere = "[lfs]\nurl = https://lfs.example/app\n"
    pushing.push({".lfsconfig": elsewhere, "a.bin": pointer(b"elsewhere")})
    old.work.git("push", old.here, "v1")  # older than that file
    old.work.git("push", api.under_test.url(f"{old.path}-copy"), "v1")
    pushing.add()
    assert pushing.sync().exit_code == 0

    pushing.push({".lfsconfig": f"[lfs]\nurl = {pushing.url}/info/lfs\n", "b.bin": pointer(b"b")})
    assert pushing.sync().exit_code == 7


def test_ref_pattern_that_matches_nothing_makes_the_sync_incomplete(old, cli):
    old.follow(refs=["main", "main,topic"])
    old.client.mirrors.add(old.path, empty_remote(old)[1], "push", refs=["mian"])
    told = cli("sync", old.path)
    assert (told.exit_code, told.stdout.count("incomplete")) == (7, 2)
    assert "the source matches 'main,topic';" in told.stderr
    assert "the repository matches 'mian';" in told.stderr


def test_the_advice_for_a_diverged_ref_works(old, cli):
    old.follow()
    old.work.git("commit", "--amend", "--message=rewritten")
    old.push("main")
    told = cli("sync", old.path)
    assert (told.exit_code, "waiting for" in told.stderr) == (7, True)
    assert old.status().has_diverged
    advice = told.stderr.partition(": quorepo mirror ")[2].splitlines()[0]
    assert [cli(*advice.split()).exit_code, cli("sync", old.path).exit_code] == [0, 0]
    assert refs_of(old.here)[MAIN] == old.work.head()


def test_push_mirror_sends_each_change_automatically(old, client):
    copy, url = empty_remote(old)
    client.repositories.create(old.path)
    client.mirrors.add(old.path, url, "push")
    assert old.synced() == {}
    old.work.git("push", old.here, "main")
    eventually(lambda: refs_in(copy) == {MAIN: old.first}, what="the push")


@pytest.mark.parametrize("bound", ["_RUNS_MAX", "_RUNS_OF_A_SERVER_MAX"])
@pytest.mark.parametrize("has_own_account", [True, False])
def test_a_tenants_slow_mirrors_hold_up_no_other_tenants(
    api, old, client, endpoint, team, monkeypatch, bound, has_own_account
):
    monkeypatch.setattr(runner, bound, 2)
    asked, proceed = threading.Event(), threading.Event()

    def stall(handler):
        if is_slow := "slow" in handler.path:
            asked.set()
            proceed.wait()
        return is_slow

    old.served.instead = stall
    idle_timeout_s = api.under_test.edge.config.imports.idle_timeout_s
    configure(api, idle_timeout_s=3600)
    token = add_user(api, "admin", f"{team}/").token if has_own_account else TOKEN
    try:
        with quorepo.Client(endpoint, token=token) as busy:
            for number in range(3):
                busy.repositories.create(path := f"{team}/busy/{number}")
                busy.mirrors.add(path, old.served.url("slow.git"), "pull")
        eventually(asked.is_set, what="a slow run")
        assert old.follow() == {}
    finally:
        proceed.set()
        configure(api, idle_timeout_s=idle_timeout_s)


def test_errors_name_their_cause(old, client, cli):
    old.follow()
    client.mirrors.add(old.path, empty_remote(old)[1], "push")
    old.served.instead = lambda handler: answer(handler, 503) or True
    for mirror in client.mirrors.sync(old.path):
        assert "is down or has a fault (503); try again later" in mirror.status.last_error
    with pytest.raises(errors.ApiError, match="already; `quorepo mirror resume`"):
        client.mirrors.add(old.path, old.url, "pull", overwrite=True)
    for password in ("hush", "hu/sh"):
        told = cli("add", old.path, old.url.replace("//", f"//bob:{password}@"), "--push").stderr
        assert ("--authorization-file" in told, password in told) == (True, False)


def test_an_unexpected_error_is_logged_and_stalls_no_other_mirror(api, old, monkeypatch, caplog):
    mirrors, bad = api.under_test.edge.mirrors.runner, f"{old.path}-bad"
    waits = mirrors.authorizer.suspension_reason
    monkeypatch.setattr(
        mirrors.authorizer, "suspension_reason", lambda m: 1 / 0 if m.path == bad else waits(m)
    )
    monkeypatch.setattr(runner, "counters", lambda *_: 1 / 0)
    old.client.repositories.create(bad)
    old.client.mirrors.add(bad, old.url, "push")
    old.client.mirrors.add(old.path, old.url, "pull")
    try:
        eventually(lambda: refs_of(old.here).get(MAIN), what="the other mirror's run")
        eventually(lambda: bad in finding(api), what="the finding")
    finally:
        monkeypatch.undo()
    logged = [one.message for one in caplog.records if one.exc_info and one.name == runner.log.name]
    assert sorted(set(logged)) == [
        "could not check the rights of a mirror's owner",
        "push mirrors run only by their schedule",
    ]


def test_scheduled_syncs_reuse_one_process(old, monkeypatch):
    monkeypatch.setattr(fetching, "_REUSED_S", 3600)
    old.follow(interval_s=1)
    monkeypatch.setattr(fetching._Process, "start", None)
    arrives(old)()


def test_idle_fetch_process_exits(api, old, monkeypatch):
    monkeypatch.setattr(fetching, "_REUSED_S", 3600)
    old.follow()
    process = api.under_test.edge.mirrors.runner._spares._idle[-1][1].process
    with monkeypatch.context() as patch:
        patch.setattr(runner, "_SPARE_S", 0)
        eventually(lambda: process.returncode is not None, what="its end")
    assert old.synced() == {}


def test_mirror_is_suspended_when_its_owner_loses_admin_rights(api, old, endpoint, team):
    owner, reader = add_user(api, "admin", f"{team}/"), add_user(api, "read", "/")
    with quorepo.Client(endpoint, token=owner.token) as client:
        client.mirrors.add(old.path, old.url, "pull")
    assert old.synced() == {}
    assert next(iter(old.client.refs.log(old.path))).actor == owner.user
    revoke(api, owner.user, f"{team}/")
    for held in old.client.access.list(old.path):  # a creator is the repository's admin
        if held.subject == owner.user:
            revoke(api, owner.user, held.path)
    old.served.seen.clear()
    wait = arrives(old)
    assert "is no longer an admin of" in old.status().waits
    eventually(lambda: old.path in finding(api), what="the finding")
    assert finding(api, reader.token).endswith(": 1")
    assert old.served.seen == []
    old.client.mirrors.resume(old.path)
    wait()
    assert [mirror.owner for mirror in old.client.mirrors.list(old.path)] == ["admin"]
    eventually(lambda: not finding(api), what="health")


@pytest.mark.parametrize(("direction", "role"), [("pull", "read"), ("push", "none")])
def test_mirror_is_suspended_if_a_narrower_grant_restricts_its_owner(
    api, old, endpoint, team, direction, role
):
    owner = add_user(api, "admin", f"{team}/")
    old.client.repositories.create(old.path)
    grant(api, owner.user, role, old.path)
    with quorepo.Client(endpoint, token=owner.token) as client:
        client.mirrors.add(old.path, old.url, direction)
    assert "because of a narrower grant" in old.status().waits
    assert old.served.seen == []


def test_credential_echoed_by_the_source_is_redacted_from_the_error(old, client):
    def quote(handler):
        lines = ["# service=git-upload-pack\n", "", f"ERR bad {handler.headers['Authorization']}"]
        body = "".join(f"{len(line) + 4:04x}{line}" if line else "0000" for line in lines)
        kind = "application/x-git-upload-pack-advertisement"
        return answer(handler, 200, body.encode(), Content_Type=kind) or True

    old.served.instead = quote
    client.repositories.create(old.path)
    client.mirrors.add(old.path, old.url, "pull", authorization="Bearer hush-3")
    error = old.status().last_error
    assert "bad Bearer ***" in error
    assert "check the url" not in error, "the source has answered, and has said why it refuses"


def test_mirror_is_suspended_after_a_cluster_restore(api, old, monkeypatch):
    edge = api.under_test.edge
    old.follow()
    restored = edge.external.owners.timeline() + 1
    monkeypatch.setattr(edge.external.owners, "timeline", lambda: restored)
    old.served.seen.clear()
    wait = arrives(old)
    assert "was restored or recovered" in old.status().waits
    eventually(lambda: old.path in finding(api), what="the finding")
    with monkeypatch.context() as patch:
        patch.setattr(edge.external.outbound_policy, "is_rehearsal", True)
        eventually(lambda: not finding(api), what="a rehearsal's health")
    assert old.served.seen == []
    old.client.mirrors.resume(old.path)
    wait()


def test_cluster_superseded_by_a_failover_runs_no_mirrors(api, old, monkeypatch):
    old.follow()
    with monkeypatch.context() as patch:
        patch.setattr(api.under_test.core, "condition", CoreCondition(superseded_by=2))
        eventually(lambda: not api.under_test.edge.mirrors.runner._turns, what="no schedule")
        old.served.seen.clear()
        stub, new = MirrorServiceStub(api.channel), {"path": f"{old.path}2", "url": old.url}
        for method, request in {
            stub.SyncMirrors: SyncMirrorsRequest(path=old.path),
            stub.AddMirror: AddMirrorRequest(mirror=new | {"direction": "DIRECTION_PULL"}),
        }.items():
            assert "superseded" in api.refused(method, request).text
        assert old.served.seen == []
    assert old.synced() == {}


def test_mirror_follows_its_repository_through_rename_delete_and_undelete(api, old, client, team):
    old.follow()
    client.repositories.fork(old.path, f"{team}/fork")
    client.repositories.rename(old.path, f"{team}/renamed")
    old.path, old.here = f"{team}/renamed", api.under_test.url(f"{team}/renamed")
    arrives(old)
    assert old.synced() == {}
    assert refs_of(old.here) == refs_of(old.url)
    assert [mirror.path for mirror in client.mirrors.list(f"{team}/")] == [old.path]

    # The sweep that takes the mirror of a purged repository spares one that can come back.
    client.mirrors.add(f"{team}/fork", old.url, "pull", authorization="Bearer gone")
    key, other = (client.repositories.get(f"{team}/{n}").repository_id for n in ("renamed", "fork"))
    client.repositories.delete(old.path)
    client.repositories.delete(f"{team}/fork")
    assert list(client.mirrors.list()) == []
    assert stored(api, "Bearer gone") == 1
    client.repositories.purge(other)
    eventually(lambda: stored(api, "Bearer gone") + stored(api, other) == 0, what="the sweep")
    client.repositories.undelete(key)
    arrives(old)
    assert old.synced() == {}
    assert refs_of(old.here) == refs_of(old.url)


def test_deletion_pause_keeps_mirrors_of_deleted_but_not_of_purged_repositories(
    api, old, client, monkeypatch
):
    core, keys = api.under_test.core, []
    monkeypatch.setattr(core, "condition", core_pb2.CoreCondition(deletion_pause_s=60))
    for path in old.path, f"{old.path}-purged":
        keys.append(client.repositories.create(path).repository_id)
        client.mirrors.add(path, old.url, "push")
        command = Origin.of_node("admin").command()
        command.delete_repository.repository_id = keys[-1]
        command.delete_repository.retention_ms = 1
        api.under_test.do(core.propose(1, command, 1))
        api.under_test.do(api.under_test.edge.mirrors.folders.free_leftover(path))
    eventually(lambda: api.under_test.edge.mirrors.runner._catalog.resting.keys() >= set(keys))
    client.repositories.purge(keys[1])
    eventually(lambda: not stored(api, keys[1]), what="the sweep")
    assert stored(api, keys[0])
    core.condition.deletion_pause_s = 0
    eventually(lambda: not stored(api, keys[0]), what="the sweep")


def test_mirror_list_is_paginated_and_filtered_by_folder(old, client, team):
    paths = [f"{team}/a", f"{team}/b", f"{team}/b", f"{team}x/c"]
    for path in set(paths):
        client.repositories.create(path)
    for number, path in enumerate(paths):
        client.mirrors.add(path, old.served.url(f"{number}.git"), "push")
    for folder, wanted in {"/": paths, f"{team}/": paths[:3], paths[1]: paths[1:3]}.items():
        assert [one.path for one in client.mirrors.list(folder, page_size=1)] == wanted


def test_the_default_settings_refuse_http_and_private_addresses(api, old, client):
    secure = old.url.replace("http:", "https:")
    configure(api, allow_http=False, allow_private=False)
    try:
        with pytest.raises(errors.ApiError, match="https only"):
            client.mirrors.add(old.path, old.url, "pull")
        with pytest.raises(errors.ApiError, match="not public"):
            client.mirrors.add(old.path, secure, "pull")
        assert not client.repositories.exists(old.path)
        client.repositories.create(old.path)
        client.mirrors.add(old.path, secure, "pull")
        client.mirrors.add(old.path, f"{secure}/copy", "push")
        told = [mirror.status.last_error for mirror in client.mirrors.sync(old.path)]
        assert ["not public" in error for error in told] == [True, True]
    finally:
        configure(api, allow_http=True, allow_private=True)


def test_idle_mirrors_load_no_evicted_repository(api, old, client, monkeypatch):
    node, (copy, url) = api.under_test, empty_remote(old)
    old.follow()
    client.mirrors.add(old.path, url, "push")
    old.synced()
    if not EVICTS:
        monkeypatch.setattr(node.edge.replica.loads, "is_on", True)
    node.do(node.edge.replica.reads.evict(1, client.repositories.get(old.path).repository_id, 10))
    node.core.tier.requests.clear()
    assert [one.status.is_failing for one in client.mirrors.sync(old.path)] == [False, False]
    assert node.core.tier.requests == []
    arrives(old)
    client.mirrors.sync(old.path)
    assert node.core.tier.requests
    assert refs_in(copy) == refs_in(old.bare)


def test_mirror_user_agent_starts_with_git_or_git_lfs(old, client):
    agents = set()
    old.served.instead = lambda it: agents.add(("/lfs/" in it.path, it.headers["User-Agent"]))
    old.work.commit("large", {"a.bin": pointer(b"lost")})
    old.push("main")
    old.follow()
    client.mirrors.add(old.path, empty_remote(old)[1], "push")
    old.synced()
    own = f"quorepo-{quorepo.__version__}"
    assert agents == {(False, f"git/{own}"), (True, f"git-lfs/{own}")}


def turns(api, old):
    every = list(api.under_test.edge.mirrors.runner._turns.values())
    own = [turn for turn in every if turn.mirror.path == old.path]
    eventually(lambda: not any(turn.is_running for turn in own), what="the ends of the runs")
    return own


def test_retry_after_is_honored_and_the_servers_message_is_reported(api, old, client):
    def refused(status, **more):
        body = b"slow\n\x1bdown"
        old.served.instead = lambda it: (
            not answer(it, status, body, Content_Type="text/plain", **more)
        )
        began = time.monotonic()
        for mirror in client.mirrors.sync(old.path):
            assert ": slow down" in mirror.status.last_error
        return min(turn.due for turn in turns(api, old)) - began

    old.follow()
    client.mirrors.add(old.path, empty_remote(old)[1], "push")
    assert refused(429, Retry_After="soon") > 60
    assert refused(429, Retry_After=formatdate(time.time() + 3000, usegmt=True)) > 2000
    assert 3600 < refused(403, Retry_After="9" * 400) < 7200


def test_push_mirror_of_a_busy_repository_is_rate_limited(api, old, client, monkeypatch):
    monkeypatch.setattr(runner, "_BURST", 1)
    monkeypatch.setattr(runner, "_PUSH_PAUSE_S", 3600)
    (copy, url), mirrors = empty_remote(old), api.under_test.edge.mirrors.runner
    client.repositories.create(old.path)
    client.mirrors.add(old.path, url, "push")
    old.synced()
    [turn] = turns(api, old)
    before = turn.counter
    old.work.git("push", old.here, "main")
    eventually(lambda: mirrors._counters[turn.mirror.repository_id] != before)
    assert (mirrors._due(turn), turn.counter) == (False, before)
    turn.paid_until -= 3600
    eventually(lambda: refs_in(copy) == {MAIN: old.first}, what="the push")


def test_mirror_add_suggests_a_wildcard_if_the_only_option_looks_like_a_folder_name(old, cli, team):
    source = old.url.rpartition("/")[0] + "/"
    added = cli("add", f"{team}/cache/", source, "--pull", "--only=acme", "--only=other/*")
    assert added.stderr.count("for a folder, write") == added.stderr.count("'acme/*'") == 1
    assert cli("remove", f"{team}/cache/").exit_code == 0
