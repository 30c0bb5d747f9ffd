"""Runs a command, and ends with it whatever it started: `leave_nothing.py COMMAND [ARGUMENT ...]`.

The nodes of a test's cluster have sessions of their own, so neither Ctrl-C nor a closed terminal
reaches them, and a test that was cut off cannot stop them. The kernel hands every process whose
parent is gone to this one (prctl(2), PR_SET_CHILD_SUBREAPER), so all that the command started,
directly or not, can be found as its children and ended.

Knows nothing of tests. Uses the standard library alone: .ci/run starts with it, when nothing is
installed yet.
"""

import contextlib
import ctypes
import math
import os
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

_PR_SET_CHILD_SUBREAPER = 36
# For the command, to end by itself once it was told to: pytest stops the clusters of its tests and
# says which test it was in. What is left then is killed.
_GRACE_S = 30.0
_POLL_S = 1.0


def keep_orphans(keep: bool = True) -> None:
    """Makes this process the parent of each descendant whose own parent ends."""
    if ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, int(keep), 0, 0, 0):
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_CHILD_SUBREAPER) failed")


def descendants(pid: int) -> Iterator[int]:
    """The processes below `pid` as they are now, parents first, without those that have ended."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # ended while it was looked at
        for task in Path(f"/proc/{pid}/task").iterdir():
            for child in (task / "children").read_text().split():
                if not _has_ended(int(child)):
                    yield int(child)
                yield from descendants(int(child))


def _has_ended(pid: int) -> bool:
    """Is it gone, or does it only wait for its parent to take note?"""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] in "ZX"
    except FileNotFoundError, ProcessLookupError:
        return True


def _reap(command: int) -> int | None:
    """Takes note of all children that have ended; the exit code of `command` if it is one."""
    code = None
    with contextlib.suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == command:
                code = os.waitstatus_to_exitcode(ended[1])
    return code


def _interrupt_group() -> None:
    """Does what Ctrl-C does in a terminal, to the processes below this one."""
    for pid in list(descendants(os.getpid())):
        with contextlib.suppress(ProcessLookupError):
            if os.getpgid(pid) == os.getpgrp():
                os.kill(pid, signal.SIGINT)


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True


def _wait(command: int, ends: set[signal.Signals]) -> tuple[int | None, signal.Signals | None]:
    """Waits until the command has ended, or was told to and does not.

    Returns:
        Its exit code if it has one, and the signal that ended the run if one did.
    """
    told: signal.Signals | None = None
    patience_end = math.inf
    # The kernel tells a closed terminal to the first process in it alone. A shell passes it on;
    # `make` does not when it is the first itself, as in a window that was opened for it.
    watched = signal.SIGHUP in ends and _has_terminal()
    while (code := _reap(command)) is None and time.monotonic() < patience_end:
        got = signal.sigtimedwait({*ends, signal.SIGCHLD}, _POLL_S)
        # After a stop (Ctrl-Z) that outlasts the timeout, Python returns arbitrary bytes.
        number = next((end for end in ends if got and got.si_signo == end), None)
        if number is None and told is None and watched and not _has_terminal():
            number = signal.SIGHUP
        if number is None:
            continue
        if number == told == signal.SIGINT:  # a second Ctrl-C: somebody is in a hurry
            break
        if told is None:
            told, patience_end = number, time.monotonic() + _GRACE_S
            if told != signal.SIGINT:  # that one the terminal sent to everybody
                _interrupt_group()
    return code, told


def _kill_the_rest() -> list[str]:
    """Returns the command lines of those that had to be killed."""
    killed = {}
    while True:
        for pid in list(descendants(os.getpid())):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                command = Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ")
                os.kill(pid, signal.SIGKILL)
                if command:  # else it was ending already
                    killed[pid] = command.decode(errors="replace").strip()
        try:
            os.wait()  # each that ends may leave its children to this process
        except ChildProcessError:
            return list(killed.values())


def main(argv: Sequence[str]) -> int:
    keep_orphans()
    # One that is ignored (by nohup, or in the background of a script) is not for this run.
    ends = {
        number
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
        if signal.getsignal(number) is not signal.SIG_IGN
    }
    signal.pthread_sigmask(signal.SIG_BLOCK, {*ends, signal.SIGCHLD})
    command = os.posix_spawnp(
        argv[0], argv, os.environ, setsigmask=(), setsigdef=(signal.SIGPIPE, signal.SIGXFSZ)
    )
    code, told = _wait(command, ends)
    left = _kill_the_rest()
    if told is None:  # a test forgot them
        for line in left:
            print(f"still ran at the end, and was killed: {line[:200]}", file=sys.stderr)
    else:  # whoever waits for this process sees how it ended
        signal.signal(told, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {told})
        os.kill(os.getpid(), told)
    assert code is not None
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
