"""An immutable view of a repository's refs and packs at one revision.

A view opens its packs, and reads and encodes its refs, at most once.

A view is read in one SQLite transaction that is closed before anything is streamed; it names
the packs that exist at its revision, so what lies in a folder decides nothing.
"""

import dataclasses
import threading
from collections.abc import Callable, Mapping, Sequence, Set
from typing import NamedTuple

from quorepo.cluster.state.rows import (
    KnownPacks,
    PackRow,
    PathRow,
    RepositoryRow,
    RepositorySnapshot,
)
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.config.git_settings import is_hidden
from quorepo.rpc.edge.reads.loads import Loads, NeedsLoad
from quorepo.rpc.edge.reads.ref_tables import RefTables, StoredTable, may_be_tags
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.git.protocol.advertise import RefsView
from quorepo.storage.git.protocol.peeled_file import Peeled, peel
from quorepo.storage.git.protocol.ref_table import RefMap, RefRow, RefTable
from quorepo.storage.git.protocol.ref_table_file import RefsOrigin
from quorepo.storage.git.tables.fork_reach import ReadablePast
from quorepo.storage.moments import Moment
from quorepo.storage.names import AT
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.pack_memory import MemoryAccounted
from quorepo.storage.packs.pack_set import (
    PackCache,
    PackSet,
    PackSetDescription,
    describe,
    last_repair_ns,
)
from quorepo.storage.packs.packfile import PackFile
from quorepo.storage.packs.read_budget import leave_event_loop, spend

_REFS_PER_STEP = 2


class Foreign(NamedTuple):
    """The two repository views behind a cross-repository read (`JoinedView`), and the object that
    it names in the other repository.

    `own` is the view of the request's repository, and `source` is the view of the other repository.
    `oid` is the object that the request names in `source`.
    """

    own: RepositoryView
    source: RepositoryView
    oid: bytes


class PastState(NamedTuple):
    """A repository's metadata and refs at an earlier revision.

    It refers to no packs, so it stays valid when the repository's packs are replaced.
    """

    row: RepositoryRow
    stored: StoredTable


class RepositoryView:
    """The refs and packs of one repository at one revision. Immutable; shared between requests."""

    def __init__(
        self,
        path: PathRow,
        snapshot: RepositorySnapshot | tuple[RepositoryRow, list[PackRow], StoredTable],
        layout: GroupLayout,
        pack_cache: PackCache,
        loads: Loads,
        tables: RefTables,
        hidden_prefixes: tuple[bytes, ...] = (),
        before: RepositoryView | None = None,
        on_open: Callable[[RepositoryView], None] = lambda view: None,
    ) -> None:
        """`before` is the view that this view replaces. `on_open` is called when this view
        opens packs, in the thread that needed them."""
        self.path = path.path
        self.address = path.path  # finds this view again; that of a `PastView` has its moment
        self.group = path.group
        self.row: RepositoryRow
        self.stored: StoredTable | None = None
        # In the order of the names.
        self.refs: Mapping[bytes, bytes]
        if isinstance(snapshot, RepositorySnapshot):
            self.row, packs = snapshot.repository, snapshot.packs
            self.refs = dict(snapshot.refs)
            self._generation = snapshot.generation
        else:
            self.row, packs, self.stored = snapshot
            self.refs = RefMap(self.stored.table)
            self._generation = self.stored.origin.generation
        self.pack_rows: tuple[PackRow, ...] = tuple(packs)
        self._digests = _digests_of(self.pack_rows, before)
        self.layout = layout
        self._pack_cache = pack_cache
        self._loads = loads
        self._own_packs = describe(layout, self.repository_id, self._digests, self.object_format)
        self._tables = tables
        self._hidden = hidden_prefixes
        self._lock = threading.Lock()
        self._packs: PackSet | None = None
        self._packs_last_repair_ns = 0  # before they were opened
        self._on_open = on_open
        # Kept until this view's packs are open, because most packs are the same.
        self._packs_before: PackSet | None = (
            None if before is None else before._packs or before._packs_before
        )
        self._refs_view: RefsView | None = None
        self._git_view: RefsView | None = None
        self._encoded: dict[str, bytes] = {}
        self.foreign: Foreign | None = None
        self.is_preview = False  # of a change that a callback is asked about
        self.refs_before: Mapping[bytes, bytes] = {}  # of a preview; with HEAD if it is detached
        self.is_being_opened = False  # a thread opens its packs; see `Reads.are_open`
        self.fits_path = False  # it is known to be no older than its rename; see `Reads.find`
        self.hides_refs = False  # from a caller of the API
        self.is_synthetic = False  # a preview, which the state does not have
        self.history_id = self.row.repository_id  # of the repository whose past refs count
        self.past = ReadablePast()  # limits what the caller may read by id

    @property
    def since_ms(self) -> int:
        """The time since which the values of refs count for the caller; 0 if it is not limited."""
        return self.past.since_ms

    @property
    def hides_unreached(self) -> bool:
        """Whether this view hides the objects that its refs do not reach, as it does in a fork, and
        for a reader who may not see the repository's past.
        """
        return bool(self.row.forked_from or self.since_ms)

    @property
    def repository_id(self) -> str:
        """The id that never changes and is never reused."""
        return self.row.repository_id

    @property
    def revision(self) -> log_pb2.Revision:
        """The view's revision: the repository's incarnation and counter."""
        return log_pb2.Revision(incarnation=self.row.incarnation, counter=self.row.counter)

    @property
    def object_format(self) -> ObjectFormat:
        """SHA-1 or SHA-256."""
        return self.row.object_format

    def is_current(self, path: str, row: RepositoryRow, hidden_prefixes: tuple[bytes, ...]) -> bool:
        """Returns whether this view still matches the repository's path, row and hidden refs."""
        return self.path == path and self.row == row and self._hidden == hidden_prefixes

    def in_format(self, object_format: ObjectFormat) -> RepositoryView:
        """Returns the view in `object_format` if the repository's format is not decided yet; else
        unchanged.
        """
        if self.row.is_undecided and object_format is not self.object_format:
            return _EmptyView(self, object_format)
        return self

    @property
    def head(self) -> bytes:
        """Full name of the branch that HEAD points to; it may not exist yet. Empty: detached."""
        return self.row.head if self.row.detached_head is None else b""

    @property
    def pack_digests(self) -> list[bytes]:
        """The names of the packs that make up this revision, the oldest first."""
        return list(self._digests)

    @property
    def known_packs(self) -> KnownPacks:
        """The repository's list of packs at this revision, from which the view of a later revision
        is built by reading only the changes.
        """
        return KnownPacks(self.row, self._generation, self.pack_rows)

    @property
    def packs(self) -> PackSet:
        """The repository's open packs, which contain all its objects at this revision. Opens pack
        indexes, and raises as `require_pinned`.
        """
        self.require_pinned()
        packs = self._packs
        if packs is not None:  # who has the lock may hold it for long
            return packs
        leave_event_loop()
        with self._lock:
            packs = self._packs
            if packs is None:
                self._packs_last_repair_ns = last_repair_ns(self.layout)
                packs = self._packs = self._pack_cache.open(
                    self.layout, self.repository_id, self._digests, self.object_format
                )
                self._packs_before = None
                self._on_open(self)
            return packs

    def require_pinned(self) -> None:
        """Raises NeedsLoad unless the view's packs are pinned on this disk; `States.in_thread` then
        loads them from cold storage. Below `run_with_budget` it raises TooMuchWork instead.
        """
        if not self._loads.is_pinned(self._own_packs):
            leave_event_loop()
            raise NeedsLoad(self._own_packs)

    @property
    def held_packs(self) -> int:
        """The number of pack files that this view keeps open, which it may have taken over from an
        earlier view of the repository.
        """
        held = self._packs or self._packs_before
        return 0 if held is None else len(held.packs)

    def holds_any(self, packs: Set[PackFile]) -> bool:
        """Returns whether this view holds any of these packs open."""
        held = self._packs or self._packs_before
        return held is not None and held.holds_any(packs)

    def counted_parts(self) -> list[MemoryAccounted]:
        """Returns the in-memory data structures of this view's open packs, whose size counts
        against the memory limit for open packs.
        """
        held = self._packs or self._packs_before
        return [] if held is None else held.counted_parts()

    def close_packs(self) -> None:
        """Releases the open packs; the next reader opens them again."""
        self._packs = self._packs_before = None
        self.is_being_opened = False

    def close_packs_if_repaired(self) -> None:
        """Closes this view's pack files if a damaged pack was repaired since they were opened, so
        that the next reader opens the repaired file. Running reads keep their packs.
        """
        if self._packs is not None and self._packs_last_repair_ns != last_repair_ns(self.layout):
            self.close_packs()

    def describe(self) -> PackSetDescription:
        """Returns the description with which a worker process opens this view's packs."""
        source = self.foreign.source.describe() if self.foreign else None
        return describe(self.layout, self.repository_id, self._digests, self.object_format, source)

    def refs_view(self) -> RefsView:
        """Returns all refs, with tags peeled. May read packs: call it off the event loop."""
        if self._refs_view is None:
            table = self._table()
            self._refs_view = RefsView(
                head=self.head or None,
                detached_head=self.row.detached_head,
                refs=table,
                object_format=self.object_format,
            )
        return self._refs_view

    def charge_all_refs(self) -> None:
        """Counts the cost of copying all refs against the running read's work limit. Raises
        TooMuchWork.
        """
        spend(len(self.refs) / _REFS_PER_STEP)

    @property
    def has_cached_refs(self) -> bool:
        """Whether the list of all refs (`refs_view`) is cached, so getting it reads nothing."""
        return self._refs_view is not None

    @property
    def has_cached_git_view(self) -> bool:
        """Whether the list of refs that git clients may see (`git_view`) is cached."""
        return self._git_view is not None

    def git_view(self) -> RefsView:
        """Returns the refs that git clients may see, which are all that a fetch may use.

        Reads packs: call it off the event loop.
        """
        if self._git_view is None:
            view = self.refs_view()
            if self._hidden:
                head = None if is_hidden(self.head, self._hidden) else view.head
                refs = view.table.without(self._hidden)
                view = dataclasses.replace(view, head=head, refs=refs)
            self._git_view = view
        return self._git_view

    def _table(self) -> RefTable:
        if self.stored is not None:
            return self.stored.table
        leave_event_loop()
        peeled = self._peel(self.refs)
        with self._lock:
            if self.stored is None:
                refs = self.refs.items()
                self.stored = self._tables.made(self.row, self._generation, refs, peeled)
                self.refs = RefMap(self.stored.table)
            return self.stored.table

    def _peel(self, refs: Mapping[bytes, bytes | None]) -> Peeled:
        """Peels the values that may be tags. Loads packs only if no local data suffices."""
        oids = may_be_tags(refs.items())
        found = self._tables.peel_without_load(self._own_packs, oids, self.row.forked_from)
        return found | {oid: peel(self.packs, oid) for oid in oids - found.keys()}

    def encoded(self, key: str, encode: Callable[[RefsView], bytes]) -> bytes:
        """Encodes the refs that git clients may see with `encode`, as for a ref advertisement, and
        caches the bytes under `key` for the life of this view.
        """
        if key not in self._encoded:
            self._encoded[key] = encode(self.git_view())
        return self._encoded[key]

    def has_encoded(self, key: str) -> bool:
        """Returns whether an encoding of the refs, such as an advertisement, is cached under `key`,
        so that `encoded` returns immediately.
        """
        return key in self._encoded

    def resolve(self, name: bytes) -> bytes | None:
        """Returns the object id of a ref by its full name, or of HEAD; None where a git client sees
        none.
        """
        if name == b"HEAD" and self.row.detached_head is not None:
            return self.row.detached_head
        name = self.head if name == b"HEAD" else name
        return None if is_hidden(name, self._hidden) else self.refs.get(name)

    def past_state(
        self, incarnation: int, counter: int, head: bytes, former: Mapping[bytes, bytes | None]
    ) -> PastState:
        """Builds the repository's metadata and refs at the earlier revision (`incarnation`,
        `counter`), from `former`, the old values of the refs that have changed since.

        Reads packs.
        """
        values = dict(former)
        row = dataclasses.replace(
            self.row,
            incarnation=incarnation,
            counter=counter,
            head=head,
            detached_head=values.pop(b"HEAD", self.row.detached_head),
            checksum=b"",  # the history does not keep it
            read_only=1,
        )
        peeled = self._peel(values)
        table = self._table().patched(
            {name: (oid, peeled.get(oid)) if oid else None for name, oid in values.items()}
        )
        origin = RefsOrigin(row.repository_id, incarnation, counter, self._generation)
        return PastState(row, StoredTable(origin, table, 0))


class DerivedView(RepositoryView):
    """The base class of repository views that share a cached view's packs but show different refs,
    such as those of the past.
    """

    def __init__(self, whole: RepositoryView) -> None:
        self.__dict__.update(whole.__dict__)
        self._whole = whole

    @property
    def packs(self) -> PackSet:
        """The packs of the underlying repository view, which `ViewCache` opens and closes."""
        return self._whole.packs


class PastView(DerivedView):
    """A repository view with the refs of an earlier revision and the packs of the present."""

    def __init__(self, present: RepositoryView, moment: Moment, then: PastState) -> None:
        super().__init__(present)
        self.address = f"{present.path}{AT}{moment}"
        self.row, self.stored = then
        self.refs = RefMap(then.stored.table)
        self._refs_view = self._git_view = None
        self._encoded = {}


class SelectedView(DerivedView):
    """A view of a cache of a forge that has only the refs that one client may use, sorted by
    name.
    """

    def __init__(self, whole: RepositoryView, rows: Sequence[RefRow]) -> None:
        super().__init__(whole)
        self.refs = RefMap(table := RefTable.of(rows, self.object_format))
        self._refs_view = self._git_view = RefsView(None, None, table, self.object_format)
        self._encoded = {}


class _EmptyView(DerivedView):
    """An undecided repository in the object format of a writer that may decide it."""

    def __init__(self, whole: RepositoryView, object_format: ObjectFormat) -> None:
        super().__init__(whole)
        self.row = dataclasses.replace(whole.row, object_format=object_format)
        self.refs = {}
        self.stored = self._refs_view = self._git_view = None
        self._own_packs = describe(self.layout, self.repository_id, (), object_format)
        self._encoded = {}

    @property
    def packs(self) -> PackSet:
        """No objects."""
        return PackSet((), self.object_format)


def _digests_of(rows: tuple[PackRow, ...], before: RepositoryView | None) -> tuple[bytes, ...]:
    """Returns the digests of the packs, and reuses those of `before` if its rows come first."""
    digests: tuple[bytes, ...] = ()
    if before is not None and rows[: len(before.pack_rows)] == before.pack_rows:
        digests = before._digests
    return digests + tuple(row.digest for row in rows[len(digests) :])
