"""The record of a core's fatal error: what it holds, and when it ends."""

import asyncio
import errno

import pytest

from quorepo.cluster import last_failure
from quorepo.cluster.last_failure import FILE_NAME, FailureRecord, read_failure
from quorepo.cluster.state.failing_entry import FailingEntry
from quorepo.storage.errors import FatalError

ENTRY = FailingEntry(1, 7, 2, "update repository", "KeyError at settings.py:42")


def start_core(data_dir, cluster_id="c1"):
    return FailureRecord(data_dir, "1.0", lambda: cluster_id)


def wrapped(cause):
    """Returns the error as the state's store raises it, quoting the cause."""
    try:
        try:
            raise cause
        except BaseException as error:
            raise FatalError(f"applying failed: {error} hunter2") from error
    except FatalError as error:
        return error


@pytest.mark.parametrize(
    ("error", "cause", "index"),
    [
        (ENTRY, "entry", 7),
        (RuntimeError("can't start new thread"), "threads", 0),
        (OSError(errno.EMFILE, "Too many open files", "hunter2"), "files", 0),
        (MemoryError(), "memory", 0),
        (KeyError("hunter2"), "other", 0),
    ],
)
def test_failure_record_names_the_cause_but_omits_the_error_text(tmp_path, error, cause, index):
    start_core(tmp_path).record(wrapped(error))

    found = read_failure(tmp_path)
    assert (found.cause, found.index) == (cause, index)
    assert "hunter2" not in (tmp_path / FILE_NAME).read_text()


async def test_record_of_a_failing_entry_is_cleared_only_once_that_entry_is_applied(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(last_failure, "_POLL_INTERVAL_S", 0)
    start_core(tmp_path).record(ENTRY)
    start_core(tmp_path).record(MemoryError())
    core, applied = start_core(tmp_path), iter([5, 6, 7])

    def applied_index(group):
        assert (group, core.current.index, read_failure(tmp_path).index) == (1, 7, 7)
        return next(applied)

    await core.clear_when_resolved(applied_index)

    assert (list(applied), core.current, read_failure(tmp_path)) == ([], None, None)


async def test_record_of_a_failure_not_caused_by_an_entry_is_cleared_after_a_stable_period(
    tmp_path, monkeypatch
):
    start_core(tmp_path).record(MemoryError())
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(start_core(tmp_path).clear_when_resolved(lambda group: 9), 0.05)
    assert read_failure(tmp_path)

    monkeypatch.setattr(last_failure, "_STABLE_AFTER_S", 0)
    await start_core(tmp_path).clear_when_resolved(lambda group: 9)
    assert read_failure(tmp_path) is None


def test_the_record_of_a_former_cluster_and_a_damaged_one_are_ignored(tmp_path):
    start_core(tmp_path).record(ENTRY)
    assert start_core(tmp_path, "recovered").current is None

    content = (tmp_path / FILE_NAME).read_bytes()
    for damaged in (content[:20], bytes(100), content.replace(b"7", b"8"), b"{}"):
        (tmp_path / FILE_NAME).write_bytes(damaged)
        assert start_core(tmp_path).current is None
