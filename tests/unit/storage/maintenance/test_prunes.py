"""What a prune drops, and the check of one that pushes have overtaken."""

import os
import random
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from support.jobs import run_job
from support.lfs_pointers import oid as lfs_oid
from support.lfs_pointers import pointer
from support.repositories.merging import (
    ids,
    merge,
    prune_job,
    pushed_in_steps,
    switch,
    three_commits,
)
from support.repositories.packing import (
    PackStore,
    PackWriter,
    commit,
    git_bytes,
    object_id,
    tag,
    tree,
)

from quorepo.storage.errors import CorruptPack, DamagedPack
from quorepo.storage.maintenance import maintenance_jobs
from quorepo.storage.maintenance.maintenance_jobs import (
    CheckPruneAgain,
    CheckReplacement,
    Prune,
    Pruned,
    RetainedRoots,
)
from quorepo.storage.maintenance.replacement import NewPack
from quorepo.storage.maintenance.retention import pointers_to, retained_objects
from quorepo.storage.packs.pack_set import PackCache, PackSet
from quorepo.storage.packs.packfile import BLOB, COMMIT, TAG, TREE


def in_one_pack(store: PackStore) -> None:
    switch(store, merge(store), list(store.digests))


def pruned(store: PackStore, job: Prune) -> tuple[Pruned, PackSet]:
    """The answer of the job, and the objects that are left when it is followed."""
    answer = run_job(job, store.description())
    left = [digest for digest in store.digests if digest not in answer.removed]
    if answer.pack is not None:
        left.append(answer.pack.digest)
    return answer, PackCache().open(store.layout, store.repository_id, left, store.object_format)


def noted_reads(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, bytes]]:
    """Returns a list that gets the type and content of each object that is read from now on."""
    read, get_at = [], PackSet.get_at

    def noting(*arguments):
        read.append(get_at(*arguments))
        return read[-1]

    monkeypatch.setattr(PackSet, "get_at", noting)
    return read


def check_question(job: Prune, answer: Pruned) -> CheckReplacement:
    added = [] if answer.pack is None else [NewPack(answer.pack.digest, answer.pack.index_digest)]
    return CheckReplacement(answer.removed, added, complete=True, retain=job.retain)


def test_prune_drops_unreachable_objects_and_passes_verification(tmp_path: Path) -> None:
    store = PackStore(tmp_path / "data")
    first, second, third = three_commits(store)
    in_one_pack(store)
    missing = bytes(20)
    job = prune_job(store, [first], [second, missing])
    answer, left = pruned(store, job)
    assert (len(ids(left)), answer.dropped) == (6, 3)
    question = check_question(job, answer)
    assert run_job(question, store.description()) == 6
    cases: list[tuple[list[bytes], list[bytes], str]] = [
        ([first], [], "keeps object"),
        ([first, second, third], [], "lacks object"),
    ]
    for tips, recent, message in cases:
        retain = RetainedRoots(tips, recent)
        with pytest.raises(CorruptPack, match=message):
            run_job(replace(question, retain=retain), store.description())


def test_prune_rewrites_no_pack_without_dead_objects(tmp_path: Path) -> None:
    store = PackStore(tmp_path / "data")
    first, second, third = three_commits(store)
    answer, left = pruned(store, prune_job(store, [first, second], []))
    assert answer.removed == {store.digests[2]}
    assert (answer.pack, answer.dropped) == (None, 3)
    assert third not in left
    assert len(ids(left)) == 6


def test_prune_rewrites_nothing_while_little_is_dead(tmp_path: Path) -> None:
    store = PackStore(tmp_path / "data")
    first, _, _ = three_commits(store)
    in_one_pack(store)
    job = prune_job(store, [first], [])
    dead_bytes = pruned(store, job)[0].dead_bytes
    assert isinstance(dead_bytes, int)
    assert 0 < dead_bytes < store.packs.packs[0].pack_bytes
    before = store.quarantined()
    job = replace(prune_job(store, [first], []), dead_bytes_min=dead_bytes + 1)
    answer, _ = pruned(store, job)
    assert answer == Pruned(dead_bytes, removed=frozenset(), pack=None, dropped=0)
    assert store.quarantined() == before
    assert pruned(store, replace(job, dead_bytes_min=dead_bytes))[0].dropped == 6


def test_size_limited_prune_keeps_objects_that_remaining_dead_objects_need(tmp_path: Path) -> None:
    store = PackStore(tmp_path / "data")
    first, second, third = three_commits(store)
    writer = PackWriter()
    noise = random.Random(1).randbytes(5000)
    writer.whole(BLOB, noise)
    root = tree(("100644", b"noise", object_id(BLOB, noise)))
    writer.whole(TREE, root)
    head = commit(object_id(TREE, root), [second])
    writer.whole(COMMIT, head)
    store.add(writer.finish())
    job = replace(prune_job(store, [first], []), bytes_max=2000)
    answer, left = pruned(store, job)
    # The large pack stays, and with it the second commit; the third goes.
    assert answer.dropped == 3
    assert object_id(COMMIT, head) in left
    assert second in left
    assert third not in left
    question = check_question(job, answer)
    run_job(question, store.description())


def test_prune_keeps_what_a_young_pack_refers_to(tmp_path: Path) -> None:
    store = PackStore(tmp_path / "data")
    first, second, _third = three_commits(store)
    writer = PackWriter()
    head = commit(object_id(TREE, tree(("100644", b"file", object_id(BLOB, b"content 1")))))
    writer.whole(COMMIT, head + b"younger\n")
    store.add(writer.finish())
    job = prune_job(store, [first], [])
    job.old = frozenset(store.digests[:3])
    answer, left = pruned(store, job)
    # The tree and the blob of the second commit stay, the commit itself goes.
    assert answer.dropped == 4
    assert second not in left
    assert object_id(BLOB, b"content 1") in left
    question = check_question(job, answer)
    assert run_job(question, store.description()) == 2


def test_node_lacking_a_replaced_pack_verifies_a_prune_by_walking_the_new_pack(
    tmp_path: Path,
) -> None:
    """This node lacks the pack: a former value of a ref was only there, and needs the others."""
    store = PackStore(tmp_path / "data")
    first, second, third = three_commits(store)
    in_one_pack(store)
    here = list(store.digests)
    root = object_id(TREE, tree(("100644", b"file", object_id(BLOB, b"content 0"))))
    former = commit(root, [second])
    writer = PackWriter()
    writer.whole(COMMIT, former)
    writer.whole(COMMIT, commit(root, [third]))
    store.add(writer.finish())
    job = prune_job(store, [first], [object_id(COMMIT, former)])
    answer, _ = pruned(store, job)
    assert (len(answer.removed), answer.dropped) == (2, 4)
    question = replace(check_question(job, answer), old=frozenset(here), complete=False)
    assert run_job(question, replace(store.description(), packs=tuple(here))) == 7


def test_prune_of_everything_leaves_no_pack(tmp_path: Path) -> None:
    store = PackStore(tmp_path / "data")
    three_commits(store)
    answer, left = pruned(store, prune_job(store, [], []))
    assert (answer.pack, answer.dropped) == (None, 9)
    assert ids(left) == set()
    assert store.quarantined() == set(os.listdir(store.layout.quarantine)) == set()


# ---- the second look at a prune


def recheck(store: PackStore, answer: Pruned, before: list[bytes], roots: list[bytes]) -> None:
    """The short check: only the packs that were not there `before`, and the new roots."""
    added = [] if answer.pack is None else [answer.pack.digest]
    later = frozenset(store.digests).difference(before)
    run_job(CheckPruneAgain(answer.removed, added, later, roots), store.description())


def test_recheck_detects_every_kind_of_new_reference_to_a_pruned_object(tmp_path: Path) -> None:
    store = PackStore(tmp_path / "data")
    first, second, third = three_commits(store)
    dead_tree = object_id(TREE, tree(("100644", b"file", object_id(BLOB, b"content 1"))))
    in_one_pack(store)
    answer, _ = pruned(store, prune_job(store, [first, third], []))
    before = list(store.digests)
    recheck(store, answer, before, [first, third])
    with pytest.raises(CorruptPack, match=f"{second.hex()}, which is needed again"):
        recheck(store, answer, before, [third, second])
    live_tree = object_id(TREE, tree(("100644", b"file", object_id(BLOB, b"content 0"))))
    submodule = tree(("160000", b"module", second))
    cases = {
        "parent": (COMMIT, commit(live_tree, [first, second]), True),
        "tree": (COMMIT, commit(dead_tree, [first]), True),
        "file": (TREE, tree(("100644", b"f", object_id(BLOB, b"content 1"))), True),
        "folder": (TREE, tree(("40000", b"f", dead_tree)), True),
        "tag": (TAG, tag(second), True),
        "sent again": (BLOB, b"content 1", True),
        "live": (COMMIT, commit(live_tree, [third]), False),
        "submodule": (TREE, submodule, False),
    }
    for name, (type_num, content, needs_it) in cases.items():
        writer = PackWriter()
        writer.whole(type_num, content)
        store.add(writer.finish())
        try:
            recheck(store, answer, before, [])
            assert not needs_it, name
        except CorruptPack:
            assert needs_it, name
        store.digests.pop()


@settings(max_examples=15, deadline=None)
@given(seed=st.integers(0, 1000), data=st.data())
def test_incremental_recheck_agrees_with_a_full_walk(seed: int, data: st.DataObject) -> None:
    """Pushes come after a prune was computed, of new commits and of ones that were dead."""
    with tempfile.TemporaryDirectory() as folder:
        store, source = pushed_in_steps(Path(folder), seed, 10)
        commits = git_bytes("rev-list", "--all", cwd=source).split()
        heads = data.draw(st.lists(st.sampled_from(commits), min_size=1, max_size=3))
        # Only so many pushes have come when it is computed.
        came = data.draw(st.integers(1, len(store.digests)))
        all_digests, store.digests = store.digests, store.digests[:came]
        tips = [oid for head in heads if (oid := bytes.fromhex(head.decode())) in store.packs]
        answer, _ = pruned(store, prune_job(store, tips, []))
        if not answer.removed:
            return
        before = list(store.digests)
        # Thin packs may need packs that never came here: as many follow as stand on their own.
        store.digests = all_digests[: data.draw(st.integers(came, len(all_digests)))]
        roots = [
            bytes.fromhex(head.decode())
            for head in data.draw(st.lists(st.sampled_from(commits), max_size=2))
        ]
        roots = [oid for oid in roots if oid in store.packs]
        job = prune_job(store, tips + roots, [])
        question = check_question(job, answer)
        try:
            run_job(question, store.description())
            expected = True
        except CorruptPack:
            expected = False
        try:
            recheck(store, answer, before, roots)
            found = True
        except CorruptPack:
            found = False
        assert found == expected


def test_prune_lists_all_its_temp_files_for_cleanup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pool removes these files when it kills the job."""
    store = PackStore(tmp_path / "data")
    first, _, _ = three_commits(store)
    in_one_pack(store)
    job, seen, sync = prune_job(store, [first], []), set(), os.fsync

    def look(descriptor: int) -> None:
        seen.update(job.upload.parent.glob("*.tmp"))
        sync(descriptor)

    monkeypatch.setattr(os, "fsync", look)
    run_job(job, store.description())
    assert seen == set(job.abandoned_files())


def test_a_prune_refuses_a_repository_that_lacks_a_refs_commit(tmp_path: Path) -> None:
    store = PackStore(tmp_path)
    first, _, _ = three_commits(store)
    del store.digests[0]
    with pytest.raises(DamagedPack):
        retained_objects(store.packs, [first], [], store.packs)


def test_reachability_walk_finds_files_in_subfolders_and_reads_no_object_twice(
    tmp_path: Path, monkeypatch
) -> None:
    """Every commit has the two before it as parents, so the paths to the first one are many."""
    store, writer, commits = PackStore(tmp_path), PackWriter(), []
    folder = tree(("100644", b"file", object_id(BLOB, b"deep")))
    root = tree(("40000", b"folder", object_id(TREE, folder)))
    for kind, content in (BLOB, b"deep"), (TREE, folder), (TREE, root):
        writer.whole(kind, content)
    for _ in range(8):
        writer.whole(COMMIT, content := commit(object_id(TREE, root), commits[-2:]))
        commits.append(object_id(COMMIT, content))
    store.add(writer.finish())
    packs, read = store.packs, noted_reads(monkeypatch)

    assert retained_objects(packs, commits[-1:], [], PackSet([], packs.object_format)) == ids(packs)
    assert len(read) == len(set(read))


def test_gitlink_neither_requires_nor_retains_its_commit(tmp_path: Path) -> None:
    store, writer = PackStore(tmp_path), PackWriter()
    first, _, _ = three_commits(store)
    root = tree(("160000", b"elsewhere", b"1" * 20), ("160000", b"here", first))
    writer.whole(TREE, root)
    store.add(writer.finish())

    _, left = pruned(store, prune_job(store, [object_id(TREE, root)], []))
    assert ids(left) == {object_id(TREE, root)}


def test_search_for_lfs_pointers_reads_only_small_blobs(tmp_path, monkeypatch) -> None:
    store, writer = PackStore(tmp_path), PackWriter()
    small = pointer(b"wanted"), pointer(b"another"), b"no pointer\n" * 20
    for blob in (*small, b"large" * 1000):
        writer.whole(BLOB, blob)
    writer.whole(TREE, tree(("100644", b"long name" * 20, object_id(BLOB, small[0]))))
    store.add(writer.finish())
    packs, read = store.packs, noted_reads(monkeypatch)
    assert (list(pointers_to(set(), packs)), read) == ([], [])

    found = list(pointers_to({lfs_oid(b"wanted")}, packs))
    assert found == [(store.digests[0], object_id(BLOB, small[0]), lfs_oid(b"wanted"))]
    assert read == [(BLOB, blob) for blob in small]


def test_a_prune_refuses_a_repository_that_lacks_a_needed_file(tmp_path: Path) -> None:
    store = PackStore(tmp_path)
    root = tree(("100644", b"file", object_id(BLOB, b"content")))
    for kind, content in (BLOB, b"content"), (TREE, root):
        writer = PackWriter()
        writer.whole(kind, content)
        store.add(writer.finish())
    del store.digests[0]
    with pytest.raises(DamagedPack):
        retained_objects(store.packs, [object_id(TREE, root)], [], store.packs)


def test_prune_frees_its_in_memory_set_of_reachable_ids_before_merging_packs(
    tmp_path: Path, monkeypatch
) -> None:
    store, retained, merge_packs = PackStore(tmp_path), set(), maintenance_jobs.merge_packs
    heads = three_commits(store)
    in_one_pack(store)

    def walk(*arguments):
        retained.update(retained_objects(*arguments))
        return retained

    def merge_alone(*arguments):
        assert not retained
        return merge_packs(*arguments)

    monkeypatch.setattr(maintenance_jobs, "retained_objects", walk)
    monkeypatch.setattr(maintenance_jobs, "merge_packs", merge_alone)
    assert run_job(prune_job(store, heads[:2], []), store.description()).pack.object_count == 6


def test_prune_drops_nothing_if_a_dead_pack_too_big_to_rewrite_needs_the_other_dead_objects(
    tmp_path: Path,
) -> None:
    store = PackStore(tmp_path)
    first, second, third = three_commits(store)
    noise = random.Random(1).randbytes(5000)
    root = tree(("100644", b"noise", object_id(BLOB, noise)))
    writer = PackWriter()
    writer.whole(BLOB, noise)
    writer.whole(TREE, root)
    writer.whole(COMMIT, commit(object_id(TREE, root), [second, third]))
    store.add(writer.finish())

    answer, _ = pruned(store, replace(prune_job(store, [first], []), bytes_max=2000))
    assert answer.dead_bytes > len(noise)
    assert (answer.removed, answer.pack, answer.dropped) == (frozenset(), None, 0)
