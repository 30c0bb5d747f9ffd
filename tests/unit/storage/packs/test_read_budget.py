"""What a thread that others wait for does not read."""

import functools
import threading
from pathlib import Path

import pytest
from support.repositories.packing import PackStore, PackWriter, copy, delta

from quorepo.storage.git.tables.commit_graph import commit_graphs
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import BLOB
from quorepo.storage.packs.read_budget import (
    ReadBudget,
    TooMuchWork,
    charge,
    is_on_event_loop,
    leave_event_loop,
    run_with_budget,
)

SMALL = b"small" * 200
LARGE = bytes(100_000)
GROWN = SMALL * 200


@pytest.fixture
def objects(tmp_path: Path) -> PackSet:
    """A small blob, a large one, and one that a short delta makes of the small one."""
    store = PackStore(tmp_path, ObjectFormat.SHA1)
    writer = PackWriter()
    base = writer.whole(BLOB, SMALL)
    writer.whole(BLOB, LARGE)
    writer.ofs_delta(base, delta(len(SMALL), len(GROWN), *[copy(0, len(SMALL))] * 200))
    store.add(writer.finish())
    return store.packs


def oid_of(content: bytes) -> bytes:
    return ObjectFormat.SHA1.object_id(b"blob", content)


def test_budget_limits_only_the_calling_thread() -> None:
    def elsewhere() -> None:
        seen.append(is_on_event_loop())
        charge(1 << 40)
        leave_event_loop()

    def work() -> None:
        assert is_on_event_loop()
        thread = threading.Thread(target=elsewhere)
        thread.start()
        thread.join()

    seen: list[bool] = []
    run_with_budget(work, ReadBudget(1, 1))
    assert seen == [False]
    assert not is_on_event_loop()
    elsewhere()


def test_read_that_must_open_a_file_is_left_to_a_thread(objects: PackSet) -> None:
    with pytest.raises(TooMuchWork):
        run_with_budget(lambda: objects.get(oid_of(SMALL)), ReadBudget(10, 1 << 20))
    with pytest.raises(TooMuchWork):
        run_with_budget(lambda: commit_graphs(objects), ReadBudget(10, 1 << 20))
    objects.get(oid_of(SMALL))
    commit_graphs(objects)
    assert run_with_budget(lambda: objects.get(oid_of(SMALL)), ReadBudget(10, 1 << 20)) == (
        BLOB,
        SMALL,
    )
    run_with_budget(lambda: commit_graphs(objects), ReadBudget(10, 1 << 20))


def test_large_objects_and_many_objects_are_left_to_a_thread(objects: PackSet) -> None:
    large, grown = oid_of(LARGE), oid_of(GROWN)
    objects.get(oid_of(SMALL))
    for name in (large, grown):
        with pytest.raises(TooMuchWork):
            run_with_budget(functools.partial(objects.get, name), ReadBudget(10, 99_999))
    assert run_with_budget(lambda: objects.get(large), ReadBudget(10, 300_000))[1] == LARGE
    assert objects.get(grown)[1] == GROWN
    with pytest.raises(TooMuchWork):  # also when they are at hand: whoever gets them reads them
        run_with_budget(lambda: objects.get(large), ReadBudget(10, 99_999))

    def many() -> None:
        for _ in range(4):
            objects.get(oid_of(SMALL))

    run_with_budget(many, ReadBudget(4, 10_000))
    with pytest.raises(TooMuchWork):
        run_with_budget(many, ReadBudget(3, 10_000))
