"""Merging packs, pruning them, and the check that no replica skips."""

import io
import itertools
import os
import random
import re
import signal
import zlib
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.commands import script
from support.repositories.merging import (
    ids,
    merge,
    nothing,
    pushed_in_steps,
    switch,
    three_commits,
)
from support.repositories.packing import (
    PackStore,
    PackWriter,
    copy,
    delta,
    git_bytes,
    insert,
    object_id,
)

import quorepo.storage
from quorepo.storage.disk.inventory import packs_anywhere
from quorepo.storage.disk.layout import (
    ROOTS_KIND,
    derived_path,
    ensure_repository,
    new_repository_id,
    promote_pack,
    retire_packs,
    retire_repository,
)
from quorepo.storage.errors import CorruptPack, NotFound, QuorepoError
from quorepo.storage.git.tables.roots import pack_roots
from quorepo.storage.limits import StorageLimits
from quorepo.storage.maintenance import consolidate
from quorepo.storage.maintenance.maintenance_jobs import (
    Consolidate,
)
from quorepo.storage.maintenance.merger import CHAIN_DEPTH_MAX
from quorepo.storage.maintenance.replacement import NewPack, check_replacement
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs import fast_zlib
from quorepo.storage.packs.pack_roots import decode_roots
from quorepo.storage.packs.pack_set import PackCache, PackSet
from quorepo.storage.packs.packfile import BLOB, OFS_DELTA, TREE
from quorepo.storage.verify.ingest import IngestResult
from quorepo.storage.workers.job_frames import encode


def check(
    store: PackStore, result: IngestResult, removed: list[bytes], *, complete: bool = True
) -> int:
    return check_replacement(
        store.layout,
        store.repository_id,
        store.object_format,
        removed,
        [NewPack(result.digest, result.index_digest)],
        StorageLimits(),
        nothing,
        complete=complete,
    )


def tips_of(source: Path) -> list[bytes]:
    lines = git_bytes("for-each-ref", "--format=%(objectname)", "refs/heads", cwd=source).split()
    return [bytes.fromhex(line.decode()) for line in lines]


@pytest.mark.parametrize("seed", range(8))
def test_cached_root_objects_of_a_merged_pack_match_recomputed_ones(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consolidate, "ROOTS_OBJECTS_MIN", 1)
    store, _ = pushed_in_steps(tmp_path, seed, 12)
    removed = list(store.digests)
    if seed % 2:  # not all of them: what is left may be needed, or need them
        del store.digests[seed % len(removed)]
        removed = list(store.digests)
    result = merge(store)
    known = store.layout.quarantine_derived(result.digest, ROOTS_KIND)
    told = decode_roots(known.read_bytes(), result.digest, 20)
    switch(store, result, removed)
    [merged] = store.packs.packs
    derived_path(merged.path, result.digest, ROOTS_KIND).unlink()
    assert told == pack_roots(store.packs, merged)


@pytest.mark.parametrize("object_format", list(ObjectFormat))
@pytest.mark.parametrize("seed", range(4))
def test_merged_pack_holds_the_same_objects_and_git_accepts_it(
    tmp_path: Path, seed: int, object_format: ObjectFormat
) -> None:
    store, source = pushed_in_steps(tmp_path, seed, 12, object_format)
    before = store.packs
    expected = {oid: before.get(oid) for oid in ids(before)}
    removed = list(store.digests)
    result = merge(store)
    assert result.object_count == len(expected)
    assert check(store, result, removed) == len(expected)
    switch(store, result, removed)
    after = store.packs
    assert [pack.digest for pack in after.packs] == [result.digest]
    assert {oid: after.get(oid) for oid in ids(after)} == expected
    store.fsck(*tips_of(source))
    # What was open before goes on reading; what was chosen before and not opened finds its files.
    assert all(before.get(oid) == found for oid, found in expected.items())
    late = PackCache().open(store.layout, store.repository_id, removed, object_format)
    assert all(late.get(oid) == found for oid, found in expected.items())


@settings(max_examples=15, deadline=None)
@given(seed=st.integers(0, 1000), steps=st.integers(1, 25), data=st.data())
def test_any_subset_of_packs_merges_without_losing_objects(
    seed: int, steps: int, data: st.DataObject
) -> None:
    import tempfile

    with tempfile.TemporaryDirectory() as folder:
        store, source = pushed_in_steps(Path(folder), seed, steps)
        expected = ids(store.packs)
        for _ in range(3):
            chosen = data.draw(st.lists(st.sampled_from(store.digests), min_size=1, unique=True))
            result = merge(store, chosen)
            check(store, result, chosen)
            if result.digest in chosen:
                continue
            switch(store, result, chosen)
            assert ids(store.packs) == expected
        store.fsck(*tips_of(source))


def zlib_stream(pack, offset):
    return pack.slice(pack.header(offset).body, pack.end_of(offset))


def test_compressed_bytes_are_copied_and_duplicates_dropped(tmp_path: Path) -> None:
    store, _ = pushed_in_steps(tmp_path, 3, 12)
    before = store.packs
    compressed = {
        zlib_stream(pack, offset) for pack in before.packs for offset in pack.iter_offsets()
    }
    assert sum(pack.object_count for pack in before.packs) > len(ids(before))  # completed thin ones
    result = merge(store)
    switch(store, result, list(store.digests))
    (merged,) = store.packs.packs
    for offset in merged.iter_offsets():
        assert zlib_stream(merged, offset) in compressed
        assert merged.header(offset).base_oid is None
    assert result.pack_bytes < sum(pack.pack_bytes for pack in before.packs)


def test_mutual_deltas_in_two_packs_create_no_cycle(tmp_path: Path) -> None:
    one, two = b"a" * 200 + b"one", b"a" * 200 + b"two"
    store = PackStore(tmp_path / "data")
    for first, second in ((one, two), (two, one)):
        writer = PackWriter()
        base = writer.whole(BLOB, first)
        writer.ofs_delta(base, delta(203, 203, copy(0, 200), insert(second[200:])))
        store.add(writer.finish())
    removed = list(store.digests)
    result = merge(store)
    assert result.object_count == 2
    check(store, result, removed)
    switch(store, result, removed)
    assert store.packs.get(object_id(BLOB, one)) == (BLOB, one)
    assert store.packs.get(object_id(BLOB, two)) == (BLOB, two)
    store.fsck()


def test_delta_chain_depth_stays_bounded_across_merges(tmp_path: Path) -> None:
    """Every push sends the file as a thin delta of what the push before sent."""
    store = PackStore(tmp_path / "data")
    text = random.Random(1).randbytes(400)
    writer = PackWriter()
    writer.whole(BLOB, text)
    store.add(writer.finish())
    for number in range(2 * CHAIN_DEPTH_MAX + 20):
        changed = text + b"%d" % number
        writer = PackWriter()
        writer.ref_delta(
            object_id(BLOB, text),
            delta(len(text), len(changed), copy(0, len(text)), insert(changed[len(text) :])),
        )
        store.add(writer.finish())
        text = changed
        if number % 7 == 0:
            removed = list(store.digests)
            result = merge(store)
            check(store, result, removed)
            switch(store, result, removed)
    removed = list(store.digests)
    switch(store, merge(store), removed)
    (pack,) = store.packs.packs
    depths: dict[int, int] = {}
    for offset in pack.iter_offsets():
        header = pack.header(offset)
        is_delta = header.type_num == OFS_DELTA
        depths[offset] = depths[header.base_offset or 0] + 1 if is_delta else 0
    assert 10 < max(depths.values()) <= CHAIN_DEPTH_MAX
    assert store.packs.get(object_id(BLOB, text))[1] == text


def test_failed_merge_leaves_no_temp_files(tmp_path: Path) -> None:
    store, _ = pushed_in_steps(tmp_path, 2, 5)
    path, _ = store.layout.pack_paths(store.repository_id, store.digests[1])
    damaged = bytearray(path.read_bytes())
    damaged[12:14] = b"\x7f\xff"
    path.chmod(0o600)
    path.write_bytes(damaged)
    store.cache = PackCache()
    before = store.quarantined()
    with pytest.raises(QuorepoError):
        check(store, merge(store), list(store.digests))
    left = store.quarantined() - before
    assert not any(name.endswith(".tmp") for name in left)


def test_job_lists_the_temp_files_to_remove_if_it_is_killed(tmp_path: Path) -> None:
    upload = tmp_path / "upload-1.tmp"
    names = Consolidate(frozenset(), upload).abandoned_files()
    assert names == [upload, tmp_path / "upload-1.idx.tmp"]


# ---- the check


def damaged_pack(store: PackStore, result: IngestResult) -> tuple[Path, Path]:
    return store.layout.quarantine_paths(result.digest)


def test_replacement_pack_that_lacks_an_object_is_refused(tmp_path: Path) -> None:
    store, _ = pushed_in_steps(tmp_path, 1, 6)
    result = merge(store, store.digests[:-1])
    with pytest.raises(CorruptPack, match="lacks object"):
        check(store, result, list(store.digests))


def test_replacement_pack_with_extra_objects_is_refused(tmp_path: Path) -> None:
    store, _ = pushed_in_steps(tmp_path, 1, 6)
    result = merge(store)
    with pytest.raises(CorruptPack, match="that it does not replace"):
        check(store, result, store.digests[:-1])
    check(store, result, store.digests[:-1], complete=False)


def test_missing_replacement_pack_raises_not_found(tmp_path: Path) -> None:
    store, _ = pushed_in_steps(tmp_path, 1, 3)
    gone = IngestResult(bytes(32), bytes(32), 1, 1, 1, 1, 1)
    with pytest.raises(NotFound):
        check(store, gone, list(store.digests))


def test_check_of_a_merged_pack_finds_its_file_in_another_repositorys_folder(
    tmp_path: Path,
) -> None:
    """A fork's packs merge into the same bytes as those of its source."""
    store, _ = pushed_in_steps(tmp_path, 1, 3)
    result = merge(store)
    other = new_repository_id()
    ensure_repository(store.layout, other, store.object_format)
    promote_pack(store.layout, other, result.digest)
    assert check(store, result, list(store.digests)) == result.object_count


@pytest.mark.parametrize("move", ["promotion", "deletion", "undeletion", "merge"])
def test_check_of_a_merged_pack_succeeds_while_another_repository_moves_its_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, move: str
) -> None:
    """Another repository has the same pack. `repo optimize` was refused after `repo undelete`."""
    store, _ = pushed_in_steps(tmp_path, 1, 3)
    layout, other, left = store.layout, new_repository_id(), [0]
    moves = {
        "promotion": lambda: promote_pack(layout, other, result.digest),
        "deletion": lambda: retire_repository(layout, other),
        "undeletion": lambda: ensure_repository(layout, other, store.object_format),
        "merge": lambda: retire_packs(layout, [(other, result.digest)]),
    }
    before = list(itertools.takewhile(move.__ne__, moves))

    def overtaken(look: Callable[..., object]) -> Callable[..., object]:
        def looking(*arguments: object, **options: object) -> object:
            left[0] -= 1
            if not left[0]:
                moves[move]()
            return look(*arguments, **options)

        return looking

    for number in itertools.count(1):
        for path in layout.retired_pack_folder.iterdir():
            path.unlink()
        ensure_repository(layout, other, store.object_format)
        result = merge(store)
        for name in before:
            moves[name]()
        with monkeypatch.context() as patch:
            for module, name in ((os, "stat"), (os, "listdir"), (io, "open")):
                patch.setattr(module, name, overtaken(getattr(module, name)))
            left[0] = number
            assert check(store, result, list(store.digests)) == result.object_count
        if left[0] > 0:
            break
        ensure_repository(layout, other, store.object_format)
        retire_packs(layout, [(other, result.digest)])
    assert number > 2


@pytest.mark.parametrize("part", [0, 1])
def test_flipped_bits_are_found(tmp_path: Path, part: int) -> None:
    store, _ = pushed_in_steps(tmp_path, 1, 6)
    result = merge(store)
    path = store.layout.quarantine_paths(result.digest)[part]
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)
    with pytest.raises(CorruptPack, match="SHA-256"):
        check(store, result, list(store.digests))


def test_index_with_other_objects_than_its_pack_is_refused(tmp_path: Path) -> None:
    """Digests are right, and the pack is; only its index names what the old packs had."""
    from quorepo.storage.packs.packindex import write_index

    store = PackStore(tmp_path / "data")
    writer = PackWriter()
    writer.whole(BLOB, b"wanted")
    store.add(writer.finish())
    other = PackWriter()
    offset = other.whole(BLOB, b"other!")
    pack = other.finish()
    hostile = store.ingest(pack)
    assert hostile is not None
    _, index_path = store.layout.quarantine_paths(hostile.digest)
    with index_path.open("wb") as file:
        _, index_digest = write_index(
            file, {object_id(BLOB, b"wanted"): 0}, [offset], [0], pack[-20:], ObjectFormat.SHA1
        )
    forged = IngestResult(hostile.digest, index_digest, 1, 1, 1, 1, 1)
    with pytest.raises(CorruptPack, match="does not match the pack"):
        check(store, forged, list(store.digests))


def test_pack_with_junk_is_refused(tmp_path: Path) -> None:
    store, _ = pushed_in_steps(tmp_path, 1, 3)
    result = merge(store)
    pack_path, index_path = store.layout.quarantine_paths(result.digest)
    import hashlib

    body = pack_path.read_bytes()[:-20] + b"junk"
    content = body + hashlib.sha1(body, usedforsecurity=False).digest()
    digest = hashlib.sha256(content).digest()
    for path, data in zip(
        store.layout.quarantine_paths(digest), (content, index_path.read_bytes()), strict=True
    ):
        path.write_bytes(data)
    forged = IngestResult(digest, result.index_digest, 1, 1, 1, 1, 1)
    with pytest.raises(CorruptPack, match="junk"):
        check(store, forged, list(store.digests))


# ---- deaths

FOLDER = Path(quorepo.storage.__file__).parent
POINTS = sorted(
    re.findall(
        r'failpoint\("([^"]+)"\)', (FOLDER / "maintenance/consolidate.py").read_text("utf-8")
    )
    + re.findall(
        r'failpoint\("(layout.retire_pack[^"]+)"\)', (FOLDER / "disk/layout.py").read_text("utf-8")
    )
)
CHILD = script(Path(__file__).with_name("consolidate_child.py"))


@pytest.mark.parametrize("point", POINTS)
def test_kill_at_every_step_leaves_all_objects_readable(tmp_path: Path, point: str) -> None:
    assert len(POINTS) == 6
    store = PackStore(tmp_path / "data")
    heads = three_commits(store)
    expected = ids(store.packs)
    repository = encode(store.description()).decode()
    died = CHILD.run(repository, environment={"QUOREPO_FAILPOINTS": f"{point}=kill"}, check=False)
    assert died.returncode == -signal.SIGKILL, died.stderr
    digests = set(store.digests) | packs_anywhere(store.layout)
    old = PackCache().open(store.layout, store.repository_id, store.digests, store.object_format)
    assert ids(old) == expected
    assert all(old.get(oid) for oid in expected)
    for digest in digests - set(store.digests):
        merged = PackCache().open(store.layout, store.repository_id, [digest], store.object_format)
        assert ids(merged) == expected
    # Whoever comes next does it all again.
    again = CHILD.run(repository, check=False)
    assert again.returncode == 0, again.stderr
    assert len(packs_anywhere(store.layout)) == 4
    store.fsck(*heads)


@pytest.mark.parametrize("is_closed", [True, False])
def test_merge_does_no_multi_pack_lookups_and_reads_trees_only_for_a_self_contained_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_closed: bool
) -> None:
    monkeypatch.setattr(consolidate, "ROOTS_OBJECTS_MIN", 1)
    store, _ = pushed_in_steps(tmp_path, 0, 12)
    digests = store.digests if is_closed else store.digests[1:]
    searched, types_read = [], set()
    locate, get_at = PackSet.locate, PackSet.get_at

    def counted_locate(packs, oid):
        searched.append(len(packs.packs))
        return locate(packs, oid)

    def counted_get_at(packs, pack, offset):
        found = get_at(packs, pack, offset)
        types_read.add(found[0])
        return found

    monkeypatch.setattr(PackSet, "locate", counted_locate)
    monkeypatch.setattr(PackSet, "get_at", counted_get_at)
    merge(store, digests)
    assert set(searched) <= {1}
    assert (TREE in types_read) == is_closed


@pytest.mark.parametrize("library", [zlib, fast_zlib.zlib], ids=["standard", "installed"])
def test_pack_merge_recompresses_a_delta_base_that_was_appended_to_a_thin_pack(
    tmp_path, monkeypatch, library
):
    monkeypatch.setattr(fast_zlib, "zlib", library)
    store = PackStore(tmp_path)
    text = b"".join(b"line %d\n" % number**2 for number in range(3000))
    base = text[:-1]
    first = PackWriter()
    first.ofs_delta(first.whole(BLOB, text), delta(len(text), len(base), copy(0, len(base))))
    store.add(first.finish())
    thin = PackWriter()
    thin.ref_delta(object_id(BLOB, base), delta(len(base), 9, copy(0, 9)))
    store.add(thin.finish())
    store.fsck()
    del store.digests[0]  # the merge leaves out the pack that has the base as a delta

    def stored_base():
        pack, offset = store.packs.located(object_id(BLOB, base))
        return zlib_stream(pack, offset)

    assert stored_base() != zlib.compress(base)
    switch(store, merge(store), list(store.digests))
    assert stored_base() == zlib.compress(base)
