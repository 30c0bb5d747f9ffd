"""Measures how far the reader of a pipe is behind."""

import sys

if sys.platform != "win32":  # the client imports this with the logging, but never calls it
    import fcntl
    import termios


def unread_bytes(pipe: int) -> int:
    """Returns the number of bytes in a pipe, given either of its ends. Source: pipe(7)."""
    return int.from_bytes(fcntl.ioctl(pipe, termios.FIONREAD, bytes(4)), sys.byteorder)
