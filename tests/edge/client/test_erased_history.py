"""What clients see of a purge, of an erasure, of a new timeline, and of a history that was cut."""

import itertools
import json
import shlex
import time
from datetime import UTC, datetime, timedelta

import pytest
from support import cli
from support.access import add_user
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import serving_api
from support.pages import Browser
from support.waiting import eventually

import quorepo
from quorepo import errors
from quorepo.internal.v1.core_pb2 import CoreCondition
from quorepo.rpc.edge.events.event_cursors import WHOLE, Cursor, LogPosition
from quorepo.rpc.edge.grpc.services.common.conversions import PageKey
from quorepo.rpc.edge.grpc.services.repositories import repository_purge
from quorepo.rpc.features.web.result_cache import ResultCache
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.errors import Unavailable
from quorepo.types import RefUpdate, Revision
from quorepo.v1.blob_pb2 import ReadBlobRequest
from quorepo.v1.repository_pb2 import GetRepositoryRequest, PruneRepositoryRequest

APP, DAY_S = "team/app", 86_400


@pytest.fixture
def api(tmp_path):
    """A node for each test, because timelines and cuts concern all repositories."""
    storage = {"sweep_interval_s": 0.05, "history_retention_s": 20.0 * DAY_S}
    with serving_api(tmp_path / "data", storage=storage) as api:
        yield api


@pytest.fixture(scope="module")
def work(tmp_path_factory):
    work = WorkTree(tmp_path_factory.mktemp("erased") / "work")
    work.commit("first", {"file": "a"})
    work.commit("second", {"file": "b"})
    return work


@pytest.fixture
def tag(api, client, work):
    """APP is at revision 1.1. The function makes a tag, and returns its revision."""
    work.git("push", api.under_test.url(APP), "main")
    oid = work.git("rev-parse", "main~").stdout.strip()
    return lambda name: client.refs.update(APP, [RefUpdate(f"refs/tags/{name}", oid, None)])[0]


@pytest.fixture
def long_ago(api, client, work):
    """30 days ago, a force push made revision 1.2 of APP and left a commit unreachable."""
    node = api.under_test
    node.core.ahead_ms = -30 * DAY_S * 1000
    node.edge.base.clock.now_ms = lambda: time.time_ns() // 1_000_000 + node.core.ahead_ms
    work.git("push", node.url(APP), "main")
    node.core.ahead_ms += DAY_S * 1000
    work.git("push", node.url(APP), "+main~:main")
    node.core.ahead_ms = 0
    work.git("push", node.url(APP), "main~:refs/tags/today")


@pytest.fixture
def run(tmp_path, endpoint):
    def run(line, is_done=True):
        result = cli.runner(tmp_path, endpoint)(*shlex.split(line), QUOREPO_TOKEN=TOKEN)
        assert (result.exit_code == 0) == is_done, (result.stderr, result.exception)
        return json.loads(result.stdout) if "json" in line else result.stdout + result.stderr

    return run


def begin_timeline(api, number):
    async def begin():
        command = api.under_test.edge.base.origins.new("restore").command()
        command.begin_timeline.number, command.begin_timeline.cause = number, "restore"
        for group in (0, 1):
            await api.under_test.core.propose(group, command, 10)

    api.under_test.do(begin())


def events(client, count, cursor=b""):
    stream = client.events.watch(cursor=cursor, from_beginning=True, timeout_s=30)
    return list(itertools.islice(stream, count))


@pytest.mark.usefixtures("tag")
def test_purge_and_erase_dry_runs_list_all_forks_even_beyond_one_page(
    api, client, run, monkeypatch
):
    monkeypatch.setattr(repository_purge, "_FORKS_MAX", 2)
    paths = [f"team/fork{number}" for number in range(5)]
    for source, path in itertools.pairwise([APP, *paths]):
        client.repositories.fork(source, path)
    client.repositories.delete(paths[1])
    erasure = run(f"repo prune {APP} --erase --dry-run -o json")
    client.repositories.delete(APP)
    for plan in (erasure, run(f"repo purge {APP} --dry-run -o json")):
        assert sorted(fork["path"] for fork in plan["forks"]) == paths

    def repeats_the_first_page(purges, group, row, _after):
        return describe(purges, group, row, "")

    describe = repository_purge.RepositoryPurges.describe
    monkeypatch.setattr(repository_purge.RepositoryPurges, "describe", repeats_the_first_page)
    assert "3 more repositories" in run(f"repo purge {APP}", False)


@pytest.mark.usefixtures("tag")
def test_purge_needs_a_deleted_repository_a_root_admin_and_confirmation(api, client, endpoint, run):
    client.repositories.fork(APP, "team/fork")
    assert "is not deleted" in run(f"repo purge {APP} --yes", False)
    assert "no deleted repository" in run("repo purge --id none --yes", False)
    deleted = client.repositories.delete(APP).repository_id
    with (
        quorepo.Client(endpoint, token=add_user(api, "admin", "team/").token) as other,
        pytest.raises(errors.PermissionDenied),
    ):
        other.repositories.purge(deleted)
    assert "team/fork shares its objects" in run(f"repo purge {APP}", False)
    assert not run(f"repo purge {APP} --dry-run -o json")["purged"]
    assert run(f"repo purge {deleted} --dry-run -o json")["path"] == APP
    assert len(list(client.repositories.list_deleted())) == 1
    assert run(f"repo purge {APP} --yes -o json")["repository_id"] == deleted
    assert "taken back any more" in run(f"repo undelete {deleted}", False)
    last = run("audit --path team/ --kind change -o json")["records"][-1]
    assert (last["action"], last["user"], last["path"]) == ("purge", "admin", APP)


def test_retried_purge_by_path_spares_a_later_repository_at_that_path(client):
    repositories, request_id = client.repositories, str(new_request_uuid())

    def deleted():
        repositories.create(APP)
        return repositories.delete(APP).repository_id

    deleted()
    first = repositories.purge(path=APP, request_id=request_id)
    second = deleted()
    assert repositories.purge(path=APP, request_id=request_id) == first
    deleted()
    with pytest.raises(errors.ApiError, match=second):
        repositories.purge(path=APP)


@pytest.mark.usefixtures("tag")
def test_purge_lists_forks_and_unforked_copies_but_its_retry_lists_only_forks(api, client, work):
    work.git("push", api.under_test.url("team/copy"), "main")
    client.repositories.fork(APP, "team/fork")
    client.repositories.delete(APP)
    request_id = str(new_request_uuid())

    def named(**options):
        return {fork.path for fork in client.repositories.purge(path=APP, **options).forks}

    assert named(dry_run=True) == named(request_id=request_id) == {"team/copy", "team/fork"}
    assert named(request_id=request_id) == {"team/fork"}


@pytest.mark.usefixtures("tag")
def test_purge_empties_the_caches(api, client, work, tmp_path):
    edge = api.under_test.edge
    work.git("clone", "--depth=1", api.under_test.url(APP), str(tmp_path / "clone"))
    assert edge.replica.fetch_cache.pack_count
    assert list(client.commits.list(APP, "main"))
    assert edge.content.history._caches
    of_pages = ResultCache(edge.base.memory, 10_000)
    of_pages.keep("file", "secret", 6)
    client.repositories.purge(client.repositories.delete(APP).repository_id)
    with api.under_test.running(edge.fetch.fetches.job()):
        eventually(lambda: not edge.replica.fetch_cache.pack_count)
    assert not edge.fetch.small_replies.bytes_held
    assert not edge.content.history._caches
    assert not of_pages.bytes_held


@pytest.fixture
def leaked(api, client, work):
    """A force push has taken this commit from APP, but not from its fork."""
    work.git("push", api.under_test.url(APP), "main", "main~:refs/heads/merged")
    client.repositories.fork(APP, "forks/app")
    work.git("push", api.under_test.url(APP), "+main~:main", ":merged")
    return work.head()


def test_erasure_shows_what_it_will_drop_first_and_leaves_forks_unchanged(client, run, leaked):
    before, fork = client.repositories.get(APP), client.repositories.get("forks/app")
    told = run(f"repo prune {APP} --erase", False)
    for text in ("3 unreachable", "refs/heads/main can no", "forks/app shares", "confirmation"):
        assert text in told
    plan = run(f"repo prune {APP} --erase --dry-run -o json")
    assert plan["refs"] == ["refs/heads/main"]
    assert not any(plan[key] for key in ("erased", "has_backup", "has_tier"))
    assert client.repositories.get(APP) == before
    assert client.commits.get(APP, leaked)
    assert run(f"repo prune {APP} --erase --yes -o json")["objects_dropped"] == 3
    with pytest.raises(errors.NotFound):
        client.commits.get(APP, leaked)
    assert client.commits.get("forks/app", leaked)
    assert client.repositories.get("forks/app") == fork
    last = run("audit --path team/ --kind change -o json")["records"][-1]
    assert (last["action"], last["user"], last["path"]) == ("erase", "admin", APP)


def test_no_cache_serves_an_erased_commit(api, client, leaked, tmp_path):
    url = api.under_test.url(APP)
    browser = Browser(url.partition("@")[2].partition("/")[0]).sign_in(TOKEN)

    def served(name):
        fetches = [(url, leaked), (f"{url.removesuffix('.git')}.git/at/1.1", "main")]
        trees = (WorkTree(tmp_path / f"{name}{number}") for number in itertools.count())
        pages = (f"commit/{leaked}", f"blob/{leaked}/file", f"raw/{leaked}/file")
        return [
            *(not next(trees).git("fetch", *what, check=False).returncode for what in fetches),
            *(browser.get(f"/{APP}.git/{page}").status == 200 for page in pages),
        ]

    assert served("before") == [True] * 5
    client.repositories.erase(APP)
    assert served("after") == [False] * 5


def test_erasure_needs_the_purge_right_and_refuses_a_grace_period(
    api, client, endpoint, run, leaked
):
    with quorepo.Client(endpoint, token=add_user(api, "admin", "team/").token) as other:
        for dry_run in (True, False):
            with pytest.raises(errors.PermissionDenied):
                other.repositories.erase(APP, dry_run=dry_run)
    for options in ({"erase": True, "grace_s": 1}, {"dry_run": True, "grace_s": 0}):
        with pytest.raises(errors.InvalidArgument):
            client.call(PruneRepositoryRequest(path=APP, **options))
    assert "used with --grace" in run(f"repo prune {APP} --erase --yes --grace 1d", False)
    assert "needs --erase" in run(f"repo prune {APP} --dry-run --grace 0", False)
    assert client.commits.get(APP, leaked)


def test_retried_erasure_finishes_the_work_and_then_drops_nothing_more(
    api, client, work, leaked, monkeypatch, run, endpoint
):
    core, request_id = api.under_test.core, str(new_request_uuid())
    propose = core.propose

    async def failing(group, command, *rest):
        if command.HasField("end_retention") and not command.end_retention.only_time:
            raise Unavailable("no majority")
        return await propose(group, command, *rest)

    request = PruneRepositoryRequest(path=APP, erase=True, request_id=request_id)
    with monkeypatch.context() as patch:
        patch.setattr(core, "propose", failing)
        assert "may still keep" in api.refused(api.repositories.PruneRepository, request).text
    client.call(request)
    for change in ("main", "+main~:main"):
        work.git("push", api.under_test.url(APP), change)
    assert not client.call(request).erasure.unreachable_objects
    said = run(f"repo prune {APP} --erase --yes --request-id {request_id}")
    assert ("permanently: 0 unreachable" in said, "undone" in said) == (True, False)
    with quorepo.Client(endpoint, token=add_user(api, "admin", "/").token) as other:
        assert not other.repositories.erase(APP, dry_run=True, request_id=request_id).refs
    assert client.commits.get(APP, leaked)
    # For a new repository at the path, the same id is a new request.
    client.repositories.delete(APP)
    for change in ("main", "+main~:main"):
        work.git("push", api.under_test.url(APP), change)
    assert client.repositories.erase(APP, dry_run=True, request_id=request_id).refs
    assert client.call(request).change.objects_dropped


def test_revisions_of_an_old_timeline_are_valid_only_up_to_the_branch_point(api, client, tag, run):
    tag("old")
    token = next(client.refs.log(APP, page_size=1).pages()).next_token
    begin_timeline(api, 3)
    assert not api.under_test.edge.replica.directory.is_in_use
    assert tag("new") == Revision(3, 3)
    assert [str(entry.revision) for entry in client.refs.log(APP)] == ["3.3", "1.2", "1.1"]
    assert len(next(client.refs.log(APP).pages(token)).items) == 1
    assert client.refs.restore(APP, before=Revision(1, 2), dry_run=True).change_count == 2

    def read(incarnation, counter):
        wanted = {"at_least": {"incarnation": incarnation, "counter": counter}}
        return api.repositories.GetRepository, GetRepositoryRequest(path=APP, consistency=wanted)

    assert api.call(*read(1, 2)).revision.counter == 3
    for lost in (1, 3), (2, 2):
        text = f"revision {Revision(*lost)} of 'team/app' was lost"
        _, request = read(*lost)
        with pytest.raises(errors.RevisionNotReached, match=text):
            client.call(request)
        streamed = ReadBlobRequest(repository=APP, oid="1" * 40, consistency=request.consistency)
        with pytest.raises(errors.RevisionNotReached):
            list(client.call(streamed))
        assert text in run(f"ref restore {APP} --at before:{Revision(*lost)} --yes", False)
        page = json.dumps({"counter": 2, "position": 1, "seen": lost}).encode()
        with pytest.raises(errors.RevisionNotReached, match=text):
            next(client.refs.log(APP).pages(PageKey("ref log", APP, b"").token(page)))


def test_cursors_of_an_old_timeline_resume_only_up_to_the_branch_point(api, client, tag):
    _created, old = events(client, 2)
    begin_timeline(api, 3)
    tag("a")
    tag("b")
    _created, *seen = events(client, 4)
    assert [str(event.revision) for event in seen] == ["1.1", "3.2", "3.3"]
    assert events(client, 2, old.cursor) == seen[1:]
    assert events(client, 1, seen[1].cursor) == seen[2:]

    # Users have stored the shorter forms that releases up to 0.14.0 wrote.
    assert events(client, 2, bytes.fromhex(f"0100000001{old.index:016x}ffffffff")) == seen[1:]
    with_timeline = bytes.fromhex(f"0200000001{seen[1].index:016x}ffffffff00000003")
    assert events(client, 1, with_timeline) == seen[2:]

    for timeline, index in (1, old.index + 1), (2, seen[1].index), (4, seen[1].index):
        with pytest.raises(errors.CursorOutOfRange, match=f"of timeline {timeline}"):
            events(client, 1, Cursor(LogPosition(index, WHOLE, timeline)).packed())


def test_cursor_before_a_rename_in_truncated_history_is_refused(api, client, tag):
    client.repositories.rename(APP, "team/moved")
    _created, pushed, renamed = events(client, 3)
    node = api.under_test
    node.core.ahead_ms = 30 * DAY_S * 1000
    node.edge.base.clock.now_ms = lambda: time.time_ns() // 1_000_000 + node.core.ahead_ms
    node.do(
        node.edge.maintenance.history_cuts.cut(
            node.edge.base.origins.new("admin"), node.edge.base.clock.now_ms()
        )
    )
    node.do(
        node.edge.writes.repositories.create(
            "team/later", origin=node.edge.base.origins.new("admin")
        )
    )
    with pytest.raises(errors.CursorOutOfRange, match="history was cut"):
        events(client, 1, pushed.cursor)
    assert [events(client, 1, at)[0].path for at in (b"", renamed.cursor)] == ["team/later"] * 2


@pytest.mark.usefixtures("long_ago")
def test_cluster_restore_restarts_the_default_prune_grace_period(api, client):
    begin_timeline(api, 2)
    assert client.cluster.cut_history(datetime.now(UTC)).before is None
    assert not client.repositories.prune(APP).objects_dropped
    assert client.repositories.prune(APP, grace_s=14 * DAY_S).objects_dropped


@pytest.mark.usefixtures("long_ago")
def test_reads_after_a_history_truncation_succeed_or_name_the_truncation(client, run, monkeypatch):
    monkeypatch.setattr("quorepo.cluster.state.machine.erasure._ROWS_MAX", 1)
    _created, first, second, third = events(client, 4)
    assert "needs confirmation" in run("cluster cut-history --before now", False)
    told = run("cluster cut-history --before now --yes")
    assert "removed 4 rows" in told
    assert "storage.prune_grace_s" in told

    assert events(client, 1) == events(client, 1, second.cursor) == [third]
    with pytest.raises(errors.CursorOutOfRange, match="history was cut"):
        events(client, 1, first.cursor)
    assert "history was cut" in run(f"ref log {APP}")
    assert "history was cut" in run("audit --since all")
    assert "history was cut" not in run("audit --since 1h")
    for moment in {"before": Revision(1, 3)}, {"at": second.time}:
        assert client.refs.restore(APP, dry_run=True, **moment).change_count == 1
    for moment in {"before": Revision(1, 2)}, {"at": second.time - timedelta(seconds=1)}:
        with pytest.raises(errors.ApiError, match="was cut up to"):
            client.refs.restore(APP, **moment)
    with pytest.raises(errors.ApiError, match="was cut up to"):
        client.repositories.prune(APP, grace_s=29.5 * DAY_S)
    assert client.repositories.prune(APP).objects_dropped


@pytest.mark.usefixtures("long_ago")
def test_leader_truncates_history_past_the_retention_unless_deletions_are_paused(
    api, client, monkeypatch
):
    with monkeypatch.context() as patch:
        patch.setattr(api.under_test.core, "condition", CoreCondition(deletion_pause_s=60))
        entries = len(api.under_test.core.commands)
        api.under_test.do(api.under_test.edge.maintenance.history_cuts.jobs()[0].step())
        assert len(api.under_test.core.commands) == entries
    with api.under_test.running(*api.under_test.edge.maintenance.history_cuts.jobs()):
        eventually(lambda: len(list(client.refs.log(APP))) == 1)
