"""`ref log`, `ref restore` and `repo undelete --below` against an edge, with real git."""

import json
import random
import shlex
from datetime import UTC, datetime, timedelta

import pytest
from support import cli
from support.access import add_user, unique
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import serving_api

import quorepo
from quorepo import errors
from quorepo.rpc.cli import ref as ref_undo
from quorepo.rpc.cli.repo import deleted as repo_undelete_below
from quorepo.rpc.edge.reads import ref_changes
from quorepo.rpc.edge.writes.transaction_gate import Gate
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.types import RefUpdate, Revision

MAIN, HIDDEN = "refs/heads/main", "refs/internal/keep"
REFS_MAX = 8


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with serving_api(
        tmp_path_factory.mktemp("node") / "data",
        git={"hidden_refs": ["refs/internal"]},
        limits={"refs_per_transaction_max": REFS_MAX},
    ) as api:
        yield api


@pytest.fixture
def client(endpoint):
    """Does not retry a slow call, because the retry would overtake `before_proposal`'s action."""
    with quorepo.Client(endpoint, token=TOKEN, timeout_s=120, attempt_timeout_s=120) as client:
        yield client


@pytest.fixture(scope="module")
def work(tmp_path_factory):
    work = WorkTree(tmp_path_factory.mktemp("undo") / "work")
    for text in "abc":
        work.commit(text, {"file": text})
    work.git("tag", "-a", "-m", "v1", "v1", "main~2")
    return work


@pytest.fixture(scope="module")
def oids(work):
    return work.git("rev-list", "--reverse", "main").stdout.split()


class Repo:
    def __init__(self, client, path):
        self.client, self.path = client, path

    def refs(self):
        return {ref.name.decode(): ref.oid for ref in self.client.refs.list(self.path)}

    def set(self, name, oid):
        return self.client.refs.update(self.path, [RefUpdate(name, oid, None)])[0]

    def restore(self, *names, **how):
        return self.client.refs.restore(self.path, names, **how)

    def log(self, *name, **how):
        return list(self.client.refs.log(self.path, *name, **how))


@pytest.fixture
def repo(api, client, work):
    """Has main and v1 at revision 1.1. Later changes have a later time."""
    path = unique("undo/app")
    work.git("push", api.under_test.url(path), "main", "v1")
    tick(api)
    return Repo(client, path)


@pytest.fixture
def run(tmp_path, endpoint):
    def run(line, code=0):
        words = shlex.split(line.removeprefix("quorepo "))
        result = cli.runner(tmp_path, endpoint)(*words, QUOREPO_TOKEN=TOKEN)
        assert result.exit_code == code, (result.stderr, result.exception)
        return json.loads(result.stdout) if "json" in words else result.stdout + result.stderr

    return run


@pytest.fixture
def before_proposal(api, monkeypatch):
    """Runs an action once, between the next plan and its proposal."""

    def arm(action):
        async def check(gate, proposal):
            monkeypatch.setattr(Gate, "check", real)
            await api.under_test.loop.run_in_executor(None, action)
            return await real(gate, proposal)

        real = Gate.check
        monkeypatch.setattr(Gate, "check", check)

    return arm


def tick(api):
    """Moves log time on, ahead of the edge's clock."""
    api.under_test.core.ahead_ms += 2000


def test_the_log_marks_forced_updates(api, repo, work, oids, run):
    url = api.under_test.url(repo.path)
    for value in ("main~2", "main~1", "main"):
        work.git("push", "--force", url, f"{value}:refs/heads/main", f"{value}:refs/tags/moving")
    work.git("push", url, ":refs/tags/moving")
    assert [one["forced"] for one in run(f"ref log {repo.path} main -o json")] == [
        False, False, True, False,
    ]  # fmt: skip
    rows = run(f"ref log {repo.path} refs/tags/moving").splitlines()
    kinds = [row.split()[-1] for row in rows if "moving" in row]
    assert kinds == ["deleted", "forced", "forced", "created"]


def test_ref_log_leaves_forced_unknown_if_the_commits_were_pruned(api, repo, work, run):
    url = api.under_test.url(repo.path)
    for value in ("main~2", "main", "main~2"):
        work.git("push", "--force", url, f"{value}:refs/heads/main")
    tick(api)
    repo.client.repositories.create(f"{repo.path}-tick")  # the grace is measured in log time
    repo.client.repositories.prune(repo.path, grace_s=0)
    assert [one["forced"] for one in run(f"ref log {repo.path} main -n 2 -o json")] == [True, None]


def test_restore_undoes_a_force_push_and_can_itself_be_undone(api, repo, work, oids, run, tmp_path):
    url, good = api.under_test.url(repo.path), repo.refs()
    work.git("push", "--force", url, "main~2:main", ":v1", "main~1:refs/heads/new")
    bad = repo.refs()
    forced, first = run(f"ref log {repo.path} main -o json")
    assert (forced["actor"], forced["old_oid"], forced["new_oid"]) == ("admin", oids[2], oids[0])
    assert "older changes" in run(f"ref log {repo.path} -n 4")
    assert "older changes" not in run(f"ref log {repo.path} -n 5")
    line = f"ref restore {repo.path} --at {first['time']}"
    assert "needs confirmation" in run(line, 5)
    understood, *plan, last = run(f"{line} --dry-run").splitlines()
    assert understood.startswith(f"the moment is {first['time']}")
    assert [row.split()[0] for row in plan] == ["move", "delete", "create"]
    assert repo.refs() == bad
    done = run(f"{last.partition('to do it: ')[2]} -o json")
    assert (done["revision"], repo.refs()) == ("1.3", good)
    work.git("clone", url, str(tmp_path / "clone"))
    assert (tmp_path / "clone/file").read_text() == "c"
    assert run(f"{line} --yes -o json")["undo"] is None
    run(f"{done['undo']} --yes")
    assert repo.refs() == bad


@pytest.mark.parametrize("seed", range(3))
def test_restore_to_any_revision_reproduces_the_refs_at_that_revision(client, repo, oids, seed):
    chance = random.Random(seed)
    if seed:  # a fork's first refs have no history
        repo = Repo(client, client.repositories.fork(repo.path, unique("undo/fork")).path)
    names = [MAIN, "refs/heads/a", "refs/heads/a/b", "refs/heads/a/b/c", "refs/tags/v1"]
    before = {}
    for _ in range(20):
        refs, last = repo.refs(), client.repositories.get(repo.path).revision
        updates = [RefUpdate(n, chance.choice(["", *oids]), None) for n in chance.sample(names, 3)]
        revision, _ = client.refs.update(repo.path, updates, allow_partial=True)
        if revision != last:
            before[revision] = refs
    for _ in range(30):
        refs, wanted = repo.refs(), chance.choice(list(before))
        done = repo.restore(before=wanted)
        assert repo.refs() == before[wanted]
        if done.changes:
            before[done.revision] = refs


def test_only_named_refs_are_restored_and_head_stays(client, repo, oids):
    repo.set("refs/heads/a", oids[0])
    gone = repo.set("refs/heads/a", "")
    repo.set("refs/heads/a/b", oids[1])
    repo.set(MAIN, oids[0])
    client.refs.set_head(repo.path, oid=oids[1])
    with pytest.raises(errors.NameConflict):
        repo.restore("a", before=gone)
    assert repo.restore("a", "a/b", before=gone).change_count == 2
    assert [change.name for change in repo.restore(before=gone).changes] == [MAIN.encode()]
    assert client.refs.get(repo.path, "HEAD").oid == repo.log("HEAD")[0].new_oid == oids[1]


def test_restore_with_an_invalid_time_or_ref_name_is_refused(repo, oids, run):
    repo.set(MAIN, oids[0])
    for words, code, said in (
        ("--at '1d ago'", 1, "did not exist then"),
        ("--at 1900-01-01", 1, "did not exist then"),
        ("--at before:1.1", 1, "did not exist then"),
        ("--at 2999-01-01", 1, "in the future"),
        ("--at before:1.3", 1, "no revision 1.3"),
        ("--at before:2.2", 1, "no revision 2.2"),
        ("--at before:x", 2, "before:1.42"),
        ("main typo --at before:1.2", 1, "refs/heads/typo"),
        ("HEAD --at before:1.2", 1, "does not move HEAD"),
    ):
        assert said in run(f"ref restore {repo.path} {words} --yes", code)
    assert repo.log()[0].revision == Revision(1, 2)


def test_ref_restore_fails_only_if_a_planned_ref_changes_during_the_confirmation_prompt(
    repo, oids, run, monkeypatch
):
    line = f"ref restore {repo.path} main --at before:{repo.set(MAIN, oids[0])}"
    monkeypatch.setattr(ref_undo, "confirm", lambda *_, **__: repo.set(MAIN, oids[1]))
    assert "changed since the plan" in run(line, 1)
    assert repo.refs()[MAIN] == oids[1]
    monkeypatch.setattr(ref_undo, "confirm", lambda *_, **__: repo.set("refs/heads/x", oids[1]))
    run(line)
    assert repo.refs()[MAIN] == oids[2]


def test_racing_push_fails_the_whole_restore_and_its_retry(repo, oids, before_proposal):
    how = {"before": repo.set(MAIN, oids[0]), "request_id": str(new_request_uuid())}
    repo.set("refs/tags/v1", "")
    before_proposal(lambda: repo.set(MAIN, oids[1]))
    with pytest.raises(errors.ReferenceMismatch):
        repo.restore(**how)
    with pytest.raises(errors.ApiError, match="first made"):
        repo.restore(**how)
    assert repo.refs() == {MAIN: oids[1]}


def test_retries_of_a_restore_get_the_first_result(repo, oids, before_proposal):
    how, first = {"before": repo.set(MAIN, oids[0]), "request_id": str(new_request_uuid())}, []

    def overtake():
        repo.set("refs/tags/v1", "")
        first.append(repo.restore(**how))

    before_proposal(overtake)
    assert [repo.restore(**how)] == first
    repo.set(MAIN, oids[1])
    assert [repo.restore(**how)] == first
    assert repo.refs()[MAIN] == oids[1]


def test_restore_to_a_pruned_commit_fails_and_names_the_commit(
    api, client, repo, oids, before_proposal
):
    forced = repo.set(MAIN, oids[0])
    tick(api)  # a prune keeps what a ref reached in the millisecond of the last entry
    repo.set("refs/heads/new", oids[0])
    refs = repo.refs()
    before_proposal(lambda: client.repositories.prune(repo.path, grace_s=0))
    for dry_run in (False, True):
        with pytest.raises(errors.ApiError, match=f"prune removed.*{MAIN}.*{oids[2]}"):
            repo.restore(before=forced, dry_run=dry_run)
    assert repo.refs() == refs


def test_restore_of_too_many_refs_is_refused_but_works_in_named_parts(repo, oids):
    names = [f"refs/heads/{number}" for number in range(REFS_MAX + 1)]
    first, *_ = [repo.set(name, oids[0]) for name in names]
    with pytest.raises(errors.LimitExceeded, match="9 refs differ"):
        repo.restore(before=first)
    repo.restore(names[0], before=first)
    assert repo.restore(before=first).change_count == REFS_MAX


def test_writers_restore_obeys_rules_and_skips_hidden_refs(api, endpoint, repo, oids, run):
    hidden, request_id = repo.set(HIDDEN, oids[0]), str(new_request_uuid())
    repo.set(MAIN, oids[0])
    run(f"access rule set {repo.path} main --no-force")
    with quorepo.Client(endpoint, token=add_user(api, "write", repo.path).token) as client:
        writer = Repo(client, repo.path)
        done = writer.restore(before=hidden)
        assert (done.change_count, writer.log(HIDDEN), repo.refs()[HIDDEN]) == (1, [], oids[0])
        with pytest.raises(errors.PermissionDenied, match="rule"):
            writer.restore(before=done.revision)
        assert repo.restore(before=hidden, request_id=request_id).change_count == 1
        with pytest.raises(errors.ApiError, match="another caller"):
            writer.restore(before=hidden, request_id=request_id)


def test_ref_log_pages_may_end_inside_a_transaction_or_be_empty(repo, oids, monkeypatch):
    for oid in oids:
        repo.set(MAIN, oid)
    whole = repo.log()
    assert [entry.revision.counter for entry in whole] == [4, 3, 2, 1, 1]
    assert repo.log(page_size=1) == whole
    monkeypatch.setattr(ref_changes, "_SCANNED_MAX", 2)
    pages = list(repo.client.refs.log(repo.path, "refs/tags/v1").pages())
    assert sorted(len(page.items) for page in pages) == [0, 0, 1]


def test_undelete_below_brings_back_a_folders_deleted_repositories(api, client, run, monkeypatch):
    team, repositories = unique("team"), client.repositories

    def deleted(path):
        tick(api)
        return repositories.delete(repositories.create(path).path).repository_id

    deleted(f"{team}/early")
    ((early,),) = repositories.deleted_below(team, datetime(2000, 1, 1, tzinfo=UTC)).values()
    since = (early.delete_time + timedelta(milliseconds=1)).isoformat()
    original, later = deleted(f"{team}/twice"), deleted(f"{team}/twice")
    for path in (f"{team}/a/b", f"{team}/raced", f"{team}/taken", f"{team}-other/a"):
        deleted(path)
    repositories.create(f"{team}/taken")
    line = f"repo undelete --below {team}/ --since {since}"
    assert f"{later} had this path later" in run(f"{line} --dry-run")
    run(line, 5)
    assert "undeleted" in run(f"repo undelete --below {team}/a --since '1h ago' --yes")
    monkeypatch.setattr(
        repo_undelete_below, "confirm", lambda *_, **__: repositories.create(f"{team}/raced")
    )
    outcomes = {row["path"].removeprefix(team): row["outcome"] for row in run(f"{line} -o json", 1)}
    assert outcomes == {"/raced": "failed", "/taken": "path_taken", "/twice": "undeleted"}
    assert repositories.get(f"{team}/twice").repository_id == original
    for wrong in ("", "a --dry-run", "--below a", "a --below a --since 1h", "--below a --since x"):
        run(f"repo undelete {wrong}", 2)
