"""Under a read budget no object above the bound is allocated, but parts of it can be read."""

import random

import pytest
from support.repositories import packing
from support.repositories.packing import PackStore, PackWriter, copy, delta, insert, object_id

from quorepo.storage.errors import LimitExceeded
from quorepo.storage.git.objects.wide_trees import FindEntries
from quorepo.storage.git.tables import commit_graph
from quorepo.storage.git.tables.commit_graph import ParseCommit
from quorepo.storage.history.history_source import History
from quorepo.storage.packs import read_budget
from quorepo.storage.packs.fast_zlib import zlib
from quorepo.storage.packs.pack_set import PackCache
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE, inflate_in_pieces
from quorepo.storage.packs.read_budget import (
    ObjectTooLarge,
    ThreadBudget,
    TooMuchWork,
    run_with_budget,
)
from quorepo.storage.workers.excerpts import NeedsExcerpt, cache_excerpt, start_of, whole
from quorepo.storage.workers.jobs import RESULT_BYTES_MAX, JobContext

LARGE = random.Random(0).randbytes(5000)
EDITED, SMALL = b"new" + LARGE, LARGE[:100]
GROWN = SMALL * 50
OIDS = {content: object_id(BLOB, content) for content in (LARGE, EDITED, SMALL, GROWN)}


@pytest.fixture
def packs(tmp_path, monkeypatch):
    """A large file, a large and a small delta of it, and a large delta of the small one."""
    writer = PackWriter()
    base = writer.whole(BLOB, LARGE)
    writer.ofs_delta(base, delta(len(LARGE), len(EDITED), insert(b"new"), copy(0, len(LARGE))))
    small = writer.ofs_delta(base, delta(len(LARGE), len(SMALL), copy(0, len(SMALL))))
    writer.ofs_delta(small, delta(len(SMALL), len(GROWN), *[copy(0, len(SMALL))] * 50))
    store = PackStore(tmp_path)
    store.add(writer.finish())
    monkeypatch.setattr(read_budget, "OBJECT_BYTES_MAX", 1000)
    return store.description().open(PackCache(needs_budget=True))


def with_workers(packs, read):
    """Runs a read as `States.in_thread` does, and returns its result and the number of jobs."""
    budget = ThreadBudget()
    while True:
        try:
            return run_with_budget(read, budget), len(budget.excerpts)
        except NeedsExcerpt as need:
            cache_excerpt(budget, need.job, need.job.run(JobContext(need.repository)))


@pytest.mark.parametrize("content", OIDS, ids=["whole", "delta", "small delta", "grown"])
def test_reading_a_large_object_is_refused_even_if_no_read_budget_is_set(packs, content):
    with pytest.raises(ObjectTooLarge):
        packs.get(OIDS[content])


def test_walk_without_a_budget_stops_at_the_default_limit(packs):
    history = History(packs)
    with pytest.raises(TooMuchWork):  # noqa: PT012
        for _ in range(10 * read_budget.SHORT_READ.steps):
            history.spend()


@pytest.mark.parametrize(("content", "jobs"), [(LARGE, 0), (EDITED, 1), (SMALL, 1), (GROWN, 1)])
def test_reading_an_objects_prefix_needs_a_worker_only_for_deltas(packs, content, jobs):
    found = with_workers(packs, lambda: start_of(packs, OIDS[content], 10))
    assert found == ((BLOB, content[:10]), jobs)


def test_a_worker_returns_a_whole_object_only_if_it_is_small(packs):
    assert with_workers(packs, lambda: whole(packs, OIDS[SMALL])) == ((BLOB, SMALL), 1)
    with pytest.raises(ObjectTooLarge):
        with_workers(packs, lambda: whole(packs, OIDS[EDITED]))


@pytest.mark.parametrize("size", [1, 999, 1000, 1001, 200_000])
@pytest.mark.parametrize("make", [bytes, random.Random(0).randbytes], ids=["zeros", "random"])
def test_corrupt_zlib_stream_fails_before_its_last_chunk_is_returned(size, make):
    content = make(size)
    stream = zlib.compress(content)
    pieces = list(inflate_in_pieces(b"ab" + stream + b"next", 2, size, 1000))
    assert pieces == [content[at : at + 1000] for at in range(0, size, 1000)]

    wrong_sum = stream[:-1] + bytes([stream[-1] ^ 1])
    for stored, declared in (wrong_sum, size), (stream[:-1], size), (stream, size + 1):
        got = []
        with pytest.raises(zlib.error):
            got.extend(inflate_in_pieces(stored, 0, declared, 1000))
        assert sum(map(len, got)) < declared


@pytest.mark.parametrize("others", [0, 20], ids=["searched", "parsed"])
def test_workers_lookup_of_tree_entries_by_name_matches_a_full_parse(others):
    one, two = b"\1" * 20, b"100644 in-an-id\0abcd"
    entries = ("100644", b"a b", one), ("100664", b"old", two), ("40000", b"z", one)
    names = [b"a b", b"b", b"old", b"in-an-id", b"z", *(b"%d" % n for n in range(others))]

    found = FindEntries(one, names).of(TREE, packing.tree(*entries))

    by_name = {b"a b": (0o100644, one), b"old": (0o100644, two), b"z": (0o40000, one)}
    assert found == [by_name.get(name) for name in names]


def test_commit_with_too_many_parents_is_refused_not_truncated(monkeypatch):
    monkeypatch.setattr(commit_graph, "_PARENTS_MAX", 2)
    job, parents = ParseCommit(b"\1" * 20), [bytes([n]) * 20 for n in range(3)]
    assert list(job.of(COMMIT, packing.commit(job.oid, parents[:2])).parents) == parents[:2]
    with pytest.raises(LimitExceeded):
        job.of(COMMIT, packing.commit(job.oid, parents))


def test_result_size_limit_grows_with_the_request_size():
    job = ParseCommit(b"")
    job.check_result(2 * RESULT_BYTES_MAX, request_bytes=RESULT_BYTES_MAX)
    with pytest.raises(LimitExceeded):
        job.check_result(2 * RESULT_BYTES_MAX, request_bytes=100)
