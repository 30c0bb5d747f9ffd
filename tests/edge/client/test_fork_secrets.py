"""The users of a fork find no object that the fork's refs never reached."""

import base64
import hashlib
import itertools
import random
import time
import types
import uuid
import zlib
from datetime import UTC, datetime
from unittest import mock

import pytest
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import serving_api

import quorepo
from quorepo import errors
from quorepo.rpc.edge.reads import fork_walks, forks
from quorepo.storage.errors import Unavailable
from quorepo.storage.git.objects.pack_entries import encode_header
from quorepo.storage.packs.packfile import BLOB, COMMIT, REF_DELTA, TAG, TREE, TYPE_NAMES
from quorepo.types import FileAction, RefUpdate, Signature
from quorepo.v1 import commit_pb2

SOURCE = "vendor/template"
ANN = Signature("Ann", "ann@example.org")
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def client(api):
    with quorepo.Client(api.under_test.edge.config.listen.grpc, token=TOKEN) as client:
        yield client


@pytest.fixture(scope="module")
def source(api, client, tmp_path_factory):
    """`secret`, its parent and its tag were deleted. They share a pack with what stays."""
    work = WorkTree(tmp_path_factory.mktemp("source") / "work")
    old = work.commit("old", {"README": "old\n"})
    work.git("checkout", "--quiet", "-b", "gone")
    parent = work.commit("parent")
    secret = work.commit("secret", {"key": "SECRET\n"})
    work.git("tag", "--annotate", "--message=secret", "gone-tag")
    work.git("checkout", "--quiet", "main")
    middle = work.commit("middle", {"README": "middle\n"})
    work.git("tag", "--annotate", "--message=release", "v1")
    work.git("update-index", "--add", "--cacheinfo", f"160000,{secret},module")
    work.git("commit", "--quiet", "--message=a gitlink reaches nothing")
    url = api.under_test.url(SOURCE)
    work.git("push", "--quiet", url, "main", "gone", "v1", "gone-tag")
    client.repositories.fork(SOURCE, f"{SOURCE}-whole")
    work.git("push", "--quiet", url, ":gone", ":gone-tag")

    def oid(name):
        return work.git("rev-parse", name).stdout.strip()

    return types.SimpleNamespace(
        work=work, oid=oid, old=old, middle=middle, parent=parent, secret=secret,
        tag=oid("gone-tag"),
    )  # fmt: skip


@pytest.fixture(params=["edge", "worker", "only"])
def fork(request, api, client, source, monkeypatch):
    """A new fork, whose walks are short enough for the edge, or are not. Or a fork that left the
    secret's refs in its source."""
    path = f"customer/app{next(NUMBERS)}"
    if request.param == "only":
        return client.repositories.fork(f"{SOURCE}-whole", path, only=["main", "v1"]).path
    if request.param == "worker":
        monkeypatch.setattr(forks, "_STEPS_MAX", 0)
        monkeypatch.setattr(fork_walks, "_WALK_S", 0)
    return client.repositories.fork(SOURCE, path).path


def found(client, path, *names):
    return [one.oid for one in client.commits.check_objects(path, names)]


def refusal(call, oid):
    with pytest.raises(errors.NotFound) as caught:
        call(oid)
    return str(caught.value).replace(oid, "ID").partition("request id")[0]


def test_short_ids_find_only_what_the_refs_reach(client, source, fork):
    stored = source.work.git("cat-file", "--batch-all-objects", "--batch-check=%(objectname)")
    reached = source.work.git("rev-list", "--objects", "--no-object-names", "main", "v1")
    for digits in (7, 12):
        names = [oid[:digits] for oid in stored.stdout.split()]
        assert set(found(client, fork, *names)) - {""} == set(reached.stdout.split())
    assert found(client, SOURCE, source.secret[:7]) == [source.secret]


def test_an_unreached_object_makes_no_short_id_ambiguous(api, client, work, path):
    by_start, number = {}, 0
    while True:
        content = b"%d" % (number := number + 1)
        oid = hashlib.sha1(b"blob %d\0%b" % (len(content), content)).hexdigest()
        if oid[:4] in by_start:
            break
        by_start[oid[:4]] = content
    work.commit("stays", {"a": content})
    work.git("branch", "stays")
    work.commit("goes", {"a": by_start[oid[:4]]})
    work.git("push", "--quiet", api.under_test.url(path), "stays:main", "main:gone")
    client.repositories.fork(path, f"{path}-both")
    client.operations.delete_branch(path, "gone")
    client.repositories.fork(path, f"{path}-one")
    assert found(client, f"{path}-one", oid[:4]) == [oid]
    with pytest.raises(errors.InvalidArgument, match="ambiguous"):
        found(client, f"{path}-both", oid[:4])


def test_every_call_treats_an_unreachable_object_as_missing(client, source, fork):
    commits, refs, operations = client.commits, client.refs, client.operations
    files = [FileAction("write", "a", b"a")]
    for call in (
        lambda oid: commits.get(fork, oid),
        lambda oid: commits.get(fork, f"{oid}~1"),
        lambda oid: commits.signed_bytes(fork, oid),
        lambda oid: commits.stats(fork, oid),
        lambda oid: commits.is_ancestor(fork, "main", oid),
        lambda oid: commits.search(fork, "SECRET", oid),
        lambda oid: list(commits.list(fork, oid)),
        lambda oid: list(commits.tree(fork, f"{oid}^{{tree}}")),
        lambda oid: list(commits.blame(fork, "key", commit=oid)),
        lambda oid: client.blobs.get(fork, oid),
        lambda oid: client.blobs.file(fork, "key", oid),
        lambda oid: list(client.blobs.batch(fork, [b"key"], oid)),
        lambda oid: list(client.diffs.patches(fork, "main", oid)),
        lambda oid: list(client.repositories.archive(fork, oid)),
        lambda oid: list(client.repositories.bundle(fork, exclusions=[oid])),
        lambda oid: list(refs.containing(fork, oid)),
        lambda oid: refs.merge_bases(fork, ["main", oid]),
        lambda oid: refs.update(fork, [RefUpdate("refs/heads/new", oid, expected_oid=None)]),
        lambda oid: refs.set_head(fork, oid=oid),
        lambda oid: operations.create_branch(fork, "new", oid),
        lambda oid: operations.create_tag(fork, "new", oid),
        lambda oid: operations.commit_files(fork, "new", files, message="m", author=ANN, start=oid),
        lambda oid: operations.merge(fork, "main", oid, author=ANN),
        lambda oid: operations.merge_check(fork, "main", oid),
        lambda oid: operations.cherry_pick(fork, "main", oid, committer=ANN),
        lambda oid: operations.revert(fork, "main", oid, author=ANN),
        lambda oid: operations.rebase(fork, "main", oid, committer=ANN),
    ):
        assert refusal(call, source.secret) == refusal(call, source.tag) == refusal(call, "1" * 40)


def test_unreached_trees_and_files_answer_as_missing_ones(client, source, fork):
    tree, blob = source.oid("gone^{tree}"), source.oid("gone:key")
    for call in (
        lambda oid: client.blobs.get(fork, oid),
        lambda oid: list(client.commits.tree(fork, oid)),
        lambda oid: client.operations.create_tag(fork, "new", oid),
        lambda oid: client.refs.update(fork, [RefUpdate("refs/tags/new", oid, expected_oid=None)]),
    ):
        assert refusal(call, tree) == refusal(call, blob) == refusal(call, "1" * 40)
    assert client.blobs.get(fork, source.oid(f"{source.old}:README")).data == b"old\n"


def test_page_token_forged_to_name_an_unreachable_commit_gets_not_found(api, source, fork):
    request = commit_pb2.ListCommitsRequest(repository=fork, page_size=1)
    token = base64.urlsafe_b64decode(api.call(api.commits.ListCommits, request).next_page_token)
    forged = token.replace(source.oid("main").encode(), source.secret.encode())
    request.page_token = base64.urlsafe_b64encode(forged).decode()
    assert api.refused(api.commits.ListCommits, request).code == "NOT_FOUND"


def test_objects_that_a_forks_ref_once_reached_stay_readable(client, source, fork):
    first, release = source.oid("main"), source.oid("v1")
    assert found(client, fork, source.old, release) == [source.old, release]
    files = [FileAction("write", "a", b"a")]
    own = client.operations.commit_files(fork, "main", files, message="m", author=ANN).commit_oid
    client.refs.update(fork, [RefUpdate("refs/heads/main", source.old, expected_oid=own)])
    client.operations.delete_tag(fork, "v1")
    former = [first, source.middle, release, own]
    assert found(client, fork, *former) == former

    client.repositories.fork(fork, f"{fork}-again")
    assert found(client, f"{fork}-again", source.old, *former) == [source.old, "", "", "", ""]

    repository_id = client.repositories.get(fork).repository_id
    client.repositories.delete(fork)
    client.repositories.undelete(repository_id)
    assert found(client, fork, *former, source.secret) == [*former, ""]
    client.operations.create_branch(fork, "back", source.middle[:8])


def test_forks_initial_tips_are_found_with_a_cold_cache_after_the_refs_moved(client, source, fork):
    client.refs.update(fork, [RefUpdate("refs/heads/main", source.old, expected_oid=None)])
    assert found(client, fork, source.oid("main")) == [source.oid("main")]


def packet(text):
    return b"%04x%b" % (len(text) + 4, text.encode())


def push(client, path, oid, pack):
    line = packet(f"{'0' * 40} {oid} refs/tags/taken\0report-status")
    return b"".join(client.transfers.receive_pack(path, line + b"0000" + pack)).decode()


def pack_of(*entries):
    body = b"PACK" + (2).to_bytes(4) + len(entries).to_bytes(4) + b"".join(entries)
    return body + hashlib.sha1(body).digest()


def whole(kind, content):
    oid = hashlib.sha1(b"%b %d\0%b" % (TYPE_NAMES[kind], len(content), content)).hexdigest()
    return oid, pack_of(encode_header(kind, len(content)) + zlib.compress(content))


def test_push_cannot_reference_an_unreachable_object_without_sending_it(client, source, fork):
    tree, who = source.oid("main^{tree}"), "A <a@example.org> 1 +0000"
    size = int(source.work.git("cat-file", "-s", source.secret).stdout)
    delta = bytes([size & 127 | 128, size >> 7, 1, 0x90, 1])  # the base's first byte
    for made in (
        lambda oid: (oid, pack_of()),
        lambda oid: whole(
            COMMIT, f"tree {tree}\nparent {oid}\nauthor {who}\ncommitter {who}\n\nm\n".encode()
        ),
        lambda oid: whole(TAG, f"object {oid}\ntype commit\ntag t\ntagger {who}\n\nm\n".encode()),
        lambda oid: whole(TREE, b"100644 a\0" + bytes.fromhex(oid)),
        lambda oid: (
            source.old,
            pack_of(encode_header(REF_DELTA, 5) + bytes.fromhex(oid) + zlib.compress(delta)),
        ),
    ):
        hidden, missing = (
            push(client, fork, *made(oid)).replace(oid, "ID") for oid in (source.secret, "1" * 40)
        )
        assert hidden == missing
        assert "ng refs/tags/taken" in hidden
    assert "ok refs/tags/taken" in push(client, fork, source.old, pack_of())


def test_a_push_cannot_name_an_unreached_tree_or_file(client, source, fork):
    tree, blob = source.oid("gone^{tree}"), source.oid("gone:key")
    delta = bytes([7, 7, 0x90, 7])  # all of the base

    def entry(mode):
        return lambda oid: whole(TREE, mode + b" a\0" + bytes.fromhex(oid))

    def copy(oid):
        base = bytes.fromhex(oid)
        return source.old, pack_of(encode_header(REF_DELTA, 4) + base + zlib.compress(delta))

    for secret, made in (
        (tree, entry(b"40000")),
        (blob, entry(b"100644")),
        (blob, copy),
        (blob, lambda oid: (oid, pack_of())),
    ):
        hidden, missing = (
            push(client, fork, *made(oid)).replace(oid, "ID") for oid in (secret, "1" * 40)
        )
        assert hidden == missing
        assert "ng refs/tags/taken" in hidden
    old_file = source.oid(f"{source.old}:README")
    assert "ok refs/tags/taken" in push(client, fork, *entry(b"100644")(old_file))


@pytest.fixture
def short_jobs(api, client, source, path, monkeypatch):
    """Forks the source to `path`, and returns a function that counts the jobs of later walks."""
    client.repositories.fork(SOURCE, path)
    monkeypatch.setattr(fork_walks, "_WALK_S", 0)
    walks = api.under_test.edge.base.metrics.queries.labels("reached", "worker")._value
    before = walks.get()
    return lambda: walks.get() - before


def test_a_guessed_file_among_the_haves_starts_no_walk_whose_time_would_confirm_it(
    client, source, path, short_jobs
):
    lines = ["wait-for-done", *(f"have {source.oid(name)}" for name in ("gone:", "gone:key"))]
    request = packet("command=fetch") + b"0001" + b"".join(map(packet, lines)) + b"0000"

    assert b"NAK" in b"".join(client.transfers.upload_pack(path, request))
    assert short_jobs() == 0


@pytest.mark.parametrize("size", [0, 2_000_000], ids=["in memory", "in a file"])
def test_push_splits_a_long_reachability_walk_into_short_jobs(
    api, client, source, path, short_jobs, size
):
    padding = encode_header(BLOB, size) + zlib.compress(random.randbytes(size))

    def push_entry(name):
        oid, pack = whole(TREE, b"100644 a\0" + bytes.fromhex(source.oid(name)))
        return push(client, path, oid, pack_of(pack[12:-20], padding))

    assert "ng refs/tags/taken" in push_entry("gone:key")
    assert short_jobs() > 1

    client.repositories.fork(SOURCE, path := f"{path}-other")
    assert "ok refs/tags/taken" in push_entry(f"{source.old}:README")
    assert api.under_test.uploads() == []


def test_a_walk_that_outlasts_the_worker_timeout_is_refused_and_can_be_repeated(
    client, source, path, monkeypatch
):
    client.repositories.fork(SOURCE, path)
    secret, days_s = source.oid("gone:key"), itertools.count(step=86_400)
    with monkeypatch.context() as patch:
        patch.setattr(fork_walks, "time", types.SimpleNamespace(monotonic=lambda: next(days_s)))
        with pytest.raises(errors.ApiError, match=r"longer than limits\.worker_timeout_s"):
            client.blobs.get(path, secret)
    assert found(client, path, secret) == [""]


def test_a_long_walk_for_a_read_across_repositories_gets_only_the_forks_packs(
    api, client, source, path, monkeypatch
):
    client.repositories.fork(SOURCE, path)
    walks = api.under_test.edge.access.fork_walks
    monkeypatch.setattr(walks, "_run_to_end", run := mock.AsyncMock(wraps=walks._run_to_end))

    with pytest.raises(errors.NotFound):
        client.diffs.stats(path, source.oid("gone:"), "gone", source_repository=f"{SOURCE}-whole")
    assert {call.args[1].source for call in run.call_args_list} == {None}


def test_a_job_in_a_fork_that_is_unavailable_for_another_cause_is_not_repeated(
    api, client, source, path
):
    async def without_a_worker(_values):
        raise Unavailable("no worker is free")

    node = api.under_test
    view = node.do(node.edge.replica.reads.open(client.repositories.fork(SOURCE, path).path))
    with pytest.raises(Unavailable, match="no worker is free"):
        node.do(node.edge.access.fork_walks.with_ref_values(view, without_a_worker))


def test_fetch_ref_splits_a_long_reachability_walk_into_short_jobs(
    client, source, path, short_jobs
):
    client.operations.fetch_ref(path, "refs/heads/new", "gone", source_repository=f"{SOURCE}-whole")
    assert short_jobs() > 1
    assert client.blobs.file(path, "key", "new").data == b"SECRET\n"


def test_unreachable_commit_becomes_readable_in_a_fork_once_a_client_pushes_it(
    api, client, source, fork
):
    assert found(client, fork, source.secret, source.parent) == ["", ""]
    source.work.git("-c", "push.negotiate=true", "push", api.under_test.url(fork), "gone")
    assert found(client, fork, source.secret, source.parent) == [source.secret, source.parent]


def test_objects_that_a_writer_sent_earlier_can_get_a_ref(client, source, fork):
    """A restore brings the commits of hidden refs in this way."""
    tree, who = source.oid("main^{tree}"), "A <a@example.org> 1 +0000"
    oid, pack = whole(COMMIT, f"tree {tree}\nauthor {who}\ncommitter {who}\n\nm\n".encode())
    assert "ok refs/tags/taken" in push(client, fork, source.old, pack)
    client.refs.update(fork, [RefUpdate("refs/heads/later", oid, expected_oid=None)])
    assert found(client, fork, oid) == [oid]
    with pytest.raises(errors.NotFound):  # that push excuses no inherited object
        client.refs.update(fork, [RefUpdate("refs/heads/new", source.secret, expected_oid=None)])


def test_fetch_negotiation_acknowledges_no_commit_that_the_forks_refs_never_reached(
    api, source, fork
):
    def common(path):
        tip = "--negotiation-tip=gone"
        return source.work.git("fetch", "--negotiate-only", tip, api.under_test.url(path)).stdout

    assert source.secret in common(SOURCE)
    assert common(fork).split() == [source.old]


def test_fsck_reports_a_bad_unreferenced_commit_in_the_source_but_not_in_a_new_fork(
    client, source, fork
):
    who = "A <a@example.org> 1 +1"  # pushes accept a bad zone, and fsck reports it
    text = f"tree {source.oid('main^{tree}')}\nauthor {who}\ncommitter {who}\n\nm\n"
    oid, pack = whole(COMMIT, text.encode())
    assert "ok refs/tags/taken" in push(client, fork, oid, pack)
    client.operations.delete_tag(fork, "taken")
    client.repositories.fork(fork, f"{fork}-again")
    assert [one.oid for one in client.repositories.fsck(fork).problems] == [oid]
    assert not client.repositories.fsck(f"{fork}-again").problems


def test_commit_is_not_found_after_a_prune_and_is_found_again_after_a_new_push(
    api, client, source, fork
):
    url = api.under_test.url(fork)
    source.work.git("push", "--quiet", url, "gone")
    assert found(client, fork, source.parent) == [source.parent]
    client.operations.delete_branch(fork, "gone")
    api.under_test.core.ahead_ms += 10  # the grace counts from the time of the log's last entry
    client.operations.create_tag(fork, "later", "main")
    assert client.repositories.prune(fork, grace_s=0).objects_dropped
    assert found(client, fork, source.secret, source.parent, source.old) == ["", "", source.old]
    source.work.git("push", "--quiet", url, "gone")
    assert found(client, fork, source.parent) == [source.parent]


def test_commits_in_the_history_left_by_a_truncation_stay_readable_by_id(tmp_path, work):
    first, second, third = (work.commit(name) for name in ("first", "second", "third"))
    with (
        serving_api(tmp_path / "data") as api,
        quorepo.Client(api.under_test.edge.config.listen.grpc, token=TOKEN) as client,
    ):
        node = api.under_test
        node.core.ahead_ms = -30 * 86_400_000
        node.edge.base.clock.now_ms = lambda: time.time_ns() // 1_000_000 + node.core.ahead_ms
        work.git("push", node.url(SOURCE), f"{first}:refs/heads/main")
        client.repositories.fork(SOURCE, "fork", request_id=str(uuid.uuid4()))  # it holds no time
        assert found(client, "fork", first) == [first]
        work.git("push", node.url("fork"), f"{second}:refs/heads/cut")
        node.core.ahead_ms = 0
        client.operations.create_tag("fork", "today", "main")
        assert client.cluster.cut_history(datetime.now(UTC)).before is not None
        assert found(client, "fork", second) == [second]
        work.git("push", node.url("fork"), f"{third}:refs/heads/main")
        work.git("push", node.url("fork"), f"+{first}:refs/heads/main")
        assert found(client, "fork", first, second, third) == [first, second, third]
