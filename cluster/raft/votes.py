"""The vote file: the term a replica has seen and whom it voted for in it (Raft paper, figure 2).

Owns: that both are on the disk before anything said in that term leaves the node, and that they
never go back. One file per group:

    magic, version, term, length of the vote (2^32-1: no vote), vote in UTF-8, crc32 of all before
    it

Replaced whole by write, fsync, rename, fsync of the folder: a crash leaves the old or the new one.
"""

import struct
import zlib
from pathlib import Path

from quorepo.cluster.raft.durable import (
    fatal_on_os_error,
    replace_durably,
    sync_directory,
)
from quorepo.storage.disk.presence import exists
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.storage.errors import FatalError

FORMAT_VERSION = 1
REPLACE = "votes.replace"  # the prefix of its failpoints

_MAGIC = b"quorepoV"
_FIXED = struct.Struct("<8sIQI")  # magic, version, term, length of the vote
_CRC = struct.Struct("<I")
_NO_VOTE = 0xFFFF_FFFF


class VoteFile:
    """Stores a replica's current Raft term and vote durably. Only the Raft thread uses it."""

    def __init__(self, path: Path) -> None:
        """Reads `path`; a file that is not there is term 0 without a vote.

        The folder is synced first: a process that was killed after the rename, and before its
        sync, left a file that can be read and may be gone after a power cut.

        Raises:
            FatalError: damaged or unreadable (EXIT_IO_ERROR), or of a newer format (EXIT_CONFIG).
        """
        self.path = path
        self.term = 0  # the highest term that this replica has seen
        self.voted_for: str | None = None  # the replica that got the vote in `term`
        with fatal_on_os_error("read", path):
            self.exists = exists(path)
            if self.exists:
                sync_directory(path.parent)
            data = path.read_bytes() if self.exists else None
        if data is not None:
            self.term, self.voted_for = self._decode(data)

    def store(self, term: int, voted_for: str | None) -> None:
        """Stores the term and the vote durably. Does nothing when they are stored already.

        Raises:
            FatalError: EXIT_IO_ERROR when it may not be durable; EXIT_BUG for a term that falls
                and for a second vote in one term.
        """
        if self.exists and (term, voted_for) == (self.term, self.voted_for):
            return
        if term < self.term:
            raise FatalError(f"term {term} is older than term {self.term} in {str(self.path)!r}")
        if term == self.term and self.voted_for not in (None, voted_for):
            raise FatalError(
                f"{voted_for!r} cannot have the vote of term {term} in {str(self.path)!r}: "
                f"{self.voted_for!r} has it"
            )
        replace_durably(self.path, [_encode(term, voted_for)], REPLACE)
        self.exists = True
        self.term = term
        self.voted_for = voted_for

    def _decode(self, data: bytes) -> tuple[int, str | None]:
        body, crc = data[: -_CRC.size], data[-_CRC.size :]
        if len(body) < _FIXED.size or zlib.crc32(body) != _CRC.unpack(crc)[0]:
            raise self._damaged("its checksum is wrong")
        magic, version, term, length = _FIXED.unpack_from(body)
        if magic != _MAGIC:
            raise self._damaged("it does not begin as a vote file does")
        if version > FORMAT_VERSION:
            raise FatalError(
                f"vote file {str(self.path)!r} has format version {version}, and this program "
                f"knows up to {FORMAT_VERSION}; start this node with the release that wrote it, or "
                "a newer one",
                exit_code=FatalError.EXIT_CONFIG,
            )
        vote = body[_FIXED.size :]
        if length == _NO_VOTE and not vote:
            return term, None
        if length != len(vote):
            raise self._damaged(f"it has {len(vote)} bytes of a vote of {length}")
        return term, vote.decode()

    def _damaged(self, what: str) -> FatalError:
        return FatalError(
            f"vote file {str(self.path)!r} is damaged: {what}; without it this node could vote "
            f"twice in a term: check the disk; {advice_to_empty(is_damaged=True)}, "
            "and let it rejoin",
            exit_code=FatalError.EXIT_IO_ERROR,
        )


def _encode(term: int, voted_for: str | None) -> bytes:
    vote = b"" if voted_for is None else voted_for.encode()
    length = _NO_VOTE if voted_for is None else len(vote)
    body = _FIXED.pack(_MAGIC, FORMAT_VERSION, term, length) + vote
    return body + _CRC.pack(zlib.crc32(body))
