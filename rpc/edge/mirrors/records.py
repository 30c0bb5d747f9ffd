"""A mirror with its replicated state, and the outcome of one run."""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Collection
from typing import Literal

import msgspec

from quorepo.cluster.state.mirror_lookups import MirrorRow
from quorepo.rpc.edge.access import mirror_records
from quorepo.rpc.edge.access.mirror_records import MirrorRecord, decoded, digest_of
from quorepo.rpc.edge.access.ref_patterns import compile_patterns
from quorepo.rpc.edge.imports.fetching import Source
from quorepo.rpc.edge.request.rights import Place

Direction = Literal["pull", "push"]
PULL: Direction = "pull"
PUSH: Direction = "push"


class State(msgspec.Struct, frozen=True):
    """What the recorded runs have left. Times in Unix ms."""

    success_ms: int = 0
    error_ms: int = 0
    last_error: str = ""
    is_failing: bool = False
    left_alone: tuple[tuple[str, str], ...] = ()  # the first names, with reasons
    left_alone_count: int = 0
    kept: tuple[bytes, ...] | None = None  # as in `Outcome`
    answered: int = 0  # the log index of the last request for a run that was served
    node: str = ""
    warning: str = ""  # these three as in `Outcome`
    loss: bytes = b""
    diverged: tuple[bytes, ...] = ()

    @property
    def is_troubled(self) -> bool:
        """Whether an admin must look at the mirror."""
        return bool(self.is_failing or self.left_alone_count or self.warning)


@dataclasses.dataclass(frozen=True, slots=True)
class Outcome:
    """What a run did that reached its end."""

    changed: int = 0  # refs
    left_alone: dict[bytes, str] = dataclasses.field(default_factory=dict)  # reasons by ref
    # Of a pull: the refs that hold commits of this side's own. None: any ref may.
    kept: tuple[bytes, ...] | None = None
    warning: str = ""  # why the copy is incomplete
    loss: bytes = b""  # names the set of the missing LFS files, unless an admin has accepted it
    diverged: tuple[bytes, ...] = ()  # the first of a pull's refs that stay for that reason


@dataclasses.dataclass(frozen=True, slots=True)
class Mirror:
    """One mirror as the directory had it at one moment."""

    path: str
    repository_id: str
    name: str
    record: MirrorRecord
    digest: bytes
    state: State
    asked: int

    @classmethod
    def of(cls, row: MirrorRow) -> Mirror:
        """Reads a row."""
        state = msgspec.json.decode(row.state, type=State) if row.state else State()
        record, digest = decoded(row.record), digest_of(row.record)
        return cls(row.path, row.repository_id, row.name, record, digest, state, row.asked)

    @property
    def key(self) -> tuple[str, str]:
        """Stays the same through renames."""
        return self.repository_id, self.name

    @property
    def direction(self) -> Direction:
        """Pull or push."""
        return PULL if self.name == mirror_records.PULL else PUSH

    @property
    def place(self) -> Place:
        """Its repository."""
        return Place(self.path, self.repository_id)

    @property
    def url(self) -> str:
        """Of the other server."""
        return self.record.url

    @property
    def source(self) -> Source:
        """The other server, with the credential."""
        return Source(self.record.url, self.record.authorization)

    @property
    def overwrite(self) -> bool:
        """Whether it may overwrite a ref that has diverged."""
        return self.record.overwrite

    def matches(self, ref: bytes) -> bool:
        """Whether its patterns choose this full name."""
        return self.record.matcher.match(ref) is not None

    def unmatched(self, refs: Collection[bytes]) -> str:
        """A warning that names the patterns which choose none of the sender's refs; else empty."""
        idle = [
            repr(pattern)
            for pattern in self.record.refs
            if not any(map(compile_patterns(pattern, with_tags=True).match, refs))
        ]
        if not idle:
            return ""
        sender = "the source" if self.direction == PULL else "the repository"
        advice = "if that is a mistake, add the mirror anew with one --ref for each pattern"
        return f"no ref of {sender} matches {', '.join(idle)}; {advice}"


def name_of(direction: Direction, url: str) -> str:
    """The name under which a mirror is stored, and which the history shows."""
    if direction == PULL:
        return mirror_records.PULL
    return f"push-{hashlib.sha256(url.encode()).hexdigest()[:16]}"
