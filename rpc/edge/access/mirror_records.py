"""A mirror as the directory stores it. It lies here because a pull mirror shuts its refs."""

from __future__ import annotations

import hashlib
import re

import msgspec

from quorepo.rpc.edge.access.ref_patterns import compile_patterns

PULL = "pull"  # the name of a repository's only pull mirror
_ALL = ("refs/heads/*", "refs/tags/*")


class MirrorRecord(msgspec.Struct, frozen=True):
    """See `Mirror` in protos/quorepo/v1/mirror.proto."""

    url: str
    authorization: str
    refs: tuple[str, ...]
    overwrite: bool
    interval_s: float
    owner: bytes  # see owners.py
    timeline: int  # in which it was added or resumed
    request_id: str  # that stored it, so that no two records are equal
    accepted_loss: bytes = b""  # the `loss` of its state when an admin accepted that

    def __repr__(self) -> str:
        return f"MirrorRecord({self.url!r})"

    @property
    def patterns(self) -> tuple[str, ...]:
        """Its patterns, or those of all branches and tags."""
        return self.refs or _ALL

    @property
    def matcher(self) -> re.Pattern[bytes]:
        """Matches the full names of its refs."""
        return compile_patterns(*self.patterns, with_tags=True)


def decoded(record: bytes) -> MirrorRecord:
    """Reads a stored record."""
    return msgspec.json.decode(record, type=MirrorRecord)


def digest_of(record: bytes) -> bytes:
    """Names one version of one mirror."""
    return hashlib.sha256(record).digest()
