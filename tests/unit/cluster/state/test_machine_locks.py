"""What cuts of the history do to the locks of Git LFS."""

from support.state.state_log import REPOSITORY, Machine, update

from quorepo.cluster.state.machine.lookups.locks import locks_from
from quorepo.cluster.state.machine.schema.recovery import group_cut
from quorepo.internal.v1 import log_pb2

DAY_MS = 86_400_000


def cut(machine: Machine) -> None:
    machine.log.now_ms += 2 * DAY_MS
    machine.apply(log_pb2.CutHistory(before_ms=machine.log.now_ms))


def test_history_truncation_keeps_an_lfs_lock_until_its_repository_is_deleted() -> None:
    with Machine() as machine:
        machine.push(update("refs/heads/main", 1))
        entry = machine.log.command(log_pb2.LockLfsPath(repository_id=REPOSITORY, path="a.psd"))
        machine.apply_entry(entry)
        cut(machine)
        assert b"access_history" not in machine.export()
        assert group_cut(machine.connection)[0] == entry.index
        assert [lock.path for lock in locks_from(machine.connection, REPOSITORY)] == ["a.psd"]
        machine.apply(log_pb2.DeleteRepository(repository_id=REPOSITORY))
        cut(machine)
        assert b"a.psd" not in machine.export()
