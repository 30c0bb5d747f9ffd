"""A pack that another repository has already is linked from there, however many others there are.

One thread applies all groups: a search among 10,000 repositories for each file of a fork held up
every write and every linearizable read for seconds.
"""

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from support.state.state_log import (
    REPOSITORY,
    Body,
    Log,
    Machine,
    pack,
    replacement,
    transaction,
    update,
)
from support.state.swept_replica import stage_pack

from quorepo.cluster.apply import DiskActions
from quorepo.cluster.state.machine.lookups.pack_table import pack_holders
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.objectformat import ObjectFormat

MAIN = "refs/heads/main"
PACKS = [pack(number) for number in (1, 2, 3)]
DELETE = log_pb2.DeleteRepository(repository_id=REPOSITORY)


def push(repository_id: str, packs: list[log_pb2.PackAddition] = PACKS) -> log_pb2.Transaction:
    return transaction(update(MAIN, 1, any_old=True), packs=packs, repository_id=repository_id)


def fork(repository_id: str, source_id: str = REPOSITORY) -> log_pb2.ForkRepository:
    return log_pb2.ForkRepository(repository_id=repository_id, source_id=source_id)


def stage(layout: GroupLayout, *packs: log_pb2.PackAddition) -> None:
    for each in packs:
        stage_pack(layout, each.digest, each.digest, each.digest)


@pytest.fixture
def listed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The folders that were listed."""
    found: list[str] = []

    def noting(function: Callable[..., Any]) -> Callable[..., Any]:
        def note(path: Any = ".") -> Any:
            found.append(str(path))
            return function(path)

        return note

    monkeypatch.setattr(os, "scandir", noting(os.scandir))
    monkeypatch.setattr(os, "listdir", noting(os.listdir))
    return found


@pytest.mark.parametrize(
    "batches",
    [
        pytest.param([[fork("new")]], id="fork"),
        pytest.param([[push("new")]], id="push"),
        pytest.param([[fork("between"), fork("new", "between")]], id="fork of a fork"),
        pytest.param([[push("before"), push("new"), push("zlater")]], id="pushes of one batch"),
        pytest.param([[fork("new"), DELETE]], id="fork of what the batch deletes"),
        pytest.param([[push("new"), DELETE]], id="push of what the batch deletes"),
        pytest.param([[DELETE], [push("new")]], id="push of what was deleted"),
        pytest.param([[replacement([1], [9]), push("new")]], id="push of what the batch replaces"),
        pytest.param([[push("new"), replacement([1], [9])]], id="the same the other way round"),
        pytest.param([[replacement([1], [9])], [push("new")]], id="push of what was replaced"),
    ],
)
def test_promoting_a_shared_pack_scans_no_unrelated_repository(
    layout: GroupLayout, store: StateStore, listed: list[str], batches: list[list[Body]]
) -> None:
    log = Log()
    stage(layout, *PACKS, pack(4), pack(9))
    log.command(push("unrelated", [pack(4)]))
    log.command(push(REPOSITORY))
    store.apply_batch(log.entries, DiskActions(layout))
    listed.clear()
    for batch in batches:
        entries = [log.command(body) for body in batch]
        store.apply_batch(entries, DiskActions(layout))  # a new one knows nothing, as after a start
    folders = [folder for folder in listed if Path(folder).is_relative_to(layout.state_dir)]
    # Removing what was derived from a replaced pack lists that repository's own folder.
    assert [folder for folder in folders if f"{REPOSITORY}.git/" not in folder] == []
    for each in PACKS:
        for path in layout.pack_paths("new", each.digest):
            assert path.read_bytes() == each.digest


def test_deleted_repositorys_pack_is_reused_without_listing_the_repositories_that_have_it(
    layout: GroupLayout,
) -> None:
    """Deleted repositories stay in the state: a template that is pushed to each new one has as many
    holders as there ever were."""

    def asked() -> Iterator[str]:
        raise AssertionError("somebody looked for the holders")
        yield

    files, digest = DiskActions(layout), PACKS[0].digest
    stage(layout, PACKS[0])
    for repository_id in ("first", "second", "third"):
        files.promote(repository_id, digest, ObjectFormat.SHA1, asked())
        files.retire(repository_id)
    assert (layout.retired / f"third.git/objects/pack/pack-{digest.hex()}.idx").exists()


def test_repositories_with_a_pack_are_listed_live_first_then_most_recently_deleted() -> None:
    with Machine() as machine:
        for repository_id in ("a", "b", "c", "d"):
            machine.apply(push(repository_id, PACKS[:1]))
        for repository_id in ("c", "a", "b"):
            machine.apply(log_pb2.DeleteRepository(repository_id=repository_id))
        holders = pack_holders(machine.connection, PACKS[0].digest)
        assert list(holders) == ["d", "b", "a", "c"]


def test_cost_of_finding_a_packs_repositories_does_not_grow_with_the_repository_count() -> None:
    """Counted in steps of SQLite's machine."""
    steps = 0

    def step() -> int:
        nonlocal steps
        steps += 1
        return 0

    counts = []
    with Machine() as machine:
        machine.apply(push(REPOSITORY, PACKS[:1]))
        for number in range(60):
            if number in (5, 59):
                # Newer versions of SQLite count steps of preparing a statement too.
                list(pack_holders(machine.connection, PACKS[0].digest))
                steps = 0
                machine.connection.set_progress_handler(step, 1)
                assert list(pack_holders(machine.connection, PACKS[0].digest)) == [REPOSITORY]
                machine.connection.set_progress_handler(None, 1)
                counts.append(steps)
            machine.apply(push(f"other{number}", [pack(4)]))
            if number % 2:
                machine.apply(log_pb2.DeleteRepository(repository_id=f"other{number}"))
    assert counts[0] == counts[1] > 0
