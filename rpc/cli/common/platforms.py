"""What the command does differently on Windows and macOS, and in a locale without UTF-8."""

import contextlib
import errno
import io
import os
import sys
from collections.abc import Iterator
from typing import Any

from quorepo.rpc.cli.common.failures import EXIT_USAGE, Failure


def require_linux(what: str = "this command", exit_code: int = EXIT_USAGE) -> None:
    """Raises Failure unless this system is Linux. Call it before importing a node's code."""
    if sys.platform != "linux":
        raise Failure(
            f"{what} is for a node's machine, and a node runs on Linux only",
            conclusion="nothing was tried",
            exit_code=exit_code,
        )


def buffer_output() -> None:
    """Gives standard output a line buffer if `PYTHONUNBUFFERED` has removed its buffer.

    Python ignores a short write to an unbuffered stream, so a full disk would truncate the output
    without an error.
    """
    old = sys.stdout
    if isinstance(old, io.TextIOWrapper) and isinstance(old.buffer, io.RawIOBase):
        file = io.BufferedWriter(old.buffer)
        sys.stdout = io.TextIOWrapper(file, old.encoding, old.errors, line_buffering=True)


def escape_unencodable_output() -> None:
    """Makes standard output escape the characters that the locale lacks, instead of failing."""
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "strict":
        sys.stdout.reconfigure(errors="backslashreplace")


@contextlib.contextmanager
def explain_undecodable_input() -> Iterator[None]:
    """Converts a UnicodeEncodeError in the `with` body into a readable Failure, if its cause is
    input whose bytes are invalid in the locale's encoding.

    They cannot be refused earlier, because they are valid in the names of files.
    """
    try:
        yield
    except UnicodeEncodeError as error:
        character = error.object[error.start]
        if not "\udc80" <= character <= "\udcff":  # how Python keeps such a byte (PEP 383)
            raise

        # The value itself may be a secret.
        byte = character.encode(errors="surrogateescape").hex()
        encoding = sys.getfilesystemencoding().upper()
        raise Failure(
            f"an argument or other input is not valid {encoding}: it has the byte 0x{byte}",
            next_step="convert it, or set LC_ALL to a locale with its encoding",
        ) from error


def use_unix_streams() -> None:
    """Makes redirected output on Windows UTF-8 with LF.

    Python would write the ANSI code page, which lacks most characters, and a CR after each token.
    """
    if sys.platform == "win32":
        if sys.stdout and not sys.stdout.isatty():
            pipe = io.BufferedWriter(_Pipe(sys.stdout.fileno(), "w", closefd=False))
            sys.stdout = io.TextIOWrapper(pipe, "utf-8")
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                newline = None if stream.isatty() else "\n"  # NUL counts as a terminal
                stream.reconfigure(encoding="utf-8", errors="backslashreplace", newline=newline)


class _Pipe(io.FileIO):
    """An output that raises BrokenPipeError when its reader is gone. Windows reports EINVAL."""

    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno == errno.EINVAL and not os.path.isfile(self.fileno()):
                raise BrokenPipeError(errno.EPIPE, "Broken pipe") from error
            raise
