"""The entry at which apply raises is found exactly, and nothing else is blamed on an entry."""

import contextlib
import dataclasses
import sqlite3

import pytest
from support.state.state_log import Log, RecordingFiles, transaction, update

from quorepo.cluster.state.database import connect_writer
from quorepo.cluster.state.failing_entry import FailingEntry, replay_entries
from quorepo.cluster.state.machine import apply
from quorepo.cluster.state.machine.apply import load_position
from quorepo.storage.errors import DamagedState, FatalError

SECRET = "refs/heads/secret"
FAILING = 4


def pushes():
    log = Log()
    log.noop()
    for name in ("refs/heads/a", "refs/heads/b", SECRET, "refs/heads/c", "refs/heads/d"):
        log.command(transaction(update(name, 1)))
    return log.entries


def plant(monkeypatch, bug):
    """Runs `bug(context)` whenever the push of SECRET is applied."""
    right = apply.transact

    def transact(context, command, shared):
        if command.ref_updates[0].name == SECRET.encode():
            bug(context)
        return right(context, command, shared)

    monkeypatch.setattr(apply, "transact", transact)


def raising(error):
    def bug(context):
        raise error

    return bug


def duplicating_a_deferred_row(context):
    for _ in range(2):
        context.batch.store_result(b"twice", "", context.log_index, context.time_ms, b"")


def sqlite_error(code):
    error = sqlite3.OperationalError("words")
    error.sqlite_errorcode = code
    return error


@pytest.fixture
def scratch(store, tmp_path):
    store.copy_to(tmp_path / "copy")
    with contextlib.closing(connect_writer(tmp_path / "copy")) as state:
        yield state


@pytest.mark.parametrize("bug", [raising(KeyError(SECRET)), duplicating_a_deferred_row])
def test_apply_error_names_the_exact_entry_of_its_batch(store, scratch, monkeypatch, bug):
    plant(monkeypatch, bug)
    before = store.export()

    with pytest.raises(FailingEntry) as live:
        store.apply_batch(pushes(), RecordingFiles())
    with pytest.raises(FailingEntry) as replayed:
        replay_entries(scratch, pushes())

    for error in (live.value, replayed.value):
        assert (error.group, error.index, error.kind) == (1, FAILING, "transaction")
        assert error.exit_code == FatalError.EXIT_BUG
        assert "secret" not in str(error)
    assert store.export() == before
    assert load_position(scratch).applied_index == FAILING - 1

    with pytest.raises(FatalError, match="failed before") as refused:
        store.sync()
    assert FailingEntry.find_in(refused.value) is live.value


@pytest.mark.parametrize(
    "error",
    [
        MemoryError(),
        OSError(24, "Too many open files"),
        sqlite_error(sqlite3.SQLITE_FULL),
        sqlite_error(sqlite3.SQLITE_NOMEM),
        sqlite_error(sqlite3.SQLITE_CORRUPT),
        DamagedState("a row"),
        FatalError("a newer command", exit_code=FatalError.EXIT_CONFIG),
    ],
    ids=repr,
)
def test_resource_disk_or_version_error_is_not_attributed_to_an_entry(
    store, scratch, monkeypatch, error
):
    plant(monkeypatch, raising(error))

    with pytest.raises((FatalError, DamagedState)) as live:
        store.apply_batch(pushes(), RecordingFiles())
    with pytest.raises(type(error)) as replayed:
        replay_entries(scratch, pushes())

    assert FailingEntry.find_in(live.value) is None
    assert replayed.value is error


def test_gap_in_the_log_is_not_attributed_to_an_entry(store):
    entries = pushes()
    with pytest.raises(FatalError, match="gap") as gap:
        store.apply_batch([entries[0], entries[2]], RecordingFiles())
    assert FailingEntry.find_in(gap.value) is None


def test_unparsable_command_is_attributed_to_its_entry(scratch):
    entries = pushes()
    entries[2] = dataclasses.replace(entries[2], data=b"\xff")
    with pytest.raises(FailingEntry) as caught:
        replay_entries(scratch, entries)
    assert (caught.value.index, caught.value.kind) == (3, "unknown command")
