"""Handles disk read errors in memory-mapped files, which would otherwise kill the process with
SIGBUS.

Where `read` fails with EIO, a mapping kills the process with SIGBUS, and Python cannot recover from
that. So a file that is about to be hashed is read once before. For the other reads, the dying
process reports the file, and its successors read that file without a mapping.
"""

import contextlib
import ctypes
import logging
import mmap
import os
import re
import signal
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO, overload

from quorepo.storage.disk.layout import DERIVED_KINDS, GroupLayout
from quorepo.storage.disk.unreadable_packs import (
    expire_open_files,
    note_unreadable,
    unmapped_marker,
)
from quorepo.storage.errors import BAD_BLOCK
from quorepo.storage.processes.logs import fields, print_error

log = logging.getLogger(__name__)

_READ_BYTES = 256 * 1024
_STORED_FILE = re.compile(r"(.*)/groups/(\d+)/.*([0-9a-f]{64})\.(\w+)")
_REPORT_TIMEOUT_S = 5
_SA_SIGINFO = 4
_KNOWN_MACHINES = ("x86_64", "aarch64")  # glibc and musl have the structures below there


def read_into_page_cache(file: BinaryIO) -> None:
    """Reads the rest of a file into the page cache. Raises OSError for an unreadable block."""
    while file.read(_READ_BYTES):
        pass


def map_derived(path: Path) -> mmap.mmap | None:
    """Reads and mmaps a rebuildable file, such as a pack's commit graph, or returns None. Deletes
    it if it has an unreadable block.
    """
    try:
        with path.open("rb") as file:
            read_into_page_cache(file)
            if file.tell():
                return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        path.unlink()  # a power cut often leaves an empty file, which mmap refuses
    except FileNotFoundError:
        pass
    except OSError as error:
        log.warning("derived file can't be read", extra=fields(path=path, error=error))
        if error.errno in BAD_BLOCK:
            discard_derived(path)
    return None


def discard_derived(path: Path) -> None:
    """Deletes a damaged rebuildable file, such as a pack's commit graph, and makes the processes
    that have mapped it unmap it.
    """
    with contextlib.suppress(OSError):  # another process was quicker
        path.unlink()
        if found := _STORED_FILE.fullmatch(str(path)):
            expire_open_files(GroupLayout(Path(found[1]), int(found[2])))


class UnmappedFile:
    """A slow substitute for a read-only mmap, which raises an exception on a read error instead of
    causing a SIGBUS.
    """

    def __init__(self, file: BinaryIO, error_at: Callable[[int, str], Exception]) -> None:
        """`error_at` makes the exception for a failed read from its offset and its reason."""
        self._descriptor = os.dup(file.fileno())
        weakref.finalize(self, os.close, self._descriptor)
        self._size = os.fstat(self._descriptor).st_size
        self._error_at = error_at

    def __len__(self) -> int:
        return self._size

    @overload
    def __getitem__(self, place: int) -> int: ...
    @overload
    def __getitem__(self, place: slice) -> bytes: ...
    def __getitem__(self, place: int | slice) -> int | bytes:
        if isinstance(place, int):
            return self[place : place + 1][0]

        start, stop, _ = place.indices(self._size)
        try:
            data = os.pread(self._descriptor, max(0, stop - start), start)
        except OSError as error:
            raise self._error_at(start, str(error.strerror)) from error
        if len(data) < stop - start:
            raise self._error_at(start + len(data), "the file cannot be read from here")
        return data


class _SignalInfo(ctypes.Structure):
    _fields_ = (("codes", ctypes.c_int * 3), ("address", ctypes.c_size_t))


_Handler = ctypes.CFUNCTYPE(None, ctypes.c_int, ctypes.POINTER(_SignalInfo), ctypes.c_void_p)


class _SignalAction(ctypes.Structure):
    _fields_ = (
        ("handler", _Handler),
        ("mask", ctypes.c_byte * 128),
        ("flags", ctypes.c_int),
        ("restorer", ctypes.c_void_p),
    )


def report_bus_errors() -> None:
    """Makes this process report the file that causes a SIGBUS, before it dies of that signal.

    A handler of the `signal` module would never run, because the faulting instruction repeats until
    the process ends. It would not get the address either.
    """
    if os.uname().machine not in _KNOWN_MACHINES:
        return
    action = _SignalAction(handler=_handler, flags=_SA_SIGINFO)
    if ctypes.CDLL(None, use_errno=True).sigaction(signal.SIGBUS, ctypes.byref(action), None):
        raise OSError(ctypes.get_errno(), "sigaction(SIGBUS) failed")


def _on_bus_error(number: int, info: ctypes._Pointer[_SignalInfo], _context: int) -> None:
    # Python can run here, unlike in most signal handlers: the signal interrupts a thread that
    # copies or hashes mapped bytes, never the allocator, and that thread does not continue.
    libc = ctypes.PyDLL(None)
    try:
        signal.alarm(_REPORT_TIMEOUT_S)  # ends the process if the disk hangs
        if path := _file_at(info.contents.address):
            _report(path)
    finally:
        libc.signal(number, None)  # the default action
        libc["raise"](number)


_handler = _Handler(_on_bus_error)


def _file_at(address: int) -> str:
    """Returns the path of the file that is mapped at an address; empty if there is none."""
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        columns = line.split(maxsplit=5)
        start, end = (int(digits, 16) for digits in columns[0].split(b"-"))
        if start <= address < end:
            return os.fsdecode(b"".join(columns[5:]))
    return ""


def _report(path: str) -> None:
    """Starts the repair of a pack, index or derived file, and keeps others from mapping it."""
    print_error(f"quorepo: cannot read a block of {path}; check the disk")
    found = _STORED_FILE.fullmatch(path)
    if found is None:  # also if it was replaced meanwhile: the path then ends with "(deleted)"
        return

    if found[4] in DERIVED_KINDS:
        discard_derived(Path(path))
        return

    layout = GroupLayout(Path(found[1]), int(found[2]))
    digest = bytes.fromhex(found[3])
    note_unreadable(layout, digest)
    unmapped_marker(layout, digest).touch()
    expire_open_files(layout)
