"""Defines a mirror's settings and replicated status, and the result of one run."""

import dataclasses
import enum
import hashlib
from collections.abc import Callable, Collection
from typing import Literal

import msgspec

from quorepo.cluster.state.lookups.mirrors import MirrorRow
from quorepo.rpc.edge.access import mirror_records
from quorepo.rpc.edge.access.mirror_records import MirrorRecord, decoded, digest_of
from quorepo.rpc.edge.access.ref_patterns import compile_patterns
from quorepo.rpc.edge.request.rights import Resource
from quorepo.rpc.features.imports.fetching import Source

Direction = Literal["pull", "push"]
PULL: Direction = "pull"
PUSH: Direction = "push"
READ_PRECISION = 0.1  # of `State.read_ms`, as a share of the time after which a mirror expires
UNCOUNTED = b"?"  # the loss of a run that could not count it; no admin can accept it
HEAD = b"HEAD"
_REFS_NAMED_MAX, TEXT_CHARACTERS_MAX = 20, 500  # in a state


class OwnRefs(enum.Enum):
    """Whether a pull mirror has refs with local commits, which did not come from its source."""

    UNKNOWN = enum.auto()  # any ref may have some
    NONE = enum.auto()
    LISTED = enum.auto()

    @classmethod
    def of(cls, kept: tuple[bytes, ...] | None) -> OwnRefs:
        """Classifies a pull mirror's stored list of refs with local commits (`State.kept`) as
        unknown, empty or not empty.
        """
        return cls.UNKNOWN if kept is None else cls.LISTED if kept else cls.NONE


class Behind(msgspec.Struct, frozen=True):
    """The upstream server's values of the refs, including HEAD, that a mirrored folder's repository
    failed to update.
    """

    source_values: dict[bytes, bytes]  # empty for a ref that the source has deleted


class State(msgspec.Struct, frozen=True):
    """A mirror's replicated status: last success, last error and skipped refs. Times in Unix ms."""

    success_ms: int = 0
    error_ms: int = 0
    last_error: str = ""
    is_failing: bool = False
    left_alone: tuple[tuple[str, str], ...] = ()  # the first names, with reasons
    left_alone_count: int = 0
    kept: tuple[bytes, ...] | None = None  # as in `MirrorOutcome`
    answered: int = 0  # the log index of the last request for a run that was served
    node: str = ""
    warning: str = ""  # these three as in `MirrorOutcome`
    loss: bytes = b""
    diverged: tuple[bytes, ...] = ()
    read_ms: int = 0  # in a mirrored folder: when a reader last asked for a run
    behind: Behind | None = None  # as in `MirrorOutcome`; 0.7.0 did not store it
    is_partial: bool = False  # a cache has stored only what its readers asked for
    head: bytes = b""  # of a cache that serves in outages: the forge's default branch
    leased_ms: int = 0  # of a cache: when a node last said that it makes the first download
    lfs_leased_ms: dict[str, int] = {}  # likewise for LFS files, by the start of their ids
    is_evicted: bool = False  # of a cache: its deletion is decided; see lookups/eviction.py
    full_ms: int = 0  # of a cache or its folder: when something did not fit into the quota
    unfit_bytes: int = 0  # of a cache: the size of that download
    limits: str = ""  # of a folder: identifies its quotas at that time
    # Of a push mirror: the remote has all LFS files, except an accepted loss. Releases that do not
    # check this leave it out, so the run after theirs searches the history.
    are_files_checked: bool = False

    @property
    def is_troubled(self) -> bool:
        """Whether the last run failed, skipped refs or left a warning."""
        return bool(self.is_failing or self.left_alone_count or self.warning)

    def encode(self) -> bytes:
        """Returns the mirror's status as it is stored: JSON without spaces between its tokens.

        Apply searches these bytes for `is_evicted`, and the index `TROUBLED_MIRRORS` for the fields
        of `is_troubled`. `least_recently_read` extracts `read_ms` in SQL.
        """
        return msgspec.json.encode(self)

    @classmethod
    def decode(cls, stored: bytes) -> State:
        """Reads a stored state, which is empty before the mirror's first run."""
        return msgspec.json.decode(stored, type=cls) if stored else cls()


@dataclasses.dataclass(frozen=True, slots=True)
class MirrorOutcome:
    """The result of a mirror's completed run: changed refs, skipped refs and warnings."""

    changed: int = 0  # refs
    left_alone: dict[bytes, str] = dataclasses.field(default_factory=dict)  # reasons by ref
    # Of a pull: the refs that hold commits of this side's own; see `OwnRefs`.
    kept: tuple[bytes, ...] | None = None
    warning: str = ""  # why the copy is incomplete
    loss: bytes = b""  # names the set of the missing LFS files, unless an admin has accepted it
    diverged: tuple[bytes, ...] = ()  # the first refs that stay for that reason
    behind: Behind | None = None  # without it, any ref may be one of `left_alone`
    is_partial: bool = False
    are_files_checked: bool = False  # as in `State`


@dataclasses.dataclass(frozen=True, slots=True)
class Mirror:
    """A snapshot of one pull or push mirror: its repository, settings and status."""

    path: str
    repository_id: str
    name: str
    record: MirrorRecord
    digest: bytes
    state: State
    asked: int
    lineage: str = ""  # of its own record; `record` may have that of its folder
    is_sealed: bool = False  # likewise
    stored_state: bytes = b""

    @classmethod
    def of(cls, row: MirrorRow) -> Mirror:
        """Decodes a mirror from its row in the replicated state."""
        state = State.decode(row.state)
        record, digest = decoded(row.record), digest_of(row.record)
        return cls(
            row.path, row.repository_id, row.name, record, digest, state, row.asked,
            record.lineage, record.is_sealed, row.state,
        )  # fmt: skip

    def inheriting(self, folder_of: Callable[[str], MirrorRecord | None]) -> Mirror:
        """Returns the mirror with the settings of the mirrored folder that created it, or unchanged
        if no folder maps its path to the same upstream URL.
        """
        folder = folder_of(self.path) if self.record.inherits else None
        if folder is None or folder.url_for(self.path) != self.record.url:
            return self
        record = msgspec.structs.replace(
            folder, url=self.record.url, inherits=True, accepted_loss=self.record.accepted_loss
        )
        return dataclasses.replace(self, record=record)

    @property
    def version(self) -> bytes:
        """An id that changes with the mirror's settings, or those of its folder.

        A new credential keeps it.
        """
        return " ".join((*self.key, self.lineage, self.record.lineage)).encode()

    @property
    def is_folder(self) -> bool:
        """Whether this is a mirrored folder itself, and not one repository's mirror.

        Only the mirrors below a folder run.
        """
        return self.path.endswith("/")

    @property
    def is_cache(self) -> bool:
        """Whether its folder is a cache, which downloads only what clients ask for."""
        return self.record.folder is not None and self.record.folder.on_demand

    @property
    def evicts(self) -> bool:
        """Whether its folder evicts the least recently read repositories when the quota is full."""
        return self.record.folder is not None and self.record.folder.evict

    def is_unread(self, now_ms: int, share: float) -> bool:
        """Returns whether the mirror's last read is older than `share` times its mirrored folder's
        expiry period for unread repositories.
        """
        expire_s = self.record.folder.expire_s if self.record.folder else 0
        return bool(expire_s) and 0 < self.state.read_ms < now_ms - share * expire_s * 1000

    @property
    def key(self) -> tuple[str, str]:
        """The mirror's id, which stays the same through renames."""
        return self.repository_id, self.name

    @property
    def direction(self) -> Direction:
        """Pull or push."""
        return PULL if self.name == mirror_records.PULL else PUSH

    @property
    def resource(self) -> Resource:
        """The mirror's repository or folder, as the subject of permission checks."""
        return Resource(self.path, "" if self.is_folder else self.repository_id)

    @property
    def url(self) -> str:
        """The URL of the other server."""
        return self.record.remote_url

    @property
    def source(self) -> Source:
        """The other server's URL, with the credential for it."""
        return Source(self.url, self.record.authorization)

    @property
    def overwrite(self) -> bool:
        """Whether the mirror may force-update a ref that has diverged."""
        if self.record.inherits:  # a push may have come between the repository and its mirror
            return OwnRefs.of(self.state.kept) is OwnRefs.NONE
        return self.record.overwrite

    def matches(self, ref: bytes) -> bool:
        """Returns whether a full ref name matches the mirror's ref patterns."""
        return self.record.matcher.match(ref) is not None

    def unmatched(self, refs: Collection[bytes]) -> str:
        """Returns a warning that names the ref patterns which match none of `refs`; else empty."""
        idle = [
            repr(pattern)
            for pattern in self.record.refs
            if not any(map(compile_patterns(pattern, with_tags=True).match, refs))
        ]
        if not idle or self.record.inherits:  # a folder's patterns need not fit each repository
            return ""
        sender = "the source" if self.direction == PULL else "the repository"
        advice = "if that is a mistake, add the mirror again with one --ref for each pattern"
        return f"no ref of {sender} matches {', '.join(idle)}; {advice}"


def inheriting_record(
    url: str,
    request_id: str,
    accepted_loss: bytes = b"",
    *,
    is_sealed: bool = False,
    refuses_as_orphan: bool = False,
) -> MirrorRecord:
    """Returns the settings to store for a mirror that a mirrored folder creates, and that inherits
    the folder's configuration.

    They close all refs to pushes.
    """
    record = MirrorRecord(url, "", ("refs/*",), True, 0, b"", 0, request_id, accepted_loss)
    return msgspec.structs.replace(
        record,
        inherits=True,
        is_sealed=is_sealed,
        refuses_as_orphan=refuses_as_orphan or msgspec.UNSET,
    )


def summarize_skipped(reasons: dict[bytes, str]) -> tuple[tuple[str, str], ...]:
    """Returns the first few refs that a mirror's run skipped, with truncated reasons, for its
    stored status (`State.left_alone`).
    """
    return tuple(
        (name.decode(errors="backslashreplace")[:TEXT_CHARACTERS_MAX], why[:TEXT_CHARACTERS_MAX])
        for name, why in sorted(reasons.items())[:_REFS_NAMED_MAX]
    )


def name_of(direction: Direction, url: str) -> str:
    """Returns the name under which a mirror is stored: `pull`, or `push-` and a hash of its URL."""
    if direction == PULL:
        return mirror_records.PULL
    return f"push-{hashlib.sha256(url.encode()).hexdigest()[:16]}"
