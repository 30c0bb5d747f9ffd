"""The tier's rows: what waits, what is stored, and what an expiry may take."""

from collections.abc import Iterator

import pytest
from support.state.lfs_files import adding, oid_of
from support.state.state_log import REPOSITORY, Machine, pack, replacement, result_of, update

from quorepo.cluster.state.machine.lookups.tier import backlog_after, stored_after, tier_of
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.lfs_files import lfs_name

FORK = "f" * 32
TIER = b"t" * 16
DAY_MS = 86_400_000
ONE, TWO, THREE = (pack(number).digest for number in (1, 2, 3))
# SQLite joins the name as text: it must survive a zero byte and bytes that are no UTF-8.
CONTENT = next(one for number in range(999) if 0 in oid_of(one := b"%d" % number)[:-1])
FILE = lfs_name(oid_of(CONTENT))


@pytest.fixture
def machine() -> Iterator[Machine]:
    with Machine() as machine:
        machine.push(update("refs/heads/main", 1), packs=[pack(1)])
        machine.apply(log_pb2.EnableTier(tier_id=TIER))
        yield machine


def rows(machine):
    """The names in the backlog and the stored names. It checks the sums too."""
    tier, waiting = tier_of(machine.connection), backlog_after(machine.connection)
    stored = stored_after(machine.connection)

    def total(files):
        return len(files), sum(one.pack_bytes + one.index_bytes for one in files)

    assert (tier.stored_files, tier.stored_bytes) == total(stored)
    assert (tier.backlog_files, tier.backlog_bytes) == total([one.file for one in waiting])
    assert tier.new_bytes == total([one.file for one in waiting if one.is_new])[1]
    return {one.file.digest for one in waiting}, {one.digest for one in stored}


def stored(*names, epoch=1, unneeded=()):
    return log_pb2.Stored(tier_id=TIER, epoch=epoch, names=names, unneeded=unneeded)


def release(machine, *names):
    command = log_pb2.Release(tier_id=TIER, names=names, files_kept_ms=DAY_MS)
    return result_of(machine.apply(command)).tier.files


def test_enabling_the_tier_queues_existing_files_for_upload_without_counting_them_as_new():
    with Machine() as machine:
        machine.push(update("refs/heads/main", 1), packs=[pack(1)])
        machine.apply(adding(CONTENT))
        machine.apply(log_pb2.ForkRepository(repository_id=FORK, source_id=REPOSITORY))
        assert (tier_of(machine.connection), backlog_after(machine.connection)) == (None, [])
        assert machine.rejection(stored(ONE)) == log_pb2.REJECTION_REASON_OTHER_TIER
        machine.apply(log_pb2.EnableTier(tier_id=TIER))
        assert rows(machine) == ({ONE, FILE}, set())
        assert tier_of(machine.connection).new_bytes == 0


def test_commands_for_a_second_tier_are_rejected(machine):
    before = tier_of(machine.connection)
    assert result_of(machine.apply(log_pb2.EnableTier(tier_id=TIER))).tier.epoch == 1
    for other in (log_pb2.EnableTier, log_pb2.Stored, log_pb2.Release):
        assert machine.rejection(other(tier_id=b"other")) == log_pb2.REJECTION_REASON_OTHER_TIER
    assert tier_of(machine.connection) == before


def test_tier_upload_backlog_is_kept_correct_through_pushes_forks_repacks_and_purges(machine):
    machine.push(update("refs/heads/next", 2), packs=[pack(2)])
    machine.apply(adding(CONTENT))
    machine.apply(stored(ONE))
    machine.apply(log_pb2.ForkRepository(repository_id=FORK, source_id=REPOSITORY))
    assert rows(machine) == ({TWO, FILE}, {ONE})
    machine.apply(replacement([1, 2], [3]))
    assert rows(machine) == ({TWO, THREE, FILE}, {ONE})
    for repository_id, waiting in ((FORK, {THREE, FILE}), (REPOSITORY, set())):
        machine.apply(log_pb2.DeleteRepository(repository_id=repository_id))
        machine.apply(log_pb2.PurgeRepository(repository_id=repository_id))
        assert rows(machine) == (waiting, {ONE})


def test_marking_a_file_as_stored_in_the_tier_is_rejected_if_an_expiry_ran_since_its_check(machine):
    release(machine)
    assert machine.rejection(stored(ONE)) == log_pb2.REJECTION_REASON_REVERIFY
    assert rows(machine) == ({ONE}, set())
    machine.apply(stored(ONE, ONE, TWO, epoch=2))
    assert rows(machine) == (set(), {ONE})


def test_file_is_dropped_from_the_upload_backlog_only_when_no_undelete_can_need_it(machine):
    machine.apply(log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=DAY_MS))
    machine.apply(stored(unneeded=[ONE]))
    assert rows(machine) == ({ONE}, set())
    machine.log.now_ms += 2 * DAY_MS
    machine.apply(stored(unneeded=[ONE]))
    assert rows(machine) == (set(), set())


def test_files_of_live_or_restorable_repositories_or_in_retention_are_not_released(machine):
    machine.apply(adding(CONTENT))
    machine.apply(stored(ONE, FILE))
    assert release(machine, ONE, FILE) == 0
    machine.apply(replacement([1], [2]))
    machine.apply(log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=5 * DAY_MS))
    assert release(machine, ONE, FILE) == 0
    machine.log.now_ms += 2 * DAY_MS
    assert (release(machine, ONE, FILE), rows(machine)[1]) == (1, {FILE})
    machine.apply(log_pb2.PurgeRepository(repository_id=REPOSITORY))
    assert (release(machine, FILE), rows(machine)[1]) == (1, set())


def test_command_to_release_files_of_another_tier_is_rejected_and_they_stay_stored(machine):
    machine.apply(stored(ONE))
    machine.apply(replacement([1], [2]))
    machine.log.now_ms += 2 * DAY_MS
    other = log_pb2.Release(tier_id=b"other", names=[ONE])
    assert machine.rejection(other) == log_pb2.REJECTION_REASON_OTHER_TIER
    assert rows(machine)[1] == {ONE}


def test_a_released_pack_that_is_pushed_again_must_be_stored_again(machine):
    machine.apply(stored(ONE))
    machine.apply(replacement([1], [2]))
    machine.log.now_ms += 2 * DAY_MS
    release(machine, ONE)
    machine.push(update("refs/heads/again", 1), packs=[pack(1)])
    assert rows(machine) == ({ONE, TWO}, set())


def test_pack_sizes_that_overflow_64_bits_do_not_stop_apply(machine):
    huge = pack(2)
    huge.pack_bytes = huge.index_bytes = (1 << 63) - 1
    machine.push(update("refs/heads/huge", 2), packs=[huge])
    machine.apply(stored(TWO))
    assert tier_of(machine.connection).stored_bytes > 1 << 63
