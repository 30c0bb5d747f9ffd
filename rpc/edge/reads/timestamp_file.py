"""Stores when this node last heard from a majority, so that the time survives a restart of the
edge.
"""

import asyncio
import logging
import os
from pathlib import Path

from quorepo.storage.disk.layout import overwrite
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

MAJORITY_SEEN = "majority-seen"  # in the data directory: the node has all writes from before
_DIGITS = 16  # the file is overwritten in place
# A time that begins with a plus sign is rounded down to a multiple of this, which reveals any one
# wrong digit. Releases before 0.12.0 wrote no sign.
_STEP_MS = 11


class TimestampFile:
    """A small file that keeps one timestamp across restarts.

    The file may hold an earlier time than the last write, but never a later time.
    """

    def __init__(self, file: Path) -> None:
        self._file = file

    def read(self) -> int:
        """Returns the stored Unix time in ms; 0 if there is none, or the file is damaged.

        Blocks.
        """
        try:
            text = self._file.read_bytes()
            time_ms = int(text)
        except OSError, ValueError:
            return 0
        return 0 if text.startswith(b"+") and time_ms % _STEP_MS else time_ms

    async def write(self, time_ms: int) -> None:
        """Overwrites the timestamp in place, so that it also works on a full disk. A failure is
        only logged.
        """
        try:
            await asyncio.to_thread(self._write, time_ms)
        except OSError as error:
            log.warning(
                "cannot record when a majority was last seen",
                extra=fields(path=str(self._file), error=str(error)),
            )

    def _write(self, time_ms: int) -> None:
        file = os.open(self._file, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            overwrite(file, b"%+0*d\n" % (_DIGITS, time_ms - time_ms % _STEP_MS))
        finally:
            os.close(file)
