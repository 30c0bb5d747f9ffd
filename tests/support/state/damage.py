"""Damages SQLite files as a bad disk does.

Use these on files that this process has not opened with SQLite: closing another descriptor of a
file drops the process's locks.
"""

import contextlib
import random
import sqlite3
from pathlib import Path

PAGE_BYTES = 4096
HEADER_BYTES = 100  # at the start of page 1


def pages_by_name(path: Path) -> dict[str, list[int]]:
    """Returns the numbers of the pages that hold rows, for each table and index that has any."""
    pages: dict[str, list[int]] = {}
    with contextlib.closing(sqlite3.connect(path)) as connection:
        query = "SELECT name, pageno FROM dbstat WHERE ncell OR payload"
        for name, number in connection.execute(query):
            pages.setdefault(name.replace("sqlite_master", "sqlite_schema"), []).append(number)
    return pages


def page_of(content: bytes, number: int) -> bytes:
    """Returns a page of a file's content; zeros if the file ends before it. The first is 1."""
    return content[(number - 1) * PAGE_BYTES : number * PAGE_BYTES].ljust(PAGE_BYTES, b"\0")


def flip_bit(path: Path, offset: int, bit: int = 0) -> None:
    """Inverts one bit of the byte at an offset."""
    with path.open("r+b") as file:
        file.seek(offset)
        (byte,) = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ 1 << bit]))


def flip_bit_in_page(path: Path, number: int, rng: random.Random) -> None:
    """Inverts a random bit of a page. It spares zero bytes, which are mostly unused, and the
    file's header."""
    page = page_of(path.read_bytes(), number)
    used = [at for at in range(HEADER_BYTES if number == 1 else 0, PAGE_BYTES) if page[at]]
    flip_bit(path, (number - 1) * PAGE_BYTES + rng.choice(used), rng.randrange(8))


def zero_page(path: Path, number: int) -> None:
    """Overwrites a page with zeros."""
    lose_write(path, number, b"")


def lose_write(path: Path, number: int, earlier: bytes) -> None:
    """Resets a page to what it was when the file had the content `earlier`."""
    with path.open("r+b") as file:
        file.seek((number - 1) * PAGE_BYTES)
        file.write(page_of(earlier, number))
