"""Sets that share a list of packs: each has exactly its own objects, at a cost that stays flat."""

import gc
import random
from pathlib import Path

import pytest
from support.jobs import UnknownJob, sent
from support.repositories.packing import PackStore, PackWriter, object_id

from quorepo.storage.disk.layout import new_repository_id
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.pack_set import PackCache, PackSet, describe
from quorepo.storage.packs.packfile import BLOB, PackFile
from quorepo.storage.workers.jobs import JobHeader, PackLists

PACKS = 80


def blob(number: int) -> bytes:
    return object_id(BLOB, b"%d" % number)


@pytest.fixture(scope="module")
def stored(tmp_path_factory: pytest.TempPathFactory) -> tuple[PackStore, dict[bytes, set[int]]]:
    """Packs that overlap, one in twenty of them not small; and the blobs of each."""
    store, chance, contents = PackStore(tmp_path_factory.mktemp("packs")), random.Random(1), {}
    for number in range(PACKS):
        blobs = {200 + number, *chance.sample(range(200), 3)}
        if number % 20 == 0:
            blobs |= {*chance.sample(range(200), 70), *range(2000, 2500)}
        pack = PackWriter()
        for content in blobs:
            pack.whole(BLOB, b"%d" % content)
        contents[store.add(pack.finish()).digest] = blobs
    return store, contents


def opened(store: PackStore, cache: PackCache, digests: list[bytes]) -> PackSet:
    return cache.open(store.layout, store.repository_id, digests, store.object_format)


@pytest.mark.parametrize("seed", range(5))
def test_worker_sees_exactly_the_objects_of_the_requested_pack_list(stored, seed: int) -> None:
    store, contents = stored
    chance, cache = random.Random(seed), PackCache(8, holds_last=True)
    in_pool: PackLists = {}
    in_worker: PackLists = {}
    revisions: list[list[bytes]] = [[]]
    sets = []
    for _ in range(120):
        digests, event = revisions[-1], chance.random()
        if event < 0.05:  # a consolidation or a prune
            digests = [digest for digest in digests if chance.random() < 0.8]
        elif event < 0.08:  # a restore
            digests = digests[: chance.randint(0, len(digests))]
        elif event < 0.1:  # the worker is replaced
            in_pool, in_worker, cache = {}, {}, PackCache(8, holds_last=True)
        others = [digest for digest in store.digests if digest not in digests]
        revisions.append(digests + chance.sample(others, min(len(others), chance.randint(0, 2))))
        asked = chance.choice(revisions[-6:])
        wanted = describe(store.layout, store.repository_id, asked, store.object_format)
        order = sent(JobHeader.of(UnknownJob(), wanted, in_pool))
        if chance.random() < 0.05:  # the worker could not read the order
            continue
        repository = order.whole_repository(in_worker)
        assert repository == wanted
        in_pool[order.slot] = wanted.packs
        sets.append((repository.open(cache), set().union(*map(contents.get, asked))))
        for packs, expected in (sets[-1], chance.choice(sets)):
            for number in chance.sample(range(200 + PACKS), 40):
                assert (blob(number) in packs) == (number in expected)
                if number in expected:
                    assert packs.locate(blob(number))[0] in packs.packs
                    assert packs.get(blob(number)) == (BLOB, b"%d" % number)


def test_lookups_skip_small_packs_and_a_new_pack_list_opens_only_its_new_pack(
    stored, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, _ = stored
    cache = PackCache(8, holds_last=True)
    packs = opened(store, cache, store.digests[:-1])
    for number in range(1000, 1100):
        assert blob(number) not in packs
    numbers = [pack.number for pack in packs.packs]
    del packs
    gc.collect(0)
    probed: set[PackFile] = set()
    find = PackFile.find
    monkeypatch.setattr(PackFile, "find", lambda pack, oid: probed.add(pack) or find(pack, oid))
    for count in (PACKS - 5, PACKS, PACKS - 1):  # older revisions are asked about in between
        packs = opened(store, cache, store.digests[:count])
        assert [pack.number for pack in packs.packs[: PACKS - 1]] == numbers[:count]
        assert [blob(number) in packs for number in range(200, 400)].count(True) == count
    assert len(probed) == PACKS // 20 + 1  # the large packs, and the new one at first


def test_a_worker_keeps_the_packs_of_a_large_repository_only_until_it_serves_another(
    stored,
) -> None:
    store, _ = stored
    cache = PackCache(8, holds_last=True)
    opened(store, cache, store.digests)
    assert cache.open_packs == PACKS
    cache.open(store.layout, new_repository_id(), [bytes(32)], store.object_format)
    assert cache.open_packs == 8


def test_older_pack_set_reports_that_it_still_holds_a_deleted_pack_and_a_new_set_does_not(
    tmp_path: Path,
) -> None:
    store = PackStore(tmp_path)
    for number in range(2):
        pack = PackWriter()
        pack.whole(BLOB, b"%d" % number)
        store.add(pack.finish())
    assert blob(1) in store.packs
    for path in store.layout.pack_paths(store.repository_id, store.digests.pop()):
        path.unlink()
    older = store.packs
    removed = store.cache.drop_deleted_packs()
    assert older.holds_any(removed)
    assert not store.packs.holds_any(removed)


def test_worker_caches_the_pack_lists_of_at_most_16_repositories(stored) -> None:
    store, _ = stored
    known: PackLists = {}
    for _ in range(200):
        repository = describe(store.layout, new_repository_id(), store.digests, ObjectFormat.SHA1)
        JobHeader.of(UnknownJob(), repository).whole_repository(known)
    assert len(known) <= 16


def test_job_header_that_refers_to_unknown_packs_is_refused(stored) -> None:
    repository = stored[0].description()
    slot = JobHeader.of(UnknownJob(), repository).slot
    with pytest.raises(ValueError, match="known packs"):
        JobHeader.of(UnknownJob(), repository, {slot: repository.packs}).whole_repository({})
