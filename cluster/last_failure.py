"""Records why the core last exited, in the file `last-failure.json`, for health and `doctor`.

A core that fails at every start answers no call, so the file is the only evidence. It holds an
error's type and place, but never its text, which may quote a secret or a user's content. It only
informs: nothing is decided by it, it is not synced, and a damaged file counts as none.

A record of a failing entry ends once that entry is applied. Any other ends once a core has run for
a minute.
"""

import asyncio
import contextlib
import dataclasses
import enum
import errno
import logging
import os
import sqlite3
import threading
import time
from collections.abc import Callable
from pathlib import Path

from quorepo.cluster.state.failing_entry import FailingEntry, cause_of
from quorepo.internal.v1 import core_pb2
from quorepo.storage.disk.checked_json import decode_checked, encode_checked
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.machine import THREADS_MIN

log = logging.getLogger(__name__)

FILE_NAME = "last-failure.json"
_STABLE_AFTER_S = 60.0
_POLL_INTERVAL_S = 0.25


class Cause(enum.StrEnum):
    """Why a core exited. The values are stored."""

    ENTRY = "entry"
    THREADS = "threads"
    FILES = "files"
    MEMORY = "memory"
    OTHER = "other"


_LACKS = {
    Cause.THREADS: "it could not start a thread",
    Cause.FILES: "it could not open another file",
    Cause.MEMORY: "it ran out of memory",
}
_NEXT_STEPS: dict[str, str] = {
    Cause.ENTRY: (
        "keep every disk; a restart fails at the same entry. Run a release without this bug on "
        'every node; see "An entry cannot be applied" in docs/recovery.md'
    ),
    Cause.THREADS: (
        f"on every node, allow at least {THREADS_MIN} processes and threads (TasksMax=, ulimit -u, "
        "or the container's limit of pids), and restart it"
    ),
    Cause.FILES: "on every node, set LimitNOFILE=65536 or ulimit -n 65536, and restart it",
    Cause.MEMORY: "give every node more memory, and restart it; see docs/sizing.md",
}


def next_step(cause: str) -> str:
    """Returns the advice to an operator about a core that exited for this cause."""
    return _NEXT_STEPS.get(cause, 'search its log for "fatal error", and report that as a bug')


@dataclasses.dataclass(frozen=True, slots=True)
class Failure:
    """A core's fatal error. The field names are the keys in the file.

    `group` and `index` are those of the failing entry; `index` is 0 for any other cause.
    """

    cause: str
    why: str
    cluster_id: str
    version: str
    time_s: int
    group: int = 0
    index: int = 0

    @classmethod
    def of(cls, error: BaseException, cluster_id: str, version: str) -> Failure:
        """Builds the record of a fatal error, with the current time."""
        context = cluster_id, version, int(time.time())
        if entry := FailingEntry.find_in(error):
            return cls(Cause.ENTRY, str(entry), *context, entry.group, entry.index)

        while (cause := exhausted_resource(error)) is None and error.__cause__ is not None:
            error = error.__cause__
        if cause is not None:
            return cls(cause, _LACKS[cause], *context)
        return cls(Cause.OTHER, f"it raised {cause_of(error)}", *context)

    @property
    def text(self) -> str:
        """The failure as a phrase for messages: "exited because ..."."""
        when = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(self.time_s))
        return f"exited because {self.why} (quorepo {self.version}, at {when})"

    def message(self) -> core_pb2.CoreFailure:
        """Returns the failure as a part of the node's status."""
        return core_pb2.CoreFailure(
            is_entry=self.cause == Cause.ENTRY, text=self.text, next_step=next_step(self.cause)
        )


def exhausted_resource(error: BaseException) -> Cause | None:
    """Returns the resource that ran out (files, memory or threads), if `error` says so."""
    code = error.errno if isinstance(error, OSError) else None
    if code in (errno.EMFILE, errno.ENFILE):
        return Cause.FILES
    is_sqlites = getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_NOMEM
    if isinstance(error, MemoryError) or code == errno.ENOMEM or is_sqlites:
        return Cause.MEMORY
    # Python gives this error neither a type nor a code of its own.
    if isinstance(error, RuntimeError) and error.args == ("can't start new thread",):
        return Cause.THREADS
    return None


def read_failure(data_dir: Path) -> Failure | None:
    """Returns the core's last fatal error from `last-failure.json`; None if that file is missing or
    unreadable.
    """
    try:
        stored = decode_checked((data_dir / FILE_NAME).read_bytes())
        return Failure(**{one.name: stored[one.name] for one in dataclasses.fields(Failure)})
    except OSError, ValueError, KeyError:
        return None


class FailureRecord:
    """Writes `last-failure.json` at a fatal error, and removes it once the core has recovered."""

    def __init__(self, data_dir: Path, version: str, cluster_id: Callable[[], str]) -> None:
        self._path = data_dir / FILE_NAME
        self._version = version
        self._cluster_id = cluster_id
        # For the record, in case the process has run out of descriptors.
        self._spare = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
        self._lock = threading.Lock()
        self._has_failed = False

        found = read_failure(data_dir)
        # A recovery or a restore gives the cluster another id, and another log.
        self.current = found if found and found.cluster_id == cluster_id() else None

    def record(self, error: BaseException) -> None:
        """Writes the core's fatal error to `last-failure.json`. Any thread may call it; only the
        first call counts.
        """
        with self._lock:  # a second thread must not end the process during the write
            if self._has_failed:
                return
            self._has_failed = True
            os.close(self._spare)

            failure = Failure.of(error, self._cluster_id(), self._version)
            is_entry_ahead = self.current is not None and self.current.index > 0
            if failure.index or not is_entry_ahead:
                self._write(failure)

    def _write(self, failure: Failure) -> None:
        unfinished = self._path.with_suffix(".new")
        try:
            unfinished.write_bytes(encode_checked(dataclasses.asdict(failure), indent=2))
            unfinished.rename(self._path)
        except OSError as problem:
            log.warning("could not record the fatal error", extra=fields(error=str(problem)))

    async def clear_when_resolved(self, applied_index: Callable[[int], int]) -> None:
        """Removes `last-failure.json` once the log entry at which the core failed is applied, or
        after a minute if the failure names no entry.
        """
        if (failure := self.current) is not None:
            if not failure.index:
                await asyncio.sleep(_STABLE_AFTER_S)
            while applied_index(failure.group) < failure.index:  # noqa: ASYNC110
                await asyncio.sleep(_POLL_INTERVAL_S)

        self.current = None
        await asyncio.to_thread(self._remove)

    def _remove(self) -> None:
        with self._lock, contextlib.suppress(OSError):  # the next start tries again
            if not self._has_failed:
                self._path.unlink()
