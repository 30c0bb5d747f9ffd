"""Who has the newest tombstone decides what becomes of the repository and of its path."""

from support.state.state_log import REPOSITORY, Machine, result_of, transaction, update

from quorepo.internal.v1 import log_pb2

OLD = log_pb2.REJECTION_REASON_TOMBSTONE
DELETE = log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=1000)
BURY = log_pb2.BuryRepository(repository_id=REPOSITORY)


def undelete(tombstone: int) -> log_pb2.UndeleteRepository:
    return log_pb2.UndeleteRepository(repository_id=REPOSITORY, tombstone=tombstone)


def reserve(path: str, tombstone: int) -> log_pb2.ReservePath:
    return log_pb2.ReservePath(path=path, repository_id=REPOSITORY, group=1, tombstone=tombstone)


def release(path: str, tombstone: int) -> log_pb2.ReleasePath:
    return log_pb2.ReleasePath(path=path, repository_id=REPOSITORY, tombstone=tombstone)


def rename(path: str, new_path: str, tombstone: int) -> log_pb2.RenamePath:
    return log_pb2.RenamePath(
        path=path, new_path=new_path, repository_id=REPOSITORY, tombstone=tombstone
    )


def test_undelete_is_rejected_unless_it_names_the_revision_of_the_latest_deletion() -> None:
    with Machine() as machine:
        machine.push(update("refs/heads/main", 1))
        assert machine.rejection(BURY) == log_pb2.REJECTION_REASON_REPOSITORY_EXISTS
        assert result_of(machine.apply(DELETE)).repository.revision.counter == 2
        assert result_of(machine.apply(BURY)).repository.revision.counter == 3
        assert machine.rejection(undelete(2), request=7) == OLD
        assert result_of(machine.apply(undelete(3), request=7)).repository.revision.counter == 4
        kinds = machine.connection.execute("SELECT kind FROM transactions ORDER BY counter")
        assert [kind for (kind,) in kinds] == ["update", "delete", "undelete"]


def test_tombstone_for_an_unused_id_prevents_its_creation() -> None:
    """So a path that a creation reserved and left is free again."""
    with Machine() as machine:
        assert result_of(machine.apply(BURY)).repository.revision.counter == 1
        create = log_pb2.CreateRepository(
            repository_id=REPOSITORY, object_format=log_pb2.OBJECT_FORMAT_SHA1
        )
        push = transaction(update("refs/heads/main", 1), create=True)
        fork = log_pb2.ForkRepository(repository_id=REPOSITORY, source_id="other")
        for body in (create, push, fork):
            assert machine.rejection(body) == log_pb2.REJECTION_REASON_REPOSITORY_DELETED
        assert machine.rejection(undelete(1)) == log_pb2.REJECTION_REASON_RETENTION_OVER


def test_path_commands_from_before_an_undelete_cannot_release_rename_or_reserve_its_path() -> None:
    """It was lost: the repository lived on without a path."""
    with Machine(group=0) as directory:
        directory.apply(reserve("a", 0))
        assert result_of(directory.apply(reserve("a", 3))).path.created
        assert directory.rejection(release("a", 2)) == OLD
        assert directory.rejection(rename("a", "b", 2)) == OLD
        assert directory.rejection(reserve("b", 2)) == OLD
        assert directory.rejection(rename("a", "b", 5)) == 0
        assert directory.rejection(release("b", 5)) == 0


def test_reserving_a_path_for_an_undelete_releases_the_former_path() -> None:
    with Machine(group=0) as directory:
        directory.apply(reserve("a", 0))
        directory.apply(reserve("b", 3))
        paths = directory.connection.execute("SELECT path FROM paths").fetchall()
        assert paths == [("b",)]
