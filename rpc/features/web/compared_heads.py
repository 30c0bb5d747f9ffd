"""Resolves the two sides of the compare page, `BASE...HEAD`, to commits. The head may be `PATH:REV`
in another repository.

The visitor must be allowed to read that repository, and gets only what a fetch from it would give,
as with the API's `foreign`. The guard answers alike for a hidden and for a missing repository.
"""

import dataclasses
import re
from typing import NamedTuple

from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.visible_refs import VisibleRefs
from quorepo.rpc.edge.reads.joined_view import JoinedView
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.rpc.edge.reads.visible_commits import VisibleCommits, is_ref
from quorepo.rpc.features.web.page import RepositoryPage
from quorepo.rpc.features.web.text import short
from quorepo.storage.errors import InvalidArgument, NotFound, RepositoryNotFound
from quorepo.storage.names import normalize_path

# No ref has a colon, but a step such as `^{/fix: a}` may.
_ELSEWHERE = re.compile(rb"([^:^]+):(.*)", re.DOTALL)
# A repository's path may have dots in a row, but the base's ref cannot.
_WITH_PATH = re.compile(rb"([^:{]*?)(\.\.\.?)([^:^]+:.*)", re.DOTALL)
_PIN = re.compile(rb"([0-9a-f]{40,64})\.\.([0-9a-f]{40,64})")


def compared(text: bytes, default: bytes) -> tuple[bytes, tuple[bytes, bytes]]:
    """Splits `BASE...HEAD` or `BASE..HEAD` into the dots and the two names."""
    if found := _WITH_PATH.fullmatch(text):
        return found[2], (found[1] or default, found[3])

    dots = b".." if b".." in text and b"..." not in text else b"..."
    left, _, right = text.rpartition(dots)
    return dots, (left or default, right or default)


def repository_prefix(head: bytes) -> bytes:
    """Returns the prefix `PATH:` with which the HEAD of `BASE...HEAD` names another repository;
    empty if it has none.
    """
    return found[1] + b":" if (found := _ELSEWHERE.fullmatch(head)) else b""


class Head(NamedTuple):
    """The resolved HEAD side of the compare page's `BASE...HEAD`: a commit and its repository."""

    commit: bytes
    path: str  # of the repository that has pages for the commit
    view: RepositoryView  # reads the objects of both sides


class MovedRef(NamedTuple):
    """A ref that has moved or been deleted since a link to the compare page pinned it to a commit
    id.
    """

    name: bytes
    commit: bytes
    is_head: bool


class ComparedCommits(NamedTuple):
    """The commits that a comparison shows."""

    base: bytes
    head: Head
    labels: tuple[bytes, bytes]  # the names, or short ids for those that have moved
    moves: list[MovedRef]

    @property
    def pin(self) -> str:
        """The value of `?at=` that pins the comparison to these commit ids, even if its branches
        move.
        """
        return f"{self.base.hex()}..{self.head.commit.hex()}"


@dataclasses.dataclass(eq=False, repr=False)
class ComparedHeads:
    """Resolves the sides of the compare page, each a git revision or `PATH:REV` in another
    repository, with the visitor's rights.
    """

    commits: VisibleCommits
    guard: Guard
    stale_reads: StaleReads
    visible_refs: VisibleRefs

    async def ends(self, page: RepositoryPage, names: tuple[bytes, bytes]) -> ComparedCommits:
        """Resolves the compare page's two `names` to commits, unless the URL pins the commit ids
        with `?at=BASE..HEAD`. Raises as `named`.
        """
        if not (pin := page.param_bytes("at")):
            base = await self._base(page, names[0])
            return ComparedCommits(base, await self.named(page, names[1]), names, [])
        if (ids := _PIN.fullmatch(pin)) is None:
            raise InvalidArgument("'at' must be two full commit ids with '..' between them")

        place = repository_prefix(names[1])
        try:
            base, head = await self._base(page, ids[1]), await self.named(page, place + ids[2])
        except RepositoryNotFound:
            raise
        except NotFound:
            raise NotFound(
                "the commits that this link shows are no longer available",
                next_step="a branch may have been force-pushed or deleted. Press Compare to start "
                "again with the latest commits",
            ) from None

        labels, moves = list(names), []
        for is_head, shown, prefix in ((False, base, b""), (True, head.commit, place)):
            if (latest := await self._latest(page, names[is_head], is_head=is_head)) != shown:
                moves.append(MovedRef(names[is_head], latest, is_head))
                labels[is_head] = prefix + short(shown).encode()
        return ComparedCommits(base, head, (labels[0], labels[1]), moves)

    async def _base(self, page: RepositoryPage, name: bytes) -> bytes:
        return (await self.commits.named(page.view, name, may_write=page.may_write)).commit

    async def _latest(self, page: RepositoryPage, name: bytes, *, is_head: bool) -> bytes:
        """Returns the commit that a name means now; empty if there is none."""
        try:
            return (
                (await self.named(page, name)).commit if is_head else await self._base(page, name)
            )
        except NotFound:
            return b""

    async def named(self, page: RepositoryPage, name: bytes) -> Head:
        """Resolves the HEAD side of the compare page's `BASE...HEAD`, a git revision or `PATH:REV`
        in another repository, to a commit. Raises NotFound, InvalidArgument, and what the guard
        raises.
        """
        own = page.view
        other, revision = await self._opened(page, name)
        if other is own:
            found = await self.commits.named(own, revision, may_write=page.may_write)
            return Head(found.commit, page.path, own)

        if other.object_format is not own.object_format:
            raise InvalidArgument(
                f"{other.path!r} has {other.object_format.value} objects, and {own.path!r} has "
                f"{own.object_format.value} objects"
            )
        try:
            found = await self.commits.named(other, revision, may_write=False)
        except NotFound as error:
            raise NotFound(f"in {other.path!r}: {error.message}") from None
        return Head(found.commit, other.path, JoinedView(own, other, found.commit))

    async def is_ref(self, page: RepositoryPage, name: bytes) -> bool:
        """Returns whether `name`, the HEAD side of the compare page's `BASE...HEAD`, is exactly the
        name of a ref. Raises as `named`.
        """
        return is_ref(*await self._opened(page, name))

    async def _opened(self, page: RepositoryPage, name: bytes) -> tuple[RepositoryView, bytes]:
        """Returns the repository that a head names, as the visitor sees it, and the revision."""
        if (found := _ELSEWHERE.fullmatch(name)) is None:
            return page.view, name
        if found[2].startswith(b"//"):
            raise InvalidArgument(
                "a comparison takes a fork's path, not its URL",
                next_step="write the head as FORK:BRANCH, such as team/app:main",
            )

        path = normalize_path(found[1].decode("utf-8", "surrogateescape"))
        present = await self.guard.authorize_fetch(path)
        view = await self.guard.open_following_rename(self.stale_reads.open, present)
        return self.visible_refs.shown_to(page.identity, view), found[2]
