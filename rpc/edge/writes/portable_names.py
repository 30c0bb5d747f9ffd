"""Warns of the stored branches and tags that break fetches on macOS or Windows.

It runs after a change is applied. So it delays no proposal, ignores refused and deleted refs, and
sees a twin that another writer created at the same time. Its cost grows with the number of new
refs: it reads all names only if those are few in comparison, and otherwise searches for twins.
"""

import dataclasses
import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from sqlite3 import Connection

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.rpc.config.git_settings import GitSection, is_hidden
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.edge.writes.case_twins import STEPS_MAX, CaseVariantSearch, SearchTooLarge
from quorepo.rpc.edge.writes.reservations import Reservation
from quorepo.storage.errors import Rejected
from quorepo.storage.operations.portable_refs import FETCHED, unportable_warning
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_NAMES = (
    "SELECT name FROM refs WHERE repository_id = ? AND name >= ? AND name < ? ORDER BY name LIMIT ?"
)
_READ_PER_NAME_MAX = 50  # stored names; reading that many costs about as much as one search
# What may run on the event loop. A thread would wait for the GIL after each lookup.
_NEW_INLINE_MAX = 4
_STEPS_INLINE_MAX = 3000
_STORED_INLINE_MAX = 100


@dataclasses.dataclass(eq=False, repr=False)
class PortableNames:
    """Warns a caller, at most once per request, of ref names that fail on macOS or Windows. It
    never names a hidden ref.

    A failure becomes a warning too, because the caller's change is done.
    """

    states: States
    git: GitSection

    async def warn_of_new(
        self, ctx: RequestContext, reservation: Reservation, names: Sequence[bytes]
    ) -> None:
        """Warns the caller if the refs that it has just created fail on macOS or Windows."""
        if ctx.has_warned_of_names or not (names := self._fetched(names)):
            return

        check = partial(self._of_new, reservation.repository_id, names)
        warning = None
        if len(names) <= _NEW_INLINE_MAX:
            warning = self.states.lookup_nowait(GROUP_STORAGE, partial(check, _STEPS_INLINE_MAX))
        if warning is None:
            warning = await self._in_thread(partial(check, STEPS_MAX))

        if warning:
            ctx.has_warned_of_names = True
            ctx.warn(warning)
            if ctx.identity.mirror:  # nobody waits for most of its runs
                log.warning("unportable refs", extra=fields(path=reservation.path, warning=warning))

    async def warn_of_all(self, ctx: RequestContext, repository_id: str) -> None:
        """Warns the caller if any ref of a repository fails on macOS or Windows."""

        def check(limit: int | None, state: Connection) -> str | None:
            names = _stored_names(state, repository_id, limit)
            return None if len(names) == limit else unportable_warning(self._fetched(names))

        warning = self.states.lookup_nowait(GROUP_STORAGE, partial(check, _STORED_INLINE_MAX))
        if warning is None:
            warning = await self._in_thread(partial(check, None))
        if warning:
            ctx.warn(warning)

    def _of_new(
        self, repository_id: str, names: Sequence[bytes], steps_max: int, state: Connection
    ) -> str | None:
        """Returns the warning, which may be empty; None if the search needs more steps."""
        limit = _READ_PER_NAME_MAX * len(names)
        others = _stored_names(state, repository_id, limit)
        if len(others) == limit:
            search = CaseVariantSearch(partial(_first_name, state, repository_id), (), steps_max)
            try:
                others = [other for name in names for other in search.case_variants(name)]
            except SearchTooLarge:
                return None
        return unportable_warning(names, self._fetched(others))

    async def _in_thread(self, check: Callable[[Connection], str | None]) -> str:
        try:
            warning = await self.states.in_group(GROUP_STORAGE, check)
        except Rejected as error:
            return f"the check for ref names that fail on macOS or Windows failed: {error.reason}"
        if warning is None:
            return "the new ref names are too costly to compare in all letter cases"
        return warning

    def _fetched(self, names: Iterable[bytes]) -> list[bytes]:
        """Returns the names that a clone gets."""
        fetched = [name for name in names if name.startswith(FETCHED)]
        hidden = self.git.hidden_prefixes
        return [name for name in fetched if not is_hidden(name, hidden)] if hidden else fetched


def _stored_names(state: Connection, repository_id: str, limit: int | None) -> list[bytes]:
    """Returns the names of branches and tags."""
    names: list[bytes] = []
    for start in FETCHED:
        left = -1 if limit is None else limit - len(names)
        rows = state.execute(_NAMES, (repository_id, start, start[:-1] + b"0", left))
        names += [name for (name,) in rows]
    return names


def _first_name(state: Connection, repository_id: str, prefix: bytes) -> bytes | None:
    rows = state.execute(_NAMES, (repository_id, prefix, b"refs0", 1)).fetchall()
    return next((name for (name,) in rows if name.startswith(prefix)), None)
