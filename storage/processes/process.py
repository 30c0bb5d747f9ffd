"""Start and exit of a node's processes: each dies with its parent and ends with a clear message.

Owns the exit codes. Must not import anything heavy: it runs before everything else.
"""

import contextlib
import ctypes
import errno
import json
import os
import resource
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import IO

from quorepo.storage.errors import NO_SPACE, ConfigError, FatalError, QuorepoError
from quorepo.storage.processes.garbage import collect_regularly, reduce_gc_frequency
from quorepo.storage.processes.heartbeat import connect_heartbeat
from quorepo.storage.processes.logs import print_error
from quorepo.storage.processes.sampler import start_profiler_thread

EXIT_OK = 0
EXIT_UNAVAILABLE = 69  # sysexits.h EX_UNAVAILABLE: the machine lacks an address, for now
EXIT_ALREADY_RUNNING = 75  # sysexits.h EX_TEMPFAIL: the same node runs already

PARENT_VARIABLE = "QUOREPO_PARENT_PID"
REPORTS_VARIABLE = "QUOREPO_REPORTS_FD"  # a pipe to the supervisor
LISTENING_VARIABLE = "QUOREPO_LISTENING_FD"  # another one, for `report_listening`
DAMAGE = "damage"  # the cause of an I/O error that no call reported: the disk gave wrong data
RESTART_OTHERS_SIGNAL = signal.SIGUSR1  # from the core to the supervisor
_REPORT_CHARACTERS = 330  # as JSON, at most 12 bytes each: a pipe takes 4096 bytes in one piece
_PR_SET_PDEATHSIG = 1
_ALLOW_WRITES = "check the mount; under systemd, add the folder to ReadWritePaths= of the unit"

_reports: list[tuple[str, int]] = []  # this process's name and its pipe, if it has one


def die_with_parent(parent: int | None = None) -> None:
    """Makes the kernel kill this process, with SIGKILL, the moment its parent is gone.

    Called first thing in a child, on its main thread. The parent's process id comes in `parent`
    or in `PARENT_VARIABLE`, so that a parent that died before the call is noticed too. SIGINT and
    SIGHUP are ignored from here on: they reach the whole process group, and the parent alone
    decides when its children stop. Without prctl (not Linux) only the check is done.

    The kernel sends the signal when the *thread* that started this process ends: start children
    from a thread that lives as long as the process.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    expected = parent or int(os.environ.pop(PARENT_VARIABLE, "0")) or os.getppid()
    prctl = getattr(ctypes.CDLL(None, use_errno=True), "prctl", None)
    if prctl is not None and prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG) failed")
    if os.getppid() != expected:
        os._exit(EXIT_OK)


def shared_file(name: str) -> IO[bytes]:
    """Creates an unnamed file in memory. On a full disk, a write to a mapped page would end the
    process."""
    if hasattr(os, "memfd_create"):
        return open(os.memfd_create(f"quorepo-{name}"), "r+b")
    import tempfile  # workers never need it

    return tempfile.TemporaryFile()


def raise_oom_score() -> None:
    """Makes this process the kernel's first choice when the machine runs out of memory."""
    with contextlib.suppress(OSError):  # only Linux has it
        Path("/proc/self/oom_score_adj").write_text("1000")


def run_process(name: str, main: Callable[[], int | None]) -> int:
    """Runs a process's `main`, and converts its result or a known error into an exit code, with a
    message on standard error for an error.

    Returns:
        What `main` returned (None is 0), 78 for a wrong configuration or an address in use, the
        code of a `FatalError`, 73 for a full disk, 74 for a disk that fails or a forbidden file.
        Anything else propagates: Python prints the traceback and exits with 1.
    """
    try:
        return main() or EXIT_OK
    except ConfigError as error:
        print_error(f"{name}: {error}")
        return FatalError.EXIT_CONFIG
    except OSError as error:
        known = _exit_code_and_advice(error)
        if known is None:
            raise
        exit_code, advice = known
        report_io_error(error)  # does nothing unless the disk has failed
        print_error(f"{name}: {error}; {advice}")
        return exit_code
    except FatalError as error:
        report_io_error(error)
        print_error(f"{name}: {error}")
        return error.exit_code


def _exit_code_and_advice(error: OSError) -> tuple[int, str] | None:
    """Returns the exit code and the advice for an error that an operator can fix; else None."""
    if FatalError.exit_code_of(error) == FatalError.EXIT_IO_ERROR:
        advice = _ALLOW_WRITES if error.errno == errno.EROFS else "check the disk"
        return FatalError.EXIT_IO_ERROR, advice
    if isinstance(error, PermissionError) and error.filename:
        return FatalError.EXIT_IO_ERROR, "give the node's user access to it"
    if error.errno in NO_SPACE:
        return FatalError.EXIT_NO_SPACE, "free space or enlarge the disk"
    if error.errno == errno.EADDRINUSE:
        return FatalError.EXIT_CONFIG, "stop what listens there or choose another address"
    return None


def run_child(name: str, main: Callable[[], int | None]) -> int:
    """Sets up a child of the supervisor, runs `main` with `run_process`, and returns the exit code.
    Lifts the soft limit on open files to the hard limit."""
    die_with_parent()
    sys.excepthook = print_traceback
    if pipe := os.environ.pop(REPORTS_VARIABLE, ""):
        os.set_inheritable(int(pipe), False)
        _reports.append((name.removeprefix("quorepo "), int(pipe)))
    connect_heartbeat()
    reduce_gc_frequency()
    # The thread inherits the mask, so a signal never goes to it instead of the main thread.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    threading.Thread(target=collect_regularly, name="garbage", daemon=True).start()
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    start_profiler_thread(name.removeprefix("quorepo "))
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    return run_process(name, main)


def print_traceback(_kind: object, error: BaseException, _traceback: object) -> None:
    """Prints an uncaught exception to standard error, with a priority prefix if that goes to
    systemd's journald. It fits `sys.excepthook`.
    """
    print_error("".join(traceback.format_exception(error)))


def report_listening() -> None:
    """Notifies the supervisor, if there is one, that this process has bound its ports."""
    if pipe := os.environ.pop(LISTENING_VARIABLE, ""):
        os.write(int(pipe), b"1")
        os.close(int(pipe))


def restart_other_processes() -> None:
    """Has the supervisor, if there is one, restart all processes of the node except the core."""
    if _reports:
        os.kill(os.getppid(), RESTART_OTHERS_SIGNAL)


def report_io_error(error: BaseException) -> None:
    """Notifies the supervisor if `error` is a fatal disk I/O error (exit code EXIT_IO_ERROR). Never
    waits.

    The supervisor then kills all processes of the node, and logs the error itself.
    """
    if FatalError.exit_code_of(error) != FatalError.EXIT_IO_ERROR:
        return
    what = str(error).partition(";")[0][:_REPORT_CHARACTERS]  # without the advice
    for name, pipe in _reports:
        line = json.dumps([name, cause_of(error), what])
        with contextlib.suppress(BlockingIOError):  # the pipe is full of earlier reports
            os.write(pipe, f"{line}\n".encode())


def cause_of(error: BaseException) -> str:
    """Returns a short name for an error's cause: the errno name, the SQLite error name or a
    QuorepoError's reason, or else `DAMAGE`, which means that the disk returned wrong data.
    """
    if isinstance(error, OSError):
        return errno.errorcode.get(error.errno or 0, type(error).__name__)
    if isinstance(error, QuorepoError):
        return error.reason
    if name := getattr(error, "sqlite_errorname", ""):
        return name
    return DAMAGE if error.__cause__ is None else cause_of(error.__cause__)
