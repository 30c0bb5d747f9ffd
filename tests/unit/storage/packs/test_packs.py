"""Reading packs: what git says about every object, from every kind of pack."""

import gc
import io
import itertools
import random
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from dulwich.pack import load_pack_index, write_pack_index_v2
from hypothesis import given, settings
from hypothesis import strategies as st
from support.jobs import sent
from support.repositories.histories import random_repository
from support.repositories.packing import (
    PackStore,
    PackWriter,
    copy,
    delta,
    git_bytes,
    insert,
    object_id,
)

from quorepo.storage.disk.layout import retire_packs
from quorepo.storage.errors import DamagedPack, NotFound
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.object_cache import ObjectCache
from quorepo.storage.packs.pack_set import PackCache, PackSet, PackSetDescription, describe
from quorepo.storage.packs.packfile import BLOB, TYPE_NAMES, PackFile, inflate
from quorepo.storage.packs.packindex import write_index
from quorepo.storage.workers.job_frames import decode, encode

TYPE_NUMBERS = {name: number for number, name in TYPE_NAMES.items()}


def all_objects(repository: Path) -> dict[bytes, tuple[int, bytes]]:
    """Every reachable object as `git cat-file` shows it."""
    listed = git_bytes("rev-list", "--objects", "--no-object-names", "--all", cwd=repository)
    output = git_bytes("cat-file", "--batch", cwd=repository, stdin=listed)
    objects = {}
    while output:
        header, _, output = output.partition(b"\n")
        oid, kind, size = header.split()
        objects[bytes.fromhex(oid.decode())] = (TYPE_NUMBERS[kind], output[: int(size)])
        output = output[int(size) + 1 :]
    return objects


@pytest.mark.parametrize("object_format", list(ObjectFormat))
def test_a_random_repository_reads_as_git_reads_it(
    tmp_path: Path, object_format: ObjectFormat
) -> None:
    source = random_repository(tmp_path / "source", 1, 60, object_format.value)
    store = PackStore(tmp_path / "data", object_format)
    tags = git_bytes("tag", cwd=source).decode().split()
    assert tags
    for wants in (["b0"], ["b1", "b2", "--not", "b0"], [*tags, "--not", "b0", "b1", "b2"]):
        pack = git_bytes(
            "pack-objects",
            "--revs",
            "--stdout",
            "--delta-base-offset",
            cwd=source,
            stdin="\n".join(wants).encode() + b"\n",
        )
        store.add(pack)
    expected = all_objects(source)
    packs = store.packs
    assert set(itertools.chain(*(pack.iter_oids() for pack in packs.packs))) == set(expected)
    assert sum(pack.object_count for pack in packs.packs) == len(expected)
    for oid, (type_num, content) in expected.items():
        assert oid in packs
        assert packs.get(oid) == (type_num, content)
        assert packs.object_type(oid) == type_num
        assert packs.object_size(oid) == len(content)
    store.fsck()
    for missing in (object_format.zero, b"\xff" * object_format.hash_bytes):
        assert missing not in packs
        with pytest.raises(NotFound):
            packs.get(missing)


def test_entries_are_copied_verbatim_and_end_where_git_says(tmp_path: Path) -> None:
    source = random_repository(tmp_path / "source", 2, 50)
    store = PackStore(tmp_path / "data")
    store.add(git_bytes("pack-objects", "--all", "--stdout", "--delta-base-offset", cwd=source))
    (pack,) = store.packs.packs
    file = pack.path.read_bytes()
    lines = git_bytes("verify-pack", "-v", str(pack.path), cwd=source).splitlines()
    seen = 0
    for line in lines:
        words = line.decode().split()
        if len(words) < 5 or len(words[0]) != 40:
            continue
        oid, (size, stored_bytes, offset) = bytes.fromhex(words[0]), map(int, words[2:5])
        seen += 1
        assert pack.find(oid) == offset
        assert pack.oid_at(offset) == oid
        assert pack.end_of(offset) == offset + stored_bytes
        entry = pack.header(offset)
        compressed = pack.slice(entry.body, pack.end_of(offset))
        assert entry.size == size
        assert file[offset : offset + stored_bytes].endswith(compressed)
        assert inflate(compressed, 0, len(compressed), size)[1] == len(compressed)
        if len(words) == 7:
            assert entry.base_offset is not None
            assert pack.oid_at(entry.base_offset).hex() == words[6]
        else:
            assert entry.type_num == TYPE_NUMBERS[words[1].encode()]
    assert seen == pack.object_count
    with pytest.raises(KeyError):
        pack.oid_at(13)


def test_ref_deltas_are_resolved_within_their_pack(tmp_path: Path) -> None:
    store = PackStore(tmp_path)
    base, target = b"base content\n" * 20, b"base content\n" * 10 + b"new"
    pack = PackWriter()
    pack.ref_delta(
        object_id(BLOB, base), delta(len(base), len(target), copy(0, 130), insert(b"new"))
    )
    pack.whole(BLOB, base)
    store.add(pack.finish())
    oid = object_id(BLOB, target)
    assert store.packs.get(oid) == (BLOB, target)
    assert store.packs.object_size(oid) == len(target)
    located = store.packs.locate(oid)
    assert located is not None
    assert located[0].header(located[1]).base_oid == object_id(BLOB, base)


def test_pack_set_contains_only_objects_of_its_own_packs(tmp_path: Path) -> None:
    store = PackStore(tmp_path)
    oids = []
    for content in (b"one", b"two"):
        pack = PackWriter()
        pack.whole(BLOB, content)
        store.add(pack.finish())
        oids.append(object_id(BLOB, content))
    assert all(oid in store.packs for oid in oids)
    store.digests.pop()
    assert oids[0] in store.packs
    assert oids[1] not in store.packs
    assert oids[0] not in PackSet((), ObjectFormat.SHA1)


@settings(deadline=None, max_examples=60)
@given(
    st.lists(st.sets(st.integers(0, 12), min_size=1, max_size=4), min_size=2, max_size=9),
    st.randoms(use_true_random=False),
)
def test_older_pack_set_is_unaffected_by_newer_pack_sets(
    pushes: list[set[int]], chance: random.Random
) -> None:
    """Sets that follow one another share the table of their small packs."""
    with tempfile.TemporaryDirectory() as folder:
        store = PackStore(Path(folder))
        sets: list[tuple[PackSet, set[int]]] = []
        for number, push in enumerate(pushes):
            pack = PackWriter()
            for content in [*push, 100 + number]:  # no two packs are the same
                pack.whole(BLOB, b"%d" % content)
            store.add(pack.finish())
            sets.append((store.packs, set().union(*pushes[: number + 1])))
            for packs, expected in chance.sample(sets, chance.randint(0, len(sets))):
                content = chance.randint(0, 12)
                assert (object_id(BLOB, b"%d" % content) in packs) == (content in expected)
        for packs, expected in sets:
            found = {n for n in range(13) if object_id(BLOB, b"%d" % n) in packs}
            assert found == expected
            assert all(packs.get(object_id(BLOB, b"%d" % n)) == (BLOB, b"%d" % n) for n in found)


def test_pack_set_description_round_trips_through_json(tmp_path: Path) -> None:
    store = PackStore(tmp_path)
    pack = PackWriter()
    pack.whole(BLOB, b"x")
    store.add(pack.finish())
    description = describe(store.layout, store.repository_id, store.digests, ObjectFormat.SHA1)
    opened = sent(description).open(PackCache())
    assert opened.get(object_id(BLOB, b"x")) == (BLOB, b"x")
    fields = decode(encode(description), dict)
    for key in fields.keys() - {"source"}:
        with pytest.raises(msgspec.ValidationError, match=key):
            decode(encode({k: v for k, v in fields.items() if k != key}), PackSetDescription)


def test_cache_closes_only_unused_packs(tmp_path: Path) -> None:
    store = PackStore(tmp_path)
    store.cache = PackCache(max_open_packs=3)
    for number in range(8):
        pack = PackWriter()
        pack.whole(BLOB, b"%d" % number * 20_000)
        store.add(pack.finish())
    living = store.packs
    assert store.cache.open_packs == 8
    for number in range(8):
        living.get(object_id(BLOB, b"%d" % number * 20_000))
    del living
    gc.collect()
    assert store.cache.open_packs == 3


def test_open_pack_set_stays_readable_after_its_files_are_deleted(tmp_path: Path) -> None:
    store = PackStore(tmp_path)
    content = bytes(range(256)) * 400
    pack = PackWriter()
    pack.whole(BLOB, content)
    result = store.add(pack.finish())
    packs = store.packs
    assert object_id(BLOB, content) in packs
    packs.object_type(object_id(BLOB, content))
    for path in store.layout.pack_paths(store.repository_id, result.digest):
        path.unlink()
    assert packs.get(object_id(BLOB, content)) == (BLOB, content)


def test_cache_releases_deleted_packs(tmp_path: Path) -> None:
    """Their space on the disk is free only when nobody has them open."""
    store = PackStore(tmp_path)
    digests = []
    for number in range(3):
        pack = PackWriter()
        pack.whole(BLOB, b"%d" % number * 20_000)
        digests.append(store.add(pack.finish()).digest)
    for number in range(3):
        store.packs.get(object_id(BLOB, b"%d" % number * 20_000))
    removed, retired, _ = digests
    retire_packs(store.layout, [(store.repository_id, retired)])  # it may be read there, or return
    for path in store.layout.pack_paths(store.repository_id, removed):
        path.unlink()
    assert {pack.digest for pack in store.cache.drop_deleted_packs()} == {removed}
    assert store.cache._objects.bytes_held // 20_000 == 2  # its object has left the memory too
    gc.collect()
    assert store.cache.open_packs == 2
    assert not store.cache.drop_deleted_packs()


def test_open_pack_looks_for_its_moved_file_only_once_per_move(tmp_path: Path) -> None:
    """The packs of deleted repositories stay open, and idle processes check them on a timer."""
    store, writer = PackStore(tmp_path), PackWriter()
    writer.whole(BLOB, b"content")
    digest = store.add(writer.finish()).digest
    home, index = store.layout.pack_paths(store.repository_id, digest)
    moved = tmp_path / "moved.pack"
    search = Mock(return_value=[(moved, index)])
    pack = PackFile(home, index, digest, store.object_format, search)
    assert pack.object_count == 1
    for moves, (source, target) in enumerate([(home, moved), (moved, home), (home, moved)], 1):
        source.rename(target)
        assert not any(pack.is_removed() for _ in range(3))
        assert search.call_count == moves
    moved.unlink()
    assert pack.is_removed()


def test_a_missing_file_is_a_damaged_pack(tmp_path: Path) -> None:
    store = PackStore(tmp_path)
    store.digests = [bytes(32)]
    with pytest.raises(DamagedPack, match="not on this node"):
        store.packs.get(bytes(20))


def test_damage_on_disk_is_reported_as_such(tmp_path: Path) -> None:
    store = PackStore(tmp_path)
    pack = PackWriter()
    base = bytes(range(256)) * 4
    offset = pack.whole(BLOB, base)
    pack.ofs_delta(offset, delta(len(base), 2000, copy(0, 1000), copy(0, 1000)))
    result = store.add(pack.finish())
    path, index_path = store.layout.pack_paths(store.repository_id, result.digest)
    intact = path.read_bytes()
    for position in range(12, len(intact) - 20):
        damaged = bytearray(intact)
        damaged[position] ^= 0x55
        path.write_bytes(damaged)
        store.cache = PackCache()
        for oid in (object_id(BLOB, base), object_id(BLOB, base[:1000] * 2)):
            try:
                store.packs.get(oid)
                store.packs.object_size(oid)
                store.packs.object_type(oid)
            except DamagedPack as error:
                assert "damaged" in error.message  # noqa: PT017
    index_path.write_bytes(b"\xfftOc\0\0\0\2" + b"\xff" * 1024)
    store.cache = PackCache()
    with pytest.raises(DamagedPack, match=r"index .* is damaged"):
        store.packs.get(bytes(20))


def test_a_pack_cut_to_less_than_a_trailer_is_reported_as_damaged(tmp_path: Path) -> None:
    store, writer = PackStore(tmp_path), PackWriter()
    writer.whole(BLOB, b"content")
    digest = store.add(writer.finish()).digest
    path, index_path = store.layout.pack_paths(store.repository_id, digest)
    intact = path.read_bytes()
    for size in range(ObjectFormat.SHA1.hash_bytes):
        path.write_bytes(intact[:size])
        report = Mock()
        pack = PackFile(path, index_path, digest, ObjectFormat.SHA1, on_damage=report)
        with pytest.raises(DamagedPack, match="truncated"):
            pack.entry_table()
        report.assert_called_once()


def test_concurrent_threads_read_one_pack_set_correctly(tmp_path: Path) -> None:
    source = random_repository(tmp_path / "source", 3, 40)
    store = PackStore(tmp_path / "data")
    store.add(git_bytes("pack-objects", "--all", "--stdout", "--delta-base-offset", cwd=source))
    expected = all_objects(source)
    store.cache = PackCache(cache_bytes_max=20_000)
    packs = store.packs
    gate = threading.Barrier(4)

    def read_all(_: int) -> bool:
        gate.wait()
        return all(packs.get(oid) == value for oid, value in expected.items())

    with ThreadPoolExecutor(4) as threads:
        assert all(threads.map(read_all, range(4)))


@given(st.lists(st.tuples(st.integers(0, 20), st.integers(0, 300)), max_size=60))
def test_object_cache_stays_within_its_size_limit(puts: list[tuple[int, int]]) -> None:
    cache = ObjectCache(1000)
    contents = {key: bytes(size) for key, size in reversed(puts)}
    for key, _ in puts:
        cache.put((0, key), BLOB, contents[key])
        assert cache.get((0, key)) == (BLOB, contents[key])
        assert cache.bytes_held <= 1000


@settings(max_examples=40)
@given(
    st.dictionaries(
        st.binary(min_size=20, max_size=20),
        st.tuples(st.integers(12, 1 << 40), st.integers(0, (1 << 32) - 1)),
        max_size=40,
    )
)
def test_an_index_is_written_as_dulwich_writes_it(entries: dict[bytes, tuple[int, int]]) -> None:
    trailer = b"t" * 20
    theirs, ours = io.BytesIO(), io.BytesIO()
    write_pack_index_v2(theirs, [(oid, *entries[oid]) for oid in sorted(entries)], trailer)
    size, digest = write_index(
        ours,
        {oid: number for number, oid in enumerate(entries)},
        [offset for offset, _ in entries.values()],
        [crc32 for _, crc32 in entries.values()],
        trailer,
        ObjectFormat.SHA1,
    )
    assert ours.getvalue() == theirs.getvalue()
    assert size == len(ours.getvalue())
    assert len(digest) == 32


def test_the_index_is_what_git_writes(tmp_path: Path) -> None:
    source = random_repository(tmp_path / "source", 4, 30)
    store = PackStore(tmp_path / "data")
    result = store.add(git_bytes("pack-objects", "--all", "--stdout", cwd=source))
    path, index_path = store.layout.pack_paths(store.repository_id, result.digest)
    git_bytes("index-pack", "-o", str(tmp_path / "git.idx"), str(path), cwd=source)
    assert index_path.read_bytes() == (tmp_path / "git.idx").read_bytes()
    index = load_pack_index(index_path, ObjectFormat.SHA1.dulwich)
    index.check()
    index.close()


def test_object_larger_than_the_cache_is_evicted_at_the_next_cleanup():
    cache = PackCache(cache_bytes_max=1000)
    for size, stays in ((500, True), (2000, False)):
        cache._objects.put((1, size), 3, bytes(size))
        cache.drop_deleted_packs()
        assert (cache._objects.get((1, size)) is not None) == stays
