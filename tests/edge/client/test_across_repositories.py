"""A revision of another repository is read and copied as git does it, and nothing else comes."""

import json
import logging
import random
import types
import uuid

import pytest
from support.access import add_user, grant, revoke, unique
from support.callbacks import SECRET, YES, serving_hook
from support.cli import runner
from support.edge import TOKEN
from support.git import WorkTree, clone, git
from support.grpc_api import serving_api
from support.lfs_http import Lfs
from support.lfs_pointers import pointer

import quorepo
from quorepo import errors
from quorepo.rpc.edge.writes.server_commits import Operations
from quorepo.types import RefUpdate, Signature
from quorepo.v1 import common_pb2, operation_pb2

SOURCE = "ada/app"
ADA = Signature("Ada", "ada@example.org")
HEAD = "refs/merge-requests/1/head"
NOISE = random.Random(0).randbytes(60_000)
LINES = [f"line {number}\n" for number in range(30)]


def lines(number, text):
    return "".join([*LINES[:number], f"{text}\n", *LINES[number + 1 :]])


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with serving_api(
        tmp_path_factory.mktemp("node") / "data",
        git={"hidden_refs": ["refs/secret"]},
        callbacks={"allow_http": True, "allow_private": True},
    ) as api:
        yield api


@pytest.fixture(scope="module")
def source(api, tmp_path_factory):
    """`topic` and the target's `main` have diverged. The hidden commit has a longer `noise`, so the
    source stores the topic's `noise` as a delta of it. A gitlink names the deleted commit."""
    work = WorkTree(tmp_path_factory.mktemp("source") / "work")
    base = work.commit("base", {"text": lines(0, "base"), "folder/same": "same\n"})
    work.git("switch", "--quiet", "--create", "gone")
    gone = work.commit("gone", {"key": "gone\n"})
    work.git("switch", "--quiet", "--create", "topic", "main")
    first = work.commit("first", {"draft": "draft\n", "folder/noise": NOISE})
    work.git("rm", "--quiet", "draft")
    work.commit("second", {"text": lines(10, "topic").replace("line 0", "base")})
    work.git("update-index", "--add", "--cacheinfo", f"160000,{gone},module")
    work.git("commit", "--quiet", "--message=third")
    work.git("tag", "--annotate", "--message=release", "v1")
    work.git("switch", "--quiet", "--create", "secret", "topic")
    hidden = work.commit("hidden", {"folder/noise": NOISE + b"SECRET"})
    work.git("switch", "--quiet", "main")
    url = api.under_test.url(SOURCE)
    work.git("push", "--quiet", url, "main", "topic", "v1", "gone", "secret:refs/heads/secret")
    work.git("push", "--quiet", url, ":gone")
    with connect(api) as client:
        client.operations.fetch_ref(SOURCE, "refs/secret/one", "secret", source_repository=SOURCE)
        client.operations.delete_branch(SOURCE, "secret")
    work.commit("main", {"text": lines(20, "main").replace("line 0", "base")})
    work.git("push", "--quiet", api.under_test.url("template"), "main")

    def ask(*arguments):
        return work.git(*arguments).stdout.strip()

    return types.SimpleNamespace(
        work=work, ask=ask, base=base, first=first, gone=gone, hidden=hidden
    )


@pytest.fixture
def target(client, source):
    return client.repositories.fork("template", unique("team/app")).path


def connect(api, token=TOKEN):
    return quorepo.Client(api.under_test.edge.config.listen.grpc, token=token)


def stored(api, path):
    """Every object in the repository's packs, reached or not."""
    view = api.under_test.do(api.under_test.edge.replica.reads.open(path))
    return {oid.hex() for pack in view.packs.packs for oid in pack.iter_oids()}


def reached(api, path, folder):
    """The objects of a clone, which git finds sound."""
    copy = clone(api.under_test.url(path), folder / "copy", "--mirror")
    git("fsck", "--strict", cwd=copy)
    listed = git("rev-list", "--objects", "--no-object-names", "--all", cwd=copy)
    return set(listed.stdout.split())


@pytest.mark.parametrize(
    ("ref", "revision", "expected"),
    [
        (HEAD, "topic", "topic"),
        (HEAD, "topic~2", "topic~2"),
        ("refs/tags/v1", "v1", "v1"),
        ("refs/heads/release", "v1", "v1^{}"),
    ],
)
def test_a_fetch_copies_exactly_what_the_revision_needs(
    api, client, source, target, tmp_path, ref, revision, expected
):
    before, oid = stored(api, target), source.ask("rev-parse", expected)
    assert client.operations.fetch_ref(target, ref, revision, source_repository=SOURCE).oid == oid
    needed = set(source.ask("rev-list", "--objects", "--no-object-names", oid).split())
    assert stored(api, target) == before | needed == reached(api, target, tmp_path)
    view = api.under_test.do(api.under_test.edge.replica.reads.open(target))
    assert view.packs.packs[-1].object_count == len(needed - before)
    client.operations.fetch_ref(target, "refs/again/one", oid, source_repository=SOURCE)
    assert client.repositories.get(target).pack_count == len(view.packs.packs)


def test_fetch_rewinds_a_branch_or_moves_a_tag_only_with_force_or_expected_oid(
    client, source, target
):
    def fetch(ref, revision, **options):
        return client.operations.fetch_ref(
            target, ref, revision, source_repository=SOURCE, **options
        ).oid

    for ref in ("new", "refs/tags/new", HEAD):
        assert fetch(ref, "topic~2") == fetch(ref, "topic~2") == source.first
    topic, before = fetch("new", "topic"), client.repositories.get(target)
    for ref, revision, words in (
        ("new", "topic~2", "no fast-forward"),
        ("main", "topic", "no fast-forward"),
        ("refs/tags/new", "topic", "another value"),
    ):
        with pytest.raises(errors.ApiError, match=words):
            fetch(ref, revision)
    assert client.repositories.get(target) == before
    assert fetch("new", "topic~2", expected_oid=topic) == source.first
    assert fetch("main", "topic", force=True) == fetch("refs/tags/new", "topic", force=True)
    assert fetch(HEAD, "main") == source.base


def test_sha256_repositories_merge_too(api, client, path, tmp_path):
    work, fork = WorkTree(tmp_path / "work", object_format="sha256"), f"{path}-fork"
    work.commit("base")
    for name, file in ((path, "ours"), (fork, "theirs")):
        work.git("switch", "--quiet", "--create", file, "main")
        work.commit(file, {file: file})
        work.git("push", "--quiet", api.under_test.url(name), "HEAD:refs/heads/main")
    client.operations.merge(path, "main", "main", source_repository=fork, author=ADA)
    merged = work.git("merge-tree", "--write-tree", "ours", "theirs").stdout.strip()
    assert merged in stored(api, path) == reached(api, path, tmp_path)


def test_cross_repository_diffs_and_logs_match_git_and_write_nothing(api, client, source, target):
    before, there = client.repositories.get(target), {"source_repository": SOURCE}
    for dots, from_merge_base in (("..", False), ("...", True)):
        asked = {"from_merge_base": from_merge_base, **there}
        names = source.ask("diff", "--name-only", f"main{dots}topic").split()
        changes = client.diffs.changes(target, "main", "topic", page_size=1, **asked)
        assert [change.new_path.decode() for change in changes] == names
        assert client.diffs.stats(target, "main", "topic", **asked).files == len(names)
        [patch] = client.diffs.patches(target, "main", "topic", paths=["text"], **asked)
        ours, gits = patch.patch.decode(), source.ask("diff", f"main{dots}topic", "--", "text")
        assert ours[ours.index("--- ") :].strip() == gits[gits.index("--- ") :]
    commits = client.commits.list(target, "v1", exclusions=["main"], page_size=1, **there)
    assert [commit.oid for commit in commits] == source.ask("rev-list", "main..topic").split()
    assert client.commits.count(target, "topic", exclusions=["main"], **there) == 3
    counts = client.commits.count_diverging(target, "main", "topic", **there)
    assert (counts.left, counts.right) == (1, 3)
    assert client.refs.merge_bases(target, ["main", "topic"], **there) == (source.base,)
    check = client.operations.merge_check(target, "main", "topic", **there)
    assert check.tree_oid == source.ask("merge-tree", "--write-tree", "main", "topic")
    assert client.repositories.get(target) == before
    with pytest.raises(errors.NotFound):  # no cache has passed the commit on
        client.commits.get(target, source.first)


@pytest.mark.parametrize("call", ["merge", "squash", "pick", "rebase"])
def test_a_write_stores_only_what_its_result_needs(api, client, source, target, tmp_path, call):
    do, there = client.operations, {"source_repository": SOURCE, "request_id": str(uuid.uuid4())}
    write = {
        "merge": lambda: do.merge(target, "main", "topic", author=ADA, **there),
        "squash": lambda: do.merge(target, "main", "topic", mode="squash", author=ADA, **there),
        "pick": lambda: do.cherry_pick(target, "main", "topic~1", committer=ADA, **there),
        "rebase": lambda: do.rebase(target, "main", "topic", committer=ADA, **there),
    }[call]
    if call == "pick":  # it deletes a file that the target never had
        merged = client.commits.get(target, "main").tree_oid
    else:
        merged = source.ask("merge-tree", "--write-tree", "main", "topic")
    client.operations.create_branch(target, "before", "main")
    before, result = client.repositories.get(target), write()
    assert write() == result
    after = client.repositories.get(target)
    assert after.revision.counter == before.revision.counter + 1
    assert after.pack_count == before.pack_count + 1
    assert (client.commits.get(target, "main").tree_oid == merged) == (call != "pick")
    assert b"topic\n" in client.blobs.file(target, "text", "main").data
    assert stored(api, target) == reached(api, target, tmp_path)
    assert (source.first in stored(api, target)) == (call in ("merge", "rebase"))


def test_rebase_from_another_repository_does_not_store_the_original_commits(
    api, client, source, target, tmp_path
):
    result = client.operations.rebase(
        target, "topic", "main", committer=ADA, branch_repository=SOURCE, to_ref="refs/heads/main"
    )
    assert result.commits_replayed == 3
    merged = source.ask("merge-tree", "--write-tree", "main", "topic")
    assert client.commits.get(target, "main").tree_oid == merged
    assert stored(api, target) == reached(api, target, tmp_path)
    assert source.first not in stored(api, target)


def test_only_objects_reachable_from_the_sources_visible_refs_can_be_used(
    api, client, source, target
):
    user = add_user(api, "write", target)
    grant(api, user.user, "read", SOURCE)
    there, before = {"source_repository": SOURCE}, client.repositories.get(target)
    blob = source.ask("rev-parse", f"{source.hidden}:folder/noise")
    with connect(api, user.token) as own:
        for name in (source.hidden, source.hidden[:9], "refs/secret/one", source.gone, blob):
            with pytest.raises(errors.NotFound, match="in the source 'ada/app'"):
                own.operations.fetch_ref(target, HEAD, name, **there)
            with pytest.raises(errors.NotFound, match="in the source 'ada/app'"):
                own.diffs.stats(target, "main", name, **there)
        with pytest.raises(errors.NotFound):  # the other revisions are the target's
            own.diffs.stats(target, source.hidden, "topic", **there)
        with pytest.raises(errors.NotFound):
            own.operations.rebase(
                target, "main", "topic", upstream=source.hidden, committer=ADA, **there
            )
        assert client.repositories.get(target) == before
        assert own.operations.fetch_ref(target, HEAD, source.first[:9], **there).oid == source.first
    assert client.commits.count(target, source.hidden, exclusions=["main"], **there) == 4


def test_unreachable_commit_in_a_fork_is_usable_only_via_a_source_that_reaches_it(
    api, client, source
):
    fork = client.repositories.fork(SOURCE, unique("bob/app")).path
    with pytest.raises(errors.NotFound):
        client.diffs.stats(fork, source.gone, "main", source_repository="template")
    with pytest.raises(errors.NotFound):
        client.operations.fetch_ref("template", HEAD, source.gone, source_repository=fork)
    other = client.repositories.create(unique("other")).path
    source.work.git("push", "--quiet", api.under_test.url(other), "gone")
    client.operations.fetch_ref(fork, HEAD, "gone", source_repository=other)
    assert client.commits.get(fork, source.gone).oid == source.gone


def test_a_source_that_may_not_be_read_looks_missing(api, client, source, target):
    user, refusals = add_user(api, "write", target), []
    with connect(api, user.token) as own:
        for path in (SOURCE, "ada/none"):
            with pytest.raises(errors.NotFound) as refused:
                own.operations.fetch_ref(target, HEAD, "topic", source_repository=path)
            refusals.append((str(refused.value).replace(path, ""), refused.value.reason))
            with pytest.raises(errors.NotFound):
                own.operations.merge_check(target, "main", "topic", source_repository=path)
    assert refusals[0] == refusals[1]


def test_fetch_fails_if_read_access_to_the_source_is_revoked_during_the_callback(
    api, client, source, target, monkeypatch
):
    monkeypatch.setattr(type(api.under_test.edge.access.guard), "_review", lambda *_: None)
    user = add_user(api, "write", target)
    grant(api, user.user, "read", SOURCE)
    with serving_hook() as hook, connect(api, user.token) as own:
        hook.answer = lambda _: revoke(api, user.user, SOURCE) or YES
        client.callbacks.set(target, hook.url, secret=SECRET)
        with pytest.raises(errors.NotFound, match=SOURCE):
            own.operations.fetch_ref(target, HEAD, "topic", source_repository=SOURCE)
    assert len(hook.asked) == 1
    assert source.first not in stored(api, target)


def test_deleting_the_source_during_a_fetch_harms_neither_the_copy_nor_a_retry(
    api, client, source, target, tmp_path, monkeypatch
):
    fork, commit = client.repositories.fork(SOURCE, unique("bob/app")).path, Operations._commit

    async def delete_first(*arguments):
        await api.under_test.edge.replica.states.in_thread(lambda: client.repositories.delete(fork))
        return await commit(*arguments)

    monkeypatch.setattr(Operations, "_commit", delete_first)
    asked = {"source_repository": fork, "request_id": str(uuid.uuid4())}
    result = client.operations.fetch_ref(target, HEAD, "topic", **asked)
    assert client.operations.fetch_ref(target, HEAD, "topic", **asked) == result
    assert source.first in reached(api, target, tmp_path)


@pytest.mark.parametrize("step", ["make", "_commit"])
def test_prune_of_the_source_does_not_harm_a_running_fetch_from_it(
    api, client, source, target, tmp_path, monkeypatch, step
):
    fork = client.repositories.fork(SOURCE, unique("bob/app")).path
    original = getattr(Operations, step)

    def prune():
        names = [ref.name for ref in client.refs.list(fork) if ref.name != b"refs/heads/main"]
        client.refs.delete(fork, names)
        api.under_test.core.ahead_ms += 10  # the grace counts from the time of the last entry
        client.operations.create_tag(fork, "later", "main")
        client.repositories.prune(fork, grace_s=0)

    async def prune_first(*arguments):
        monkeypatch.undo()
        await api.under_test.edge.replica.states.in_thread(prune)
        return await original(*arguments)

    monkeypatch.setattr(Operations, step, prune_first)
    client.operations.fetch_ref(target, HEAD, "topic", source_repository=fork)
    assert source.first not in stored(api, fork)
    assert source.first in reached(api, target, tmp_path)


def test_fetch_copies_objects_once_although_another_target_ref_changes_meanwhile(
    api, client, source, target, tmp_path, monkeypatch
):
    make, copies = Operations.make, []

    async def beside_a_write(*arguments):
        copies.append(await make(*arguments))
        other = [RefUpdate(f"refs/heads/other{len(copies)}", source.base, "")]
        await api.under_test.edge.replica.states.in_thread(
            lambda: client.refs.update(target, other)
        )
        return copies[-1]

    monkeypatch.setattr(Operations, "make", beside_a_write)
    client.operations.fetch_ref(target, HEAD, "topic", source_repository=SOURCE)
    assert len(copies) == 1
    assert source.first in reached(api, target, tmp_path)


def test_fetch_is_refused_when_it_would_use_the_disk_reserve(
    api, client, source, target, monkeypatch
):
    disk = api.under_test.edge.replica.disk
    monkeypatch.setattr(disk, "check_new", lambda *_: None)  # there was room at the start
    monkeypatch.setattr(type(disk), "reserve_bytes", 2**60)
    with pytest.raises(errors.ApiError, match="kept in reserve"):
        client.operations.fetch_ref(target, HEAD, "topic", source_repository=SOURCE)
    assert api.under_test.uploads() == []


def test_refusals_name_their_cause_and_change_nothing(api, client, source, target):
    do, there = client.operations, {"source_repository": SOURCE}
    other = client.repositories.create(unique("other"), object_format="sha256").path
    client.rules.set(target, "refs/heads/main", no_force=True)
    client.rules.set(target, "refs/merge-requests/**", max_file_bytes=1000)
    foreign = common_pb2.ForeignRevision(repository=SOURCE, revision=b"topic")
    both = operation_pb2.MergeRequest(
        repository=target, branch=b"main", source=b"main", foreign=foreign
    )
    before = client.repositories.get(target)
    for words, call in {
        "sha1 objects": lambda: do.fetch_ref(other, HEAD, "topic", **there),
        "prohibited by": lambda: do.fetch_ref(target, "main", "topic", force=True, **there),
        "folder/noise": lambda: do.fetch_ref(target, HEAD, "topic", **there),
        "expected": lambda: do.fetch_ref(target, "x", "topic", expected_oid=source.base, **there),
        "not a commit": lambda: do.fetch_ref(target, HEAD, "topic^{tree}", **there),
        "cannot be a repository at a past moment": lambda: do.fetch_ref(
            target, HEAD, "topic", source_repository=f"{SOURCE}.git/at/1.1"
        ),
        "needs a repository": lambda: do.fetch_ref(target, "x", "topic", source_repository=""),
        "takes the place of source": lambda: client.call(both),
    }.items():
        with pytest.raises(errors.ApiError, match=words):
            call()
    assert client.repositories.get(target) == before


@pytest.mark.parametrize("limit", [{"push_bytes_max": 50_000}, {"push_objects_max": 5}])
def test_push_limits_apply_to_a_fetch_from_another_repository(work, tmp_path, limit):
    with serving_api(tmp_path / "data", limits=limit) as api, connect(api) as client:
        for number in range(3):
            work.commit("part", {"part": NOISE[number * 20_000 :][:20_000]})
            work.git("push", "--quiet", api.under_test.url(SOURCE), "main")
        client.repositories.create("app")
        with pytest.raises(errors.LimitExceeded) as refused:
            client.operations.fetch_ref("app", "main", "main", source_repository=SOURCE)
        assert refused.value.limit == f"limits.{next(iter(limit))}"
        assert api.under_test.uploads() == []
        client.operations.fetch_ref("app", "main", "main~2", source_repository=SOURCE)


@pytest.mark.parametrize("mode", ["", "squash"])
def test_the_lfs_files_of_the_result_come_along(api, client, work, path, mode):
    url, there = api.under_test.url, Lfs(api.under_test.address, f"{path}-fork")
    draft, final, unused = b"draft", NOISE * 10, b"unused"
    work.commit("base")
    work.git("push", "--quiet", url(path), "main")
    for content in (draft, final, unused):
        there.upload(content)
    for content in (draft, final):
        work.commit("art", {"art.bin": pointer(content)})
    work.git("push", "--quiet", url(f"{path}-fork"), "main")
    client.operations.merge(
        path, "main", "main", source_repository=f"{path}-fork", mode=mode, author=ADA
    )
    assert client.blobs.file(path, "art.bin", "main", lfs=True).data == final
    has = [code == "link" for code in Lfs(there.address, path).codes("download", draft, unused)]
    assert has == [mode != "squash", False]


def test_a_refusal_by_a_rule_or_a_token_copies_no_lfs_file(api, client, work, path):
    url, fork = api.under_test.url, f"{path}-fork"
    work.commit("base")
    work.git("push", "--quiet", url(path), "main")
    Lfs(api.under_test.address, fork).upload(b"art")
    work.commit("art", {"art.bin": pointer(b"art"), "noise": NOISE})
    work.git("push", "--quiet", url(fork), "main")
    client.rules.set(path, "small", max_file_bytes=1000)
    token = client.access.mint_token(f"{path.partition('/')[0]}/", write=True, refs="s*").token
    with connect(api, token) as agent:
        for branch, words in (("main", "the token's limit"), ("small", "noise")):
            with pytest.raises(errors.PermissionDenied, match=words):
                agent.operations.fetch_ref(path, branch, "main", source_repository=fork)
        assert Lfs(api.under_test.address, path).codes("download", b"art") == [404]
        agent.operations.fetch_ref(path, "some", "main", source_repository=fork)
    assert client.blobs.file(path, "art.bin", "some", lfs=True).data == b"art"


def test_failed_merge_command_suggests_the_missing_option_or_merging_in_a_clone(
    api, endpoint, source, target, path, work, tmp_path
):
    def merge(*more):
        run = runner(tmp_path, endpoint)
        return run("merge", target, "main", "--from", *more, QUOREPO_AUTHOR="Ada <a@b.c>").stderr

    work.commit("unrelated", {"text": "other\n"})
    work.git("push", "--quiet", api.under_test.url(path), "main")
    assert "--from SOURCE_PATH:REVISION" in merge(path)
    assert "--allow-unrelated-histories" in merge(f"{path}:main")
    told = merge(f"{path}:main", "--allow-unrelated-histories")
    assert "conflict: text\n" in told
    assert "next: merge in a clone" in told
    assert "resolutions" not in told


def test_cross_repository_commands_are_logged_and_audited_on_both_sides(
    api, client, endpoint, source, target, tmp_path, caplog
):
    caplog.set_level(logging.INFO)
    run, topic = runner(tmp_path, endpoint), source.ask("rev-parse", "topic")
    colon = client.repositories.fork(SOURCE, unique("bob/a:b")).path
    fetched = run("ref", "fetch", target, HEAD, "--from", f"{colon}:topic")
    assert fetched.stdout == f"{HEAD} is {topic}\n"
    assert run("ref", "fetch", target, HEAD, "--from", f"{colon}:main", "--create").exit_code == 1
    assert run("ref", "fetch", target, HEAD, "--from", "topic").exit_code == 2
    assert run("merge", target, "main", "--from", "main").exit_code == 0  # it makes no commit
    nameless = run("merge", target, "main", "--from", HEAD)
    assert (nameless.exit_code, "needs --author" in nameless.stderr) == (2, True)
    back = ("ref", "fetch", target, "new", "--from")
    tries = (f"{SOURCE}:topic",), (f"{SOURCE}:main",), (f"{SOURCE}:main", "--force")
    assert [run(*back, *more).exit_code for more in tries] == [0, 1, 0]
    assert "fast forward" in run("merge", target, "new", "--from", HEAD).stdout
    merge = ("merge", target, "main", "--author", "Ada <ada@example.org>", "-o", "json", "--from")
    assert json.loads(run(*merge, f"{colon}:topic").stdout)["outcome"] == "commit"
    assert json.loads(run(*merge, HEAD).stdout)["outcome"] == "up_to_date"
    api.under_test.settle()
    lines = [getattr(record, "fields", {}) for record in caplog.records]
    told = [line for line in lines if line.get("source") == colon]
    assert [line["outcome"] for line in told] == ["applied", "refused", "applied"]
    assert [ref["name"] for ref in told[1]["refs"]] == [HEAD]
    for path, detail in ((colon, f"to {target}"), (target, f"from {colon}")):
        records = [record for page in client.audit.pages(path) for record in page.records]
        assert len({record.action for record in records if record.detail == detail}) == 2
