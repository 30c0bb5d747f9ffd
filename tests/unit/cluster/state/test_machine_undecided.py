"""The first ref or pack decides the object format of a repository that was created without one."""

import contextlib

import pytest
from support.git import git
from support.state.state_log import REPOSITORY, Log, Machine, oid, pack, transaction, update

from quorepo.cluster.apply import DiskActions
from quorepo.cluster.repair.consistency import make_consistent
from quorepo.cluster.state.machine.apply import apply_entries
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2
from quorepo.storage.errors import FatalError
from quorepo.storage.objectformat import ObjectFormat

SHA1, SHA256 = ObjectFormat.SHA1, ObjectFormat.SHA256
REFUSED = log_pb2.REJECTION_REASON_OBJECT_FORMAT
FORK = "f" * 32


@pytest.fixture
def machine():
    with Machine() as machine:
        assert not machine.rejection(log_pb2.CreateRepository(repository_id=REPOSITORY))
        yield machine


def push(kind, **options):
    name = f"refs/heads/{kind.value}".encode()
    change = log_pb2.RefUpdate(name=name, new_oid=oid(1, kind.hash_bytes))
    return transaction(change, object_format=kind.number, packs=[pack(kind.number)], **options)


@pytest.mark.parametrize(("first", "second"), [(SHA1, SHA256), (SHA256, SHA1)])
def test_first_of_two_pushes_sets_the_object_format_even_within_one_batch(machine, first, second):
    assert machine.apply(push(first)).promote == ((REPOSITORY, pack(first.number).digest, first),)
    assert machine.rejection(push(second)) == REFUSED
    assert machine.repository()["object_format"] == first.number

    with Machine() as replica:
        replica.connection.execute("BEGIN")
        apply_entries(replica.connection, machine.log.entries)
        replica.connection.execute("COMMIT")
        assert replica.export() == machine.export()


def test_object_format_stays_when_the_last_ref_is_deleted(machine):
    machine.push(update("refs/heads/a", 1))
    machine.push(update("refs/heads/a", 0, 1))
    assert machine.rejection(push(SHA256)) == REFUSED


def test_pack_sets_the_object_format_even_if_its_ref_is_refused(machine):
    machine.push(update("refs/heads/stale", 2, 1), update("refs/heads/none"), packs=[pack(1)])
    assert machine.rejection(push(SHA256)) == REFUSED


@pytest.mark.parametrize(
    "commands",
    [
        [transaction(update("refs/heads/stale", 2, 1), packs=[pack(1)])],
        [transaction(update("refs/heads/none"))],
        [log_pb2.SetHead(repository_id=REPOSITORY, branch=b"refs/heads/trunk", any_old=True)],
        [log_pb2.Prune(repository_id=REPOSITORY, object_format=1, lfs_files=[bytes(32)])],
        [
            log_pb2.DeleteRepository(repository_id=REPOSITORY, retention_ms=1000),
            log_pb2.UndeleteRepository(repository_id=REPOSITORY),
        ],
    ],
    ids=["refused ref", "deletion of nothing", "HEAD", "prune of LFS files", "undeletion"],
)
def test_commands_without_refs_or_packs_leave_the_object_format_open(machine, commands):
    for command in commands:
        assert not machine.rejection(command)
    assert not machine.rejection(push(SHA256, prune_epoch=machine.repository()["prune_epoch"]))


def test_fork_chooses_its_object_format_independently_of_its_source(machine):
    machine.apply(log_pb2.ForkRepository(repository_id=FORK, source_id=REPOSITORY))
    assert not machine.rejection(push(SHA1))
    assert not machine.rejection(push(SHA256, repository_id=FORK))


def test_repair_fills_in_a_missing_object_format_only_for_a_repository_with_refs(machine):
    assert make_consistent(machine.connection, ()) == []
    machine.apply(push(SHA256))
    machine.connection.execute("UPDATE repositories SET object_format = 0")
    make_consistent(machine.connection, ())
    assert machine.repository()["object_format"] == SHA256.number


def test_crash_before_the_commit_does_not_change_which_object_format_wins(layout, store):
    class Crashing(DiskActions):
        def finish_batch(self):
            raise OSError("power cut")

    log = Log()
    store.apply_batch(
        [log.command(log_pb2.CreateRepository(repository_id=REPOSITORY))], DiskActions(layout)
    )
    for kind in (SHA256, SHA1):
        log.command(push(kind))
        for path in layout.quarantine_paths(pack(kind.number).digest):
            path.write_bytes(b"staged")
    with pytest.raises(FatalError):
        store.apply_batch(log.entries, Crashing(layout))
    store.close()

    with contextlib.closing(StateStore.open(layout)) as restarted:
        *_, won, lost = restarted.apply_batch(log.entries, DiskActions(layout))
    assert (won.rejection.reason, lost.rejection.reason) == (0, REFUSED)
    folder = f"--git-dir={layout.repository(REPOSITORY)}"
    assert git(folder, "rev-parse", "--show-object-format").stdout == "sha256\n"
