"""`PATH.git/at/MOMENT` shows a repository as it was, or refuses: with real git and the client."""

import asyncio
import json
import random
import re
import tarfile
import time
from datetime import UTC, datetime, timedelta

import pytest
from support import access, cli
from support.access import add_user, grant, unique
from support.edge import TOKEN
from support.git import WorkTree, git, refs_of
from support.git_lfs import LfsTree
from support.grpc_api import serving_api
from support.pages import Browser
from support.ssh import needs_openssh, running_ssh, with_key
from support.waiting import eventually

import quorepo
from quorepo import errors
from quorepo.rpc.edge.reads.moment_history import MomentHistory
from quorepo.rpc.edge.reads.past import Past
from quorepo.types import RefUpdate

MAIN, HIDDEN = "refs/heads/main", "refs/internal/keep"
DAY_MS = 86_400_000


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    settings = {"hidden_refs": ["refs/internal"], "bundle_uri": True}
    with serving_api(tmp_path_factory.mktemp("node") / "data", git=settings) as api:
        yield api


@pytest.fixture(scope="module")
def work(tmp_path_factory):
    work = WorkTree(tmp_path_factory.mktemp("past") / "work")
    for text in "abc":
        work.commit(text, {"file": text})
    work.git("tag", "-a", "-m", "v1", "v1", "main~2")
    return work


@pytest.fixture(scope="module")
def oids(work):
    return work.git("rev-list", "--reverse", "main").stdout.split()


class Repo:
    """At 1.1 it has main at `c`, and v1. At 1.2 a force push took `b` and `c` back."""

    def __init__(self, api, client, work):
        self.node, self.client, self.path = api.under_test, client, unique("past/app")
        work.git("push", self.node.url(self.path), "main", "v1")
        self.tick()
        work.git("push", "--force", self.node.url(self.path), "main~2:main", ":v1")
        self.tick()

    def tick(self):
        self.node.core.ahead_ms += 5

    def at(self, when):
        return f"{self.path}.git/at/{when}"

    def url(self, when, token=TOKEN):
        return f"{self.node.url(self.path, token)}.git/at/{when}"

    def set(self, name, oid):
        return self.client.refs.update(self.path, [RefUpdate(name, oid, None)])[0]

    def refs(self, when=None):
        listed = self.client.refs.list(self.path if when is None else self.at(when))
        return {ref.name.decode(): (ref.oid, ref.peeled_oid) for ref in listed}

    def time_of(self, counter, later_ms=0):
        log = self.client.refs.log(self.path)
        found = next(entry.time for entry in log if entry.revision.counter == counter)
        return (found + timedelta(milliseconds=later_ms)).isoformat()

    def prune(self):
        self.tick()
        self.client.repositories.create(unique("tick"))  # the grace is measured in log time
        assert self.client.repositories.prune(self.path, grace_s=0).objects_dropped

    def refusal(self, when, token=TOKEN):
        done = git("ls-remote", self.url(when, token), check=False)
        assert (done.returncode, done.stdout) == (128, "")
        return done.stderr

    def oldest(self, when, cause):
        """The refs at the moment that the refusal names, by its time and by its revision."""
        words = self.refusal(when)
        assert cause in words
        named = re.search(r"oldest moment .* is (\S+) \(revision (\S+)\)", words).groups()
        assert self.refs(named[0]) == self.refs(named[1])
        return named[1]


@pytest.fixture
def repo(api, client, work):
    return Repo(api, client, work)


@pytest.fixture
def own(tmp_path, work):
    """A repository on a node of its own, for what concerns a whole cluster."""
    with serving_api(tmp_path / "data") as api:
        node = api.under_test
        node.edge.base.clock.now_ms = lambda: time.time_ns() // 1_000_000 + node.core.ahead_ms
        with quorepo.Client(str(node.edge.config.listen.grpc), token=TOKEN) as client:
            yield Repo(api, client, work)


def open_past(endpoint, user, path):
    with quorepo.Client(endpoint, token=user.token) as client:
        client.repositories.update(path, past_open=True)


def begin_timeline(node):
    command = node.edge.base.origins.new("admin").command()
    command.begin_timeline.number, command.begin_timeline.cause = 2, "restore"
    node.do(node.core.propose(1, command, 10))


def cut_history(node):
    node.core.ahead_ms += 400 * DAY_MS
    edge = node.edge
    node.do(
        edge.maintenance.history_cuts.cut(
            edge.base.origins.new("admin"), edge.base.clock.now_ms() - DAY_MS
        )
    )


def objects_in(clone):
    return set(
        git("cat-file", "--batch-all-objects", "--batch-check", cwd=clone).stdout.split("\n")
    )


@pytest.mark.parametrize("options", ["", "--depth=1", "--filter=blob:none"])
@pytest.mark.parametrize("version", [0, 2])
def test_point_in_time_clone_gets_commits_removed_by_a_force_push(
    repo, oids, tmp_path, version, options
):
    settings = ["-c", f"protocol.version={version}", "-c", "transfer.bundleURI=true"]
    git(*settings, "clone", *options.split(), repo.url(repo.time_of(2, -1)), str(tmp_path / "c"))
    assert git("rev-parse", "HEAD", cwd=tmp_path / "c").stdout.strip() == oids[2]
    assert (tmp_path / "c/file").read_text() == "c"
    if options != "--depth=1":
        assert git(*settings, "show", "v1:file", cwd=tmp_path / "c").stdout == "a"


def test_point_in_time_clone_gets_only_objects_reachable_from_its_visible_refs(
    repo, oids, tmp_path
):
    hidden = repo.set(HIDDEN, oids[1])
    repo.set(MAIN, oids[2])
    repo.set(MAIN, oids[1])
    repo.client.repositories.optimize(repo.path)
    git("clone", "--bare", repo.node.url(repo.path), str(tmp_path / "now"))  # fills the caches
    git("clone", "--bare", repo.url(hidden), str(tmp_path / "then"))
    assert len(objects_in(tmp_path / "then") - {""}) == 3
    assert refs_of(repo.url(hidden)).keys() - {"HEAD"} == {MAIN}
    assert HIDDEN in repo.refs(hidden)  # for an admin of /
    for oid in oids[1:]:
        done = git("fetch", "origin", oid, cwd=tmp_path / "then", check=False)
        assert "not our ref" in done.stderr


def test_every_revision_shows_the_refs_and_the_head_that_it_had(repo, client, oids):
    chance, seen = random.Random(5), {}
    for _ in range(25):
        name, oid = f"refs/heads/{chance.choice('wxyz')}", chance.choice(oids)
        match chance.randrange(5):
            case 0:
                client.refs.set_default_branch(repo.path, name)
            case 1:
                client.refs.set_head(repo.path, oid=oid)
            case kind:
                repo.set(name, "" if kind == 2 else oid)
        now = client.repositories.get(repo.path)
        seen[str(now.revision)] = (now.head, now.detached_head_oid, now.ref_count, repo.refs())
    for revision, state in seen.items():
        then = client.repositories.get(repo.at(revision))
        assert (then.head, then.detached_head_oid, then.ref_count, repo.refs(revision)) == state
        assert str(then.revision) == revision


def test_read_api_calls_accept_a_point_in_time_also_with_pagination(repo, client, oids):
    then = repo.at("1.1")
    assert [each.oid for each in client.commits.list(then, "main", page_size=1)] == oids[::-1]
    assert [ref.peeled_oid for ref in client.refs.list(then, page_size=1)] == ["", oids[0]]
    assert {entry.revision.counter for entry in client.refs.log(then)} == {1}
    assert client.repositories.exists(then)
    with pytest.raises(errors.InvalidArgument, match="has only refs"):
        client.repositories.checksum(then)


def test_read_cli_commands_accept_a_point_in_time(repo, client, endpoint, oids, tmp_path):
    def run(*words):
        result = cli.runner(tmp_path, endpoint)(*words, QUOREPO_TOKEN=TOKEN)
        assert result.exit_code == 0, (words, result.stderr, result.exception)
        return result.stdout

    then = repo.at(repo.time_of(2, -1))
    assert oids[2][:7] in run("log", then)
    assert run("file", "get", then, "file") == "c"
    assert "refs/tags/v1" in run("ref", "list", then)
    assert oids[2] in run("ref", "get", then, MAIN)
    assert MAIN not in run("ref", "list", repo.at("1.2"), "--containing", oids[2])
    assert "+c" in run("diff", then, "v1", "main")
    run("repo", "archive", then, str(tmp_path / "a.tar"))
    with tarfile.open(tmp_path / "a.tar") as archive:
        assert archive.extractfile("file").read() == b"c"
    run("repo", "bundle", then, str(tmp_path / "a.bundle"))
    assert refs_of(str(tmp_path / "a.bundle"))[MAIN] == oids[2]
    for is_open in (False, True):
        client.repositories.update(repo.path, past_open=is_open)
        assert json.loads(run("repo", "info", then, "--output", "json"))["past_open"] is is_open
    assert re.search("past.open +(yes|true)", run("repo", "info", repo.path), re.IGNORECASE)


def test_point_in_time_path_is_read_only(repo, client, work, oids):
    before, then = client.repositories.get(repo.path), repo.at("1.1")
    assert "read-only" in work.git("push", repo.url("1.1"), "main:new", check=False).stderr
    for change in (
        lambda: client.refs.update(then, [RefUpdate(MAIN, oids[1], None)]),
        lambda: client.refs.set_default_branch(then, "other"),
        lambda: client.repositories.update(then, description="x"),
        lambda: client.repositories.fork(then, unique("fork")),
        lambda: client.repositories.create(then),
        lambda: client.repositories.delete(then),
    ):
        with pytest.raises(errors.InvalidArgument, match=r"read-only.*means the live repository"):
            change()
    assert client.repositories.get(repo.path) == before


def test_malformed_or_future_point_in_time_is_refused(repo):
    assert "needs a zone" in repo.refusal("2020-01-31T14:00")
    assert "needs an hour and a zone" in repo.refusal("2020-01-31")
    mistyped = git("ls-remote", repo.url("1.1").replace(".git/at/", "/at/"), check=False)
    assert "write PATH.git/at/MOMENT" in mistyped.stderr
    assert "is in the future" in repo.refusal("2999-01-31T14:00Z")
    assert "has no revision 1.3; it is at 1.2" in repo.refusal("1.3")
    assert "has no revision 2.1" in repo.refusal("2.1")
    assert "never existed" in repo.refusal("0.1")


def test_later_change_is_never_dated_before_a_point_in_time_already_served(own, oids):
    """Also when the clock of the next leader is behind."""
    own.node.core.ahead_ms += 60_000
    now = datetime.fromtimestamp(own.node.edge.base.clock.now_ms() / 1000, UTC)
    shown = own.refs(now.isoformat())
    own.node.core.ahead_ms -= 30_000
    own.set(MAIN, oids[1])
    assert next(iter(own.client.refs.log(own.path))).time > now
    assert shown == own.refs("1.2")


def test_past_state_is_computed_once_despite_later_pushes(repo, oids, monkeypatch):
    calls, real = [], MomentHistory.past_state
    monkeypatch.setattr(MomentHistory, "past_state", lambda self: calls.append(1) or real(self))
    first = refs_of(repo.url("1.1"))
    repo.set(MAIN, oids[1])
    assert (refs_of(repo.url("1.1")), len(calls)) == (first, 1)


def test_pruned_point_in_time_is_refused_even_to_an_existing_partial_clone(repo, tmp_path):
    clone = tmp_path / "lazy"
    git("clone", "--filter=blob:none", repo.url("1.1"), str(clone))
    repo.prune()
    assert repo.oldest("1.1", "a prune removed") == "1.2"
    assert "oldest moment" in git("show", "main~:file", cwd=clone, check=False).stderr
    with pytest.raises(errors.ApiError) as refused:
        repo.refs("1.1")
    assert refused.value.reason == "MOMENT_NOT_KEPT"


def test_point_in_time_reads_follow_the_repository_and_not_its_path(repo, api, client, work):
    assert repo.oldest("2001-01-01T00:00Z", "did not exist yet") == "1.1"
    other, fork = Repo(api, client, work), unique("fork")
    early, late = repo.time_of(1), other.time_of(2)
    client.repositories.fork(repo.path, fork)
    with pytest.raises(errors.ApiError, match=r"did not exist yet.*revision 1.0"):
        client.repositories.get(f"{fork}.git/at/{early}")
    assert [each.message for each in client.commits.list(f"{fork}.git/at/1.0", "main")] == [b"a\n"]
    shown, old = repo.refs(early), repo.path
    repo.path = client.repositories.rename(old, unique("moved")).path
    assert repo.refs(early) == shown
    repo.tick()
    other.path = client.repositories.rename(other.path, old).path
    assert other.oldest(late, "another repository had its path") == "1.2"


def test_point_in_time_when_the_repository_was_deleted_is_refused(repo, client):
    deletion = client.repositories.delete(repo.path)
    assert "does not exist" in repo.refusal("1.1")
    client.repositories.undelete(deletion.repository_id)
    assert repo.oldest("1.3", "it was deleted then") == "1.5"  # an undeletion takes two
    assert "refs/tags/v1" in repo.refs("1.1")


def test_point_in_time_is_refused_if_history_was_truncated_or_head_not_recorded(own):
    own.refs("1.1")
    old_entry = own.node.edge.base.origins.new("admin").command()  # without `keeps_former`
    old_entry.set_head.repository_id = own.client.repositories.get(own.path).repository_id
    old_entry.set_head.branch = b"refs/heads/other"
    old_entry.set_head.any_old = True
    own.node.do(own.node.core.propose(1, old_entry, 10))
    assert own.oldest("1.2", "default branch was set since") == "1.3"
    own.client.refs.set_default_branch(own.path, "third")
    assert own.client.repositories.get(own.at("1.3")).head == b"refs/heads/other"
    cut_history(own.node)
    for when in ("1.1", "1.3", "2001-01-01T00:00Z"):
        assert own.oldest(when, "its history was cut") == "1.4"


def test_time_lost_in_a_restore_stays_refused_after_history_truncation(own):
    lost = own.time_of(2, 1)
    begin_timeline(own.node)
    own.client.repositories.create("later")
    cut_history(own.node)
    assert own.oldest(lost, "its history was cut") == "1.2"


def test_point_in_time_lost_in_a_restore_is_refused(own, oids):
    kept, lost = own.time_of(2), own.time_of(2, 1)
    begin_timeline(own.node)
    assert str(own.set(MAIN, oids[1])) == "2.3"
    assert own.refs(kept) == own.refs("1.2") == own.refs("2.2") != own.refs("2.3")
    assert "lost the cluster's history between" in own.refusal(lost)
    for when in ("1.3", "2.1"):
        assert "a restore or recovery lost it" in own.refusal(when)


def test_past_states_are_readable_only_by_writers_until_an_admin_allows_readers(
    api, client, endpoint, repo
):
    reader, writer, admin = (add_user(api, role, repo.path) for role in ("read", "write", "admin"))
    assert "only writers may read" in repo.refusal("1.1", reader.token)
    assert refs_of(repo.url("1.1", writer.token))
    with pytest.raises(errors.PermissionDenied):
        open_past(endpoint, writer, repo.path)
    open_past(endpoint, admin, repo.path)
    assert client.repositories.get(repo.path).past_open
    assert refs_of(repo.url("1.1", reader.token))
    assert "does not exist" in repo.refusal("1.1", add_user(api).token)
    fork = client.repositories.fork(repo.path, unique("fork")).path
    grant(api, reader.user, "read", fork)
    assert access.reading(api, f"{fork}.git/at/1.0", reader.token) == "PERMISSION_DENIED"
    client.repositories.update(repo.path, past_open=False)
    assert "only writers may read" in repo.refusal("1.1", reader.token)

    def audited():
        pages = client.audit.pages(repo.path, user=reader.user, kinds=["read", "refusal"])
        details = {record.detail for page in pages for record in page.records}
        return details == {"as of 1.1", "lacks the right 'write' as of 1.1"}

    eventually(audited)


@pytest.mark.parametrize("role", ["read", "write"])
def test_running_point_in_time_read_is_aborted_when_its_permission_is_revoked(
    api, client, repo, monkeypatch, role
):
    user, real = add_user(api, role, repo.path), Past._then
    client.repositories.update(repo.path, past_open=role == "read")

    def take_the_right():
        client.repositories.update(repo.path, past_open=False)
        grant(api, user.user, "read", repo.path)

    async def slow(*arguments):
        await asyncio.to_thread(take_the_right)
        await asyncio.sleep(10)  # the guard ends the request before
        return await real(*arguments)

    monkeypatch.setattr(Past, "_then", slow)
    assert access.reading(api, repo.at("1.1"), user.token) == "PERMISSION_DENIED"


def test_only_a_global_admin_can_make_past_states_public(api, client, endpoint, repo, team):
    client.repositories.update(repo.path, past_open=True)
    grant(api, "@anyone", "read", f"{team}/")
    repo.path = client.repositories.rename(repo.path, f"{team}/app", allow_weaker=True).path
    anonymous = re.sub("//.*@", "//", repo.url("1.1"))
    assert "could not read Username" in git("ls-remote", anonymous, check=False).stderr
    assert not client.repositories.get(repo.path).past_open
    with pytest.raises(errors.PermissionDenied, match="only an admin of '/'"):
        open_past(endpoint, add_user(api, "admin", f"{team}/"), repo.path)
    client.repositories.update(repo.path, past_open=True)
    assert refs_of(anonymous) == refs_of(repo.url("1.1"))


def test_browser_visit_to_a_point_in_time_url_shows_a_git_clone_hint(api, repo):
    assert "git clone" in Browser(api.under_test.address).get(f"/{repo.at('1.1')}").text


@needs_openssh
def test_point_in_time_lfs_files_and_archives_are_served_over_http_and_ssh(tmp_path):
    with running_ssh(tmp_path) as ssh:
        writer, tree = with_key(ssh.keys["write"]), LfsTree(tmp_path / "work")
        tree.commit("old", {"a.bin": "old"})
        tree.git("push", ssh.server.url("app"), "main")
        (tree.path / "a.bin").write_text("new")
        tree.git("commit", "-a", "--amend", "-m", "new")
        when = datetime.now(UTC).isoformat()
        http, over_ssh = f"{ssh.server.url('app')}.git/at/{when}", ssh.url(f"app.git/at/{when}")
        refs_of(http)  # the moment is over
        tree.git("push", "--force", ssh.server.url("app"), "main")
        by_link = {**writer, "GIT_CONFIG_PARAMETERS": "'lfs.sshtransfer=never'"}
        ways = [(http, {}), (over_ssh, writer), (over_ssh, by_link)]
        for number, (url, environment) in enumerate(ways):
            clone = LfsTree(tmp_path / f"clone{number}", url=url, environment=environment)
            assert (clone.path / "a.bin").read_text() == "old"
            clone.commit("more", {"b.bin": "more"})
            # git-lfs hides the words of a failed git-lfs-authenticate when it locks.
            locking = [] if environment is by_link else ["lfs lock a.bin"]
            for change in ("push origin main", *locking):
                refused = clone.git(*change.split(), check=False)
                assert refused.returncode
                assert "read-only" in refused.stdout + refused.stderr
        archive = git("archive", f"--remote={over_ssh}", "main", environment=writer).stdout
        assert git("ls-remote", http, "main").stdout[:40] in archive
        for url, key, words in (
            (over_ssh, "read", "only writers may read"),
            (ssh.url("app.git/at/2001-01-01T00:00Z"), "write", "the oldest moment"),
        ):
            environment = with_key(ssh.keys[key])
            assert words in git("ls-remote", url, environment=environment, check=False).stderr
