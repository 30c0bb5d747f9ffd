"""Resolves the head of a comparison, which may be `PATH:REV` in another repository.

The visitor must be allowed to read that repository, and gets only what a fetch from it would give,
as with the API's `foreign`. The guard answers alike for a hidden and for a missing repository.
"""

from __future__ import annotations

import dataclasses
import re
from typing import NamedTuple

from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.reads.joined_view import JoinedView
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.rpc.edge.reads.visible_commits import VisibleCommits, is_ref
from quorepo.rpc.edge.web.page import RepositoryPage
from quorepo.storage.errors import InvalidArgument, NotFound
from quorepo.storage.names import normalize_path

# No ref has a colon, but a step such as `^{/fix: a}` may.
_ELSEWHERE = re.compile(rb"([^:^]+):(.*)", re.DOTALL)
# A repository's path may have dots in a row, but the base's ref cannot.
_WITH_PATH = re.compile(rb"([^:{]*?)(\.\.\.?)([^:^]+:.*)", re.DOTALL)


def compared(text: bytes, default: bytes) -> tuple[bytes, tuple[bytes, bytes]]:
    """Splits `BASE...HEAD` or `BASE..HEAD` into the dots and the two names."""
    if found := _WITH_PATH.fullmatch(text):
        return found[2], (found[1] or default, found[3])

    dots = b".." if b".." in text and b"..." not in text else b"..."
    left, _, right = text.rpartition(dots)
    return dots, (left or default, right or default)


class Head(NamedTuple):
    """The head of a comparison."""

    commit: bytes
    path: str  # of the repository that has pages for the commit
    revision: bytes  # without the path
    view: RepositoryView  # reads the objects of both sides


@dataclasses.dataclass(eq=False, repr=False)
class ComparedHeads:
    """Resolves `REV` or `PATH:REV` with the visitor's rights."""

    commits: VisibleCommits
    guard: Guard
    stale_reads: StaleReads
    visible_refs: VisibleRefs

    async def named(self, page: RepositoryPage, name: bytes) -> Head:
        """Resolves a head. Raises NotFound, InvalidArgument, and what the guard raises."""
        own = page.view
        other, revision = await self._opened(page, name)
        if other is own:
            found = await self.commits.named(own, revision, may_write=page.may_write)
            return Head(found.commit, page.path, revision, own)

        if other.object_format is not own.object_format:
            raise InvalidArgument(
                f"{other.path!r} has {other.object_format.value} objects, and {own.path!r} has "
                f"{own.object_format.value} objects"
            )
        try:
            found = await self.commits.named(other, revision, may_write=False)
        except NotFound as error:
            raise NotFound(f"in {other.path!r}: {error.message}") from None
        return Head(found.commit, other.path, found.name, JoinedView(own, other, found.commit))

    async def is_ref(self, page: RepositoryPage, name: bytes) -> bool:
        """Whether a whole head is the name of a ref. Raises as `named`."""
        return is_ref(*await self._opened(page, name))

    async def _opened(self, page: RepositoryPage, name: bytes) -> tuple[RepositoryView, bytes]:
        """Returns the repository that a head names, as the visitor sees it, and the revision."""
        if (found := _ELSEWHERE.fullmatch(name)) is None:
            return page.view, name

        path = normalize_path(found[1].decode("utf-8", "surrogateescape"))
        await self.guard.authorize("read", path)
        view = await self.stale_reads.open(path)
        return self.visible_refs.shown_to(page.identity, view), found[2]
