"""Which errors a node notes, and that no stop and no hanging process keeps it from that."""

import asyncio
import contextlib
import errno
import os
import sqlite3
import sys
import tempfile
from pathlib import Path

import pytest

from quorepo.cluster.packs.file_threads import FileThreads
from quorepo.cluster.raft.durable import fatal_on_os_error
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.raft.recovery import damaged
from quorepo.cluster.state.database import fatal_from_sqlite
from quorepo.rpc.node.disk_watch import DiskWatch, is_disk_error
from quorepo.rpc.node.supervisor import ChildSpec, Supervisor
from quorepo.storage.disk.disk_error import FILE_NAME, read_disk_error
from quorepo.storage.errors import FatalError
from quorepo.storage.processes.process import cause_of


def failure(name: str) -> FatalError:
    """As the journal and the state raise it."""
    with pytest.raises(FatalError) as caught:  # noqa: PT012
        if name == "damage":
            raise damaged(Path("segment"), 0, "its checksum is wrong")
        if name.startswith("SQLITE"):
            error = sqlite3.OperationalError("words")
            error.sqlite_errorcode, error.sqlite_errorname = getattr(sqlite3, name), name
            raise fatal_from_sqlite(error, "writing") from error
        with fatal_on_os_error("write", Path("segment")):
            raise OSError(getattr(errno, name), name)
    return caught.value


@pytest.mark.parametrize(
    ("name", "trial", "is_noted"),
    [
        *((name, "", True) for name in ("EIO", "EUCLEAN", "EBADMSG", "damage", "SQLITE_CORRUPT")),
        *((name, "", False) for name in ("EACCES", "EPERM", "ENOMEM", "EFBIG", "ENOENT")),
        ("SQLITE_IOERR_FSYNC", "ENOSPC", True),
        ("SQLITE_IOERR_WRITE", "", True),
        ("SQLITE_IOERR_WRITE", "EDQUOT", False),
        ("SQLITE_IOERR_SHMSIZE", "ENOSPC", False),
        ("SQLITE_IOERR_NOMEM", "", False),
        ("SQLITE_READONLY", "EACCES", False),
        ("SQLITE_CANTOPEN", "", False),  # too many open files
        ("SQLITE_CANTOPEN", "EIO", True),
        ("EROFS", "", False),  # of a file elsewhere
        ("EROFS", "EROFS", True),
    ],
)
def test_only_real_disk_errors_are_recorded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, trial: str, is_noted: bool
) -> None:
    def refuse(**_: object) -> None:
        raise OSError(getattr(errno, trial), trial)

    if trial:
        monkeypatch.setattr(tempfile, "TemporaryFile", refuse)
    cause = cause_of(failure(name))
    assert is_disk_error(cause, tmp_path, was_writable=True) is is_noted
    assert not list(tmp_path.iterdir())
    if trial == "EROFS":
        assert not is_disk_error(cause, tmp_path, was_writable=False), "it was mounted so"


async def test_permission_error_on_a_pack_write_is_not_disk_damage() -> None:
    def refuse() -> None:
        raise PermissionError(errno.EACCES, "a folder of root")

    causes: list[str] = []
    threads = FileThreads(1, lambda error: causes.append(cause_of(error)))
    with pytest.raises(FatalError):
        await threads.write(refuse)
    await threads.close()
    assert causes == ["EACCES"]


def test_failed_journal_reports_its_original_cause_on_later_calls(tmp_path: Path) -> None:
    """Another thread may be the first to end the process."""
    with Journal.open(tmp_path) as journal:
        with pytest.raises(FatalError), journal._ends_journal():
            raise failure("EACCES")
        with pytest.raises(FatalError, match="an earlier error") as later:
            journal.sync()
    assert cause_of(later.value) == "EACCES"


@pytest.mark.parametrize("content", [b"", b"\0\0\xff"])
def test_torn_disk_error_record_still_counts_as_a_disk_error(
    tmp_path: Path, content: bytes
) -> None:
    assert read_disk_error(tmp_path / "new disk") is None
    (tmp_path / FILE_NAME).write_bytes(content)
    assert read_disk_error(tmp_path) == "at an unknown time: the note is damaged"


FAILS_AS_IT_STOPS = """
import errno, os, signal
from quorepo.storage.processes.process import report_io_error, run_child
def main():
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    os.kill(os.getppid(), signal.SIGTERM)
    signal.sigwait({signal.SIGTERM})
    report_io_error(OSError(errno.EIO, "the last sync"))
    signal.pause()  # as an edge that still has requests
run_child("quorepo edge", main)
"""


async def test_disk_error_during_shutdown_is_recorded_and_exits_with_io_error(
    tmp_path: Path,
) -> None:
    (tmp_path / "lock").touch()
    edge = ChildSpec("edge", (sys.executable, "-c", FAILS_AS_IT_STOPS))
    with contextlib.closing(DiskWatch(tmp_path, "127.0.0.1:0", None)) as watch:
        async with asyncio.timeout(10):
            assert await Supervisor([edge], watch=watch).run() == os.EX_IOERR
    assert (read_disk_error(tmp_path) or "").endswith("the last sync")
