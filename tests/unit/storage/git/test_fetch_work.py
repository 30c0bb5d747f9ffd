"""What a fetch costs, and what it sends, however the history has come into its packs."""

import random
import sys
from unittest import mock

import pytest
from bench.generated import generate
from support.repositories.contents import SHAPES
from support.repositories.merging import consolidate
from support.repositories.packing import PackStore, PackWriter, commit, git_bytes, object_id, tree
from support.repositories.thresholds import set_thresholds

from quorepo.storage.errors import NotFound
from quorepo.storage.git.builder import encoder, reachability
from quorepo.storage.git.builder.negotiation import negotiate
from quorepo.storage.git.builder.pack_builder import build_pack
from quorepo.storage.git.objects.deltas import make_delta
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.protocol.filters import parse_filter
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.git.tables.pack_changes_build import write_pack_changes
from quorepo.storage.packs.pack_set import PackCache, PackSet
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE


@pytest.fixture(autouse=True)
def _small_packs_have_tables(monkeypatch):
    set_thresholds(monkeypatch, table_objects_min=0)


def packed(source, *revisions, options=()):
    arguments = "--revs", "--stdout", "--thin", "--delta-base-offset", *options
    return git_bytes("pack-objects", *arguments, cwd=source, stdin=b"\n".join(revisions) + b"\n")


def derive(store):
    objects = store.packs
    for pack in objects.packs:
        write_pack_changes(objects, pack)


def fetch(store, want, have, folder, objects=None):
    """Returns the answer, and its number of objects."""
    request = FetchRequest(version=2, wants=(want,), done=True, ofs_delta=True, thin_pack=True)
    out = folder / "answer.pack"
    out.unlink(missing_ok=True)
    result = build_pack(CommitReader(objects or store.packs), request, Negotiation(have), [], out)
    return out.read_bytes(), result.objects


def assert_complete(source, answer, want, haves, folder):
    """A client that has exactly `haves` can use the answer, and gets no object twice."""
    git_bytes("init", "--quiet", "--bare", str(folder), cwd=source)
    had = packed(source, *(oid.hex().encode() for oid in haves))
    for pack in (had, answer):
        git_bytes("index-pack", "--strict", "--stdin", "--fix-thin", cwd=folder, stdin=pack)
    git_bytes("rev-list", "--objects", want.hex(), cwd=folder)


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    path = tmp_path_factory.mktemp("work") / "source.git"
    generate(path, 200, seed=3, large_bytes=200_000)
    git_bytes("repack", "-adbq", cwd=path)
    return path


@pytest.mark.parametrize("arrival", ["one push", "many pushes", "merged"])
def test_the_work_of_a_fetch_is_in_proportion_to_its_answer(source, tmp_path, arrival):
    line = git_bytes("rev-list", "--first-parent", "--reverse", "main", cwd=source).split()
    store, step = PackStore(tmp_path / "data"), len(line) if arrival == "one push" else 20
    for end in range(step, len(line) + 1, step):
        had = (b"^" + oid for oid in line[: end - step][-1:])
        store.add(packed(source, line[end - 1], *had, options=["--no-use-bitmap-index"]))
    if arrival == "merged":  # each pack then has the newest version of its files whole
        for digests in list(zip(store.digests[::2], store.digests[1::2], strict=True)):
            consolidate(store, digests)
    derive(store)
    want = bytes.fromhex(line[-1].decode())
    for commits in (60, 180):
        have = bytes.fromhex(line[-1 - commits].decode())
        fetch(store, want, (have,), tmp_path)  # opens the tables
        calls = iter(range(sys.maxsize))
        with mock.patch.object(encoder, "make_delta", wraps=make_delta) as compared:
            sys.setprofile(lambda _frame, event, _arg, calls=calls: "call" in event and next(calls))
            try:
                answer, objects = fetch(store, want, (have,), tmp_path)
            finally:
                sys.setprofile(None)
        theirs = len(packed(source, line[-1], b"^" + line[-1 - commits]))
        assert next(calls) < 10_000 + 25 * objects
        assert sum(len(call.args[1]) for call in compared.call_args_list) < 500_000 + 2 * theirs
        assert len(answer) < 1.2 * theirs
        assert_complete(source, answer, want, [have], tmp_path / f"client-{commits}")
        cold = store.description().open(PackCache())
        assert fetch(store, want, (have,), tmp_path, objects=cold)[0] == answer


@pytest.fixture(scope="module")
def grown(source, tmp_path_factory):
    """A first push, two packs with tables, and pushes without. Also returns the commits."""
    line = git_bytes("rev-list", "--first-parent", "--reverse", "main", cwd=source).split()
    store, had = PackStore(tmp_path_factory.mktemp("grown")), []
    for end in (130, 160, -4, -3, -2, -1):
        store.add(packed(source, line[end], *had, options=["--no-use-bitmap-index"]))
        had = [b"^" + line[end]]
        if end == -4:
            derive(store)
    return store, [bytes.fromhex(oid.decode()) for oid in line]


def answer_and_reads(store, tip, folder, wants, **fields):
    """Negotiates and builds an answer. Returns it, and how many objects were read by id."""
    request, reader = FetchRequest(2, wants, ofs_delta=True, **fields), CommitReader(store.packs)
    with mock.patch.object(PackSet, "get", autospec=True, side_effect=PackSet.get) as get:
        found = negotiate(reader, request, [tip])
        result = build_pack(reader, request, found, [], folder / "answer", tips=[tip])
    (folder / "answer").unlink()
    return result, get.call_count


@pytest.mark.parametrize("spec", [None, b"blob:none", b"blob:limit=1k", b"object:type=blob"])
def test_clone_reads_few_objects_if_the_packs_have_precomputed_history_tables(
    grown, tmp_path, spec
):
    store, line = grown
    kept = spec and parse_filter(spec)
    assert answer_and_reads(store, line[-1], tmp_path, (line[-1],), filter=kept)[1] < 80


@pytest.mark.parametrize("age", [5, 140, -3])
def test_reachability_check_of_an_old_blob_skips_newer_trees(source, grown, tmp_path, age):
    store, line = grown
    changed = git_bytes("diff-tree", "-r", line[age - 1].hex(), line[age].hex(), cwd=source)
    wants = (bytes.fromhex(changed.split()[3].decode()),)
    assert answer_and_reads(store, line[-1], tmp_path, wants)[1] < 15


@pytest.fixture
def wide(tmp_path):
    """A reader, a line of three commits that each replace all 1,200 files, and those files."""
    store, writer, line, files = PackStore(tmp_path / "data"), PackWriter(), [], []

    def add(kind, content):
        writer.whole(kind, content)
        return object_id(kind, content)

    def folder(mode, oids):
        return add(TREE, tree(*((mode, b"%02d" % n, oid) for n, oid in enumerate(oids))))

    for version in range(3):
        files.append([add(BLOB, b"%d %d" % (version, n)) for n in range(1200)])
        folders = [folder("100644", files[-1][n : n + 30]) for n in range(0, 1200, 30)]
        line.append(add(COMMIT, commit(folder("40000", folders), line[-1:])))
    store.add(writer.finish())
    derive(store)
    return CommitReader(store.packs), line, files


def test_a_sparse_checkout_does_not_read_the_whole_tree(wide):
    reader, line, files = wide
    with mock.patch.object(PackSet, "get", autospec=True, side_effect=PackSet.get) as get:
        reachability.check_wants(reader, files[2][:30], line[2:])
    assert get.call_count < 20


def test_reachability_check_reads_further_ref_tips_only_if_a_wanted_blob_is_not_yet_found(
    wide, monkeypatch
):
    reader, line, files = wide
    monkeypatch.setattr(reachability, "_FIRST_TIPS_MAX", 1)
    with mock.patch.object(reader, "get", wraps=reader.get) as get:
        reachability.check_wants(reader, files[0][:30], line[:2])
    assert mock.call(line[1]) not in get.call_args_list
    reachability.check_wants(reader, files[1][:30], [line[0], line[2]])


def test_reachability_check_of_an_old_checkouts_blobs_needs_few_lookups(wide):
    reader, line, files = wide
    with mock.patch.object(reachability, "_brought_by", wraps=reachability._brought_by) as lookup:
        reachability.check_wants(reader, files[0], line[2:])
    assert lookup.call_count < 400


def test_request_for_many_blobs_is_not_found_if_only_a_hidden_commit_reaches_one_of_them(wide):
    reader, line, files = wide
    visible = reachability.VisibleObjects(reader, line[1:2])
    assert all(oid in visible for oid in files[0][:100])
    assert not any(oid in visible for oid in files[2])
    with pytest.raises(NotFound):
        reachability.check_wants(reader, [*files[0], files[2][0]], line[1:2])


def test_unmerged_api_commits_arrive_as_small_deltas(tmp_path):
    store, heads = PackStore(tmp_path / "data"), []
    content = random.Random(1).randbytes(5000)
    for number in range(31):
        content += b"line %d\n" % number
        writer = PackWriter()
        writer.whole(BLOB, content)
        writer.whole(TREE, root := tree(("100644", b"a", object_id(BLOB, content))))
        writer.whole(COMMIT, made := commit(object_id(TREE, root), heads[-1:]))
        store.add(writer.finish())
        heads.append(object_id(COMMIT, made))
    answer, _ = fetch(store, heads[-1], (heads[0],), tmp_path)
    assert len(answer) < 10_000
    assert_complete(store.path, answer, heads[-1], heads[:1], tmp_path / "client")


@pytest.mark.parametrize("are_whole", [False, True])
def test_two_similar_blobs_fetched_by_id_are_sent_as_base_and_delta(tmp_path, are_whole):
    store, writer = PackStore(tmp_path / "data"), PackWriter()
    base = random.Random(1).randbytes(30_000)
    versions = [base + b"one", base + b"two"]
    writer.whole(BLOB, base)
    for content in versions:
        if are_whole:
            writer.whole(BLOB, content)
        else:
            writer.ref_delta(object_id(BLOB, base), make_delta(base, content))
    wants = tuple(object_id(BLOB, content) for content in versions)
    writer.whole(TREE, root := tree(("100644", b"a", wants[0]), ("100644", b"b", wants[1])))
    store.add(writer.finish())
    assert answer_and_reads(store, object_id(TREE, root), tmp_path, wants)[0].pack_bytes < 31_000


@pytest.mark.parametrize(
    ("storage", "change"),
    [
        ("pushes", "whole versions"),
        ("copied", "whole versions"),
        ("copied", "a move"),
        ("searched", "edits"),
        ("searched", "whole versions"),
        ("searched", "a new name"),
        ("all searched", "edits"),
    ],
)
def test_small_changes_of_many_large_files_arrive_as_small_deltas(tmp_path, storage, change):
    """Their work is above the budget, and a larger file has changed throughout."""
    chance, store, heads = random.Random(1), PackStore(tmp_path / "data"), []
    files = {b"%d.yaml" % number: SHAPES["lines"](chance, 90_000) for number in range(6)}

    def push(**new):
        writer = PackWriter()
        for name, content in new.items():
            old = files.get(name.encode())
            if old and heads and change != "whole versions":
                writer.ref_delta(object_id(BLOB, old), make_delta(old, content))
            else:
                writer.whole(BLOB, content)
            files[name.encode()] = content
        root = tree(*(("100644", name, object_id(BLOB, files[name])) for name in sorted(files)))
        made = commit(object_id(TREE, root), heads[-1:])
        writer.whole(TREE, root)
        writer.whole(COMMIT, made)
        store.add(writer.finish())
        heads.append(object_id(COMMIT, made))

    def edited(content):
        place = chance.randrange(len(content))
        return content[:place] + b"a new line\n" + content[place:]

    push(noise=chance.randbytes(60_000), **{name.decode(): files[name] for name in files})
    if change == "a move":
        files[b"moved.yaml"] = files.pop(b"0.yaml")
    push(noise=chance.randbytes(60_000))
    if change == "a new name":
        push(**{"renamed.yaml": edited(files.pop(b"0.yaml"))})
    for name in [name for name in files if name != b"noise"] * 2:
        push(**{name.decode(): edited(files[name])})
    if storage != "pushes":
        consolidate(store, store.digests[storage != "all searched" :], search=storage != "copied")
    derive(store)
    answer, _ = fetch(store, heads[-1], (heads[0],), tmp_path)
    assert len(answer) < 60_000 + 8_000
    assert_complete(store.path, answer, heads[-1], heads[:1], tmp_path / "client")
    size = fetch_shallow(store, store.path, heads[-1], heads[0], 1, tmp_path / "shallow")
    assert size < 60_000 + 8_000


def fetch_shallow(store, source, want, have, depth, folder):
    """Fetches into a checkout of `have` alone, and lets git check it. Returns the bytes sent."""
    request = FetchRequest(
        2,
        (want,),
        (have,),
        True,
        ofs_delta=True,
        thin_pack=True,
        client_shallow=(have,),
        depth=depth,
    )
    reader = CommitReader(store.packs)
    found = negotiate(reader, request, [want, have])
    git_bytes("init", "--quiet", "--bare", str(folder), cwd=source)
    build_pack(reader, request, found, [], folder / "answer")
    ends = {have, *found.shallow}.difference(found.unshallow)
    (folder / "shallow").write_text("".join(f"{oid.hex()}\n" for oid in ends))
    names = git_bytes("rev-list", "--objects", "--max-count=1", have.hex(), cwd=source)
    had = git_bytes("pack-objects", "--stdout", cwd=source, stdin=names)
    for pack in (had, (folder / "answer").read_bytes()):
        git_bytes("index-pack", "--stdin", "--fix-thin", cwd=folder, stdin=pack)
    git_bytes("rev-list", "--objects", want.hex(), cwd=folder)
    return (folder / "answer").stat().st_size
