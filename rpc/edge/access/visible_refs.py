"""Hides the refs of `git.hidden_refs` from API callers who are not admins.

A hidden ref is not there for others: not by its name, not in a list, not in a count and not as
HEAD. Only the API shows what only such a ref reaches, by its id, to callers who may read the past.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from functools import partial

from quorepo.cluster.state.lookups.key_ranges import at_or_below
from quorepo.rpc.config.git_settings import GitSection, is_hidden
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.open_past import SINCE_CREATION_MS
from quorepo.rpc.edge.reads.fork_walks import ForkWalks
from quorepo.rpc.edge.reads.repository_view import DerivedView, RepositoryView
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.storage.errors import PermissionDenied
from quorepo.storage.git.protocol.advertise import RefsView
from quorepo.storage.git.protocol.ref_table import RefMap
from quorepo.storage.git.tables.fork_reach import ReadablePast


class VisibleRefs:
    """Keeps API callers other than admins of `/` from seeing or changing `git.hidden_refs`."""

    def __init__(self, fork_walks: ForkWalks, guard: Guard, git: GitSection) -> None:
        self._fork_walks = fork_walks
        self._guard = guard
        self._git = git

    def hidden_from(self, identity: Identity) -> tuple[bytes, ...]:
        """Returns the ref prefixes that are hidden from a caller; empty if it sees all refs."""
        hidden = self._git.hidden_prefixes
        # Admins of `/` only: every reader is the admin of a fork, which has the same refs.
        return () if not hidden or self._guard.may(identity, "admin") else hidden

    def shown_to(self, identity: Identity, view: RepositoryView) -> RepositoryView:
        """Returns the view without the refs that are hidden from this caller. Reads nothing."""
        hidden = self.hidden_from(identity)
        return _Visible(view, hidden, ReadablePast()) if hidden else view

    async def read_by(self, identity: Identity, view: RepositoryView) -> RepositoryView:
        """Returns the view without the refs and the unreachable objects that are hidden from an API
        caller.
        """
        hidden = self.hidden_from(identity)
        past = await self._readable_past(identity, view, hidden)
        return _Visible(view, hidden, past) if past.since_ms else self.shown_to(identity, view)

    async def fetched_by(self, identity: Identity, view: RepositoryView) -> RepositoryView:
        """Returns the view for a caller's fetch. It differs from `read_by` only for those who may
        read the whole past: they too get only what a visible ref has reached.
        """
        hidden = self._git.hidden_prefixes
        past = await self._readable_past(identity, view, hidden)
        return _Visible(view, hidden, past._replace(since_ms=past.since_ms or SINCE_CREATION_MS))

    async def may_fetch(self, identity: Identity, view: RepositoryView, oid: bytes) -> bool:
        """Returns whether an object is stored, and every interface gives it to this caller."""
        return bool(await self._fork_walks.readable(await self.fetched_by(identity, view), [oid]))

    async def _readable_past(
        self, identity: Identity, view: RepositoryView, hidden: tuple[bytes, ...]
    ) -> ReadablePast:
        """Returns what a caller may read of the past: what refs have reached in its time, and the
        commit that its token names.
        """
        past = ReadablePast(self._guard.readable_since_ms(identity, view), hidden)
        named = identity.commit
        if (
            named is None
            or past.since_ms <= SINCE_CREATION_MS
            or len(named.oid) != view.object_format.hash_bytes
            or not named.limit.allows("read", Resource(view.path, view.repository_id))
        ):
            return past

        # Most jobs name a commit that they may read anyway, and then share the cached walks.
        is_needed = not await self._fork_walks.readable(_Visible(view, hidden, past), [named.oid])
        if is_needed and await self.may_fetch(named.signer, view, named.oid):
            return past._replace(commits=(named.oid,))
        return past

    def check_not_hidden(self, identity: Identity, names: Iterable[bytes]) -> None:
        """Checks a change of refs, without revealing whether a hidden ref exists.

        Raises:
            PermissionDenied: one of the names is hidden from the caller.
        """
        hidden = self.hidden_from(identity)
        for name in names:
            if is_hidden(name, hidden):
                shown = name[:200].decode("utf-8", "backslashreplace")
                raise PermissionDenied(
                    f"deny updating a hidden ref: {shown!r} is one of git.hidden_refs",
                    unchanged=True,
                    next_step="use another name, or have an admin of '/' make this change",
                )


class _Visible(DerivedView):
    """A repository view without the refs and old commits that are hidden from one caller.

    It reads through the full view, which caches the results.
    """

    def __init__(
        self, whole: RepositoryView, hidden: tuple[bytes, ...], past: ReadablePast
    ) -> None:
        super().__init__(whole)
        self._without = hidden
        self.past = past
        if hidden:
            self.hides_refs = True
            self.refs = _Refs(whole.refs, hidden)
            self.refs_before = _Refs(whole.refs_before, hidden)

    @property
    def head(self) -> bytes:
        head = self._whole.head
        return b"" if is_hidden(head, self._without) else head

    @property
    def has_cached_refs(self) -> bool:
        return self._whole.has_cached_refs and self._whole.has_cached_git_view

    def refs_view(self) -> RefsView:
        return self._whole.git_view()

    def git_view(self) -> RefsView:
        return self._whole.git_view()


class _Refs(Mapping[bytes, bytes]):
    """A mapping of refs that leaves out the hidden ones, and keeps the order."""

    def __init__(self, whole: Mapping[bytes, bytes], hidden: tuple[bytes, ...]) -> None:
        self._whole = whole
        self._hidden = hidden

    def __getitem__(self, name: bytes) -> bytes:
        if is_hidden(name, self._hidden):
            raise KeyError(name)
        return self._whole[name]

    def __iter__(self) -> Iterator[bytes]:
        return (name for name in self._whole if not is_hidden(name, self._hidden))

    def __len__(self) -> int:
        """Counts the visible refs by bisection."""
        whole = self._whole
        position = (
            whole.position if isinstance(whole, RefMap) else partial(bisect_left, list(whole))
        )
        ranges = at_or_below(*self._hidden)
        return len(whole) - sum(position(end) - position(start) for start, end in ranges)
