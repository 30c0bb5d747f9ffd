"""A list of packs that is carried forward is the list that a fresh read gives."""

import dataclasses
import itertools
import random
from collections.abc import Iterator

import pytest
from support.state.state_log import (
    REPOSITORY,
    Machine,
    pack,
    pruning,
    replacement,
    result_of,
    transaction,
    update,
)

from quorepo.cluster.state.lookups.by_key import packs_in, packs_now, repository_in
from quorepo.cluster.state.rows import KnownPacks
from quorepo.internal.v1 import log_pb2

DAY_MS = 86_400_000
NUMBERS = {pack(number).digest: number for number in range(40)}


def known_now(machine: Machine) -> KnownPacks:
    connection = machine.connection
    return KnownPacks(
        repository_in(connection, REPOSITORY), 1, tuple(packs_in(connection, REPOSITORY))
    )


def commands(machine: Machine, chance: random.Random) -> Iterator[object]:
    """Pushes, and everything else that can happen to a repository's packs or its history."""
    for step in itertools.count(2):
        now, event = known_now(machine), chance.randrange(16)
        row, numbers = now.repository, [NUMBERS[each.digest] for each in now.packs]
        gone = chance.sample(numbers, min(len(numbers), 3))
        new = chance.sample(range(40), chance.randint(0, 2))  # removed packs come back, too
        if row.deleted:
            yield log_pb2.UndeleteRepository(repository_id=REPOSITORY, tombstone=row.counter)
        elif event == 0:
            yield replacement(gone, new, prune_epoch=row.prune_epoch)
        elif event == 1:
            before_ms, epoch = machine.log.now_ms, row.prune_epoch
            yield pruning(
                gone, new, computed_from=row.counter, before_ms=before_ms, prune_epoch=epoch
            )
        elif event == 2:
            yield log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=DAY_MS)
        elif event == 3:
            yield log_pb2.BeginTimeline(number=step, cause="recover")
        elif event == 4:
            machine.log.now_ms += 2 * DAY_MS
            yield log_pb2.CutHistory(before_ms=2**62)
        else:
            change = update("refs/heads/main", step, any_old=True)
            yield transaction(change, packs=[*map(pack, new)], prune_epoch=row.prune_epoch)


@pytest.mark.parametrize("seed", range(4))
def test_incremental_read_of_packs_equals_a_full_read(seed: int) -> None:
    applied = set()
    with Machine() as machine:
        machine.push(update("refs/heads/main", 1), packs=[pack(0)])
        earlier = [known_now(machine)]
        ending = [
            log_pb2.DeleteRepository(repository_id=REPOSITORY),
            log_pb2.PurgeRepository(repository_id=REPOSITORY),
        ]
        for command in itertools.chain(
            itertools.islice(commands(machine, random.Random(seed)), 200), ending
        ):
            if not result_of(machine.apply(command)).HasField("rejection"):
                applied.add(type(command))
            now = known_now(machine)
            for known in earlier[-10:]:
                assert packs_now(machine.connection, now.repository, 1, known) == list(now.packs)
            earlier.append(now)
    assert len(applied) == 8, "each kind of command took effect"


def test_only_new_pack_rows_are_read_unless_the_state_file_changed() -> None:
    with Machine() as machine:
        machine.push(update("refs/heads/a", 1), packs=[pack(1)])
        old = known_now(machine)
        machine.push(update("refs/heads/b", 1), packs=[pack(2)])
        new, connection = known_now(machine), machine.connection
        assert packs_now(connection, new.repository, 1, old)[0] is old.packs[0]
        of_another_file = dataclasses.replace(old, generation=2, packs=())
        assert packs_now(connection, new.repository, 1, of_another_file) == list(new.packs)
        # A state that went back, as after a power cut, has not all that the reader knows.
        from_later = KnownPacks(dataclasses.replace(new.repository, counter=3), 1, ())
        assert packs_now(connection, new.repository, 1, from_later) == list(new.packs)
