"""Packs survive whatever order forks, deletions, merges, prunes, sweeps and crashes come in."""

import pytest
from support.state.pack_files import run
from support.state.state_log import REPOSITORY, Log, pack, replacement, transaction, update
from support.state.swept_replica import stage_pack

from quorepo.cluster.apply import DiskActions
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import FatalError
from quorepo.storage.failpoints import enabled


@pytest.mark.parametrize("seed", range(4))
def test_no_pack_that_is_needed_is_ever_lost(seed: int) -> None:
    run(seed)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(4, 600, 100))  # all at once come near the timeout
def test_no_needed_pack_is_lost_in_hundreds_of_random_histories(first: int) -> None:
    for seed in range(first, min(first + 100, 600)):
        run(seed)


def test_undelete_after_a_crash_does_not_bring_back_a_pack_that_a_repack_replaced(
    layout: GroupLayout, store: StateStore
) -> None:
    """The process ended after the commit of both; the repository was moved away with the pack."""
    log, files = Log(), DiskActions(layout)
    for number in (1, 2):
        stage_pack(layout, pack(number).digest)
    log.command(transaction(update("refs/heads/main", 1), packs=[pack(1)]))
    log.command(replacement([1], [2]))
    log.command(log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=3_600_000))
    with enabled("layout.retire_pack.before_rename", "error"), pytest.raises(FatalError):
        store.apply_batch(log.entries, files)
    store.close()

    store = StateStore.open(layout)
    files.tidy(store)
    undelete = log.command(log_pb2.UndeleteRepository(repository_id=REPOSITORY))
    store.apply_batch([undelete], files)
    store.close()
    assert [path.exists() for path in layout.pack_paths(REPOSITORY, pack(1).digest)] == [False] * 2
    assert all(path.exists() for path in layout.pack_paths(REPOSITORY, pack(2).digest))
    assert all(path.exists() for path in layout.retired_pack_paths(pack(1).digest))
