"""Resolves the `REV/PATH` of a URL to a commit and a path, if the caller may see that commit.

A caller who may not write sees only the commits that a fetch would give. A writer can also name by
its whole id any commit that the API shows, such as an old value in the ref log. Only commits come
out: trees and files are found by their paths, so they need no check of their own. A refusal does
not tell whether an object exists.

REV is a whole id, `HEAD`, a ref or the first digits of an id, in this order; `~N` and `^N` may
follow. Of a tag and a branch with the same name it is the tag, as in git. A text that two refs
split in different ways (the tag `v1`, the branch `v1/fix`) is refused, for any choice would let
one ref pose as a folder of the other. A full ref name is never ambiguous.
"""

import dataclasses
import re
from collections.abc import Awaitable, Callable, Iterator

from quorepo.rpc.edge.reads.history import HistoryReads, head_of
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.request_context import required_request
from quorepo.rpc.edge.request.rights import Identity
from quorepo.storage.errors import InvalidArgument, NotFound
from quorepo.storage.history import revisions
from quorepo.storage.history.history_source import History
from quorepo.storage.packs.packfile import COMMIT, TAG

_HEX = re.compile(rb"[0-9a-fA-F]{4,}")
_REF_PREFIXES = (b"refs/", b"refs/tags/", b"refs/heads/")
_NAME_PARTS_MAX = 64  # of a ref's name; each costs three lookups on the event loop


@dataclasses.dataclass(frozen=True, slots=True)
class CommitAndPath:
    """The commit and file path that a URL's `REV/PATH` names. The path may not exist."""

    commit: bytes
    path: bytes
    name: bytes  # REV as it was spelled
    ref: bytes  # the full name, if REV is a ref or a HEAD that points to one


def default_name(view: RepositoryView) -> bytes:
    """Returns the name of the default branch for use in a URL."""
    return url_name(view, view.head) if view.head in view.refs else b"HEAD"


def url_name(view: RepositoryView, ref: bytes) -> bytes:
    """Returns a ref's name for use in a URL: the short name, unless that is ambiguous."""
    short = ref.removeprefix(b"refs/heads/" if ref.startswith(b"refs/heads/") else b"refs/tags/")
    return short if list(_refs_at_start(view, short)) == [(short, ref)] else ref


def is_ref(view: RepositoryView, name: bytes) -> bool:
    """Returns whether `name` is exactly the short or full name of an existing ref, without a suffix
    such as `~1`.
    """
    return name == _without_steps(name) and name in dict(_refs_at_start(view, name))


class VisibleCommits:
    """Resolves a ref name or commit id from a request to a commit that the caller may see.

    Views come from `VisibleRefs.shown_to`.
    """

    def __init__(
        self,
        history: HistoryReads,
        fetched_by: Callable[[Identity, RepositoryView], Awaitable[RepositoryView]],
    ) -> None:
        """`fetched_by` is that of `VisibleRefs`."""
        self._history = history
        self._fetched_by = fetched_by

    async def locate(self, view: RepositoryView, text: bytes, *, may_write: bool) -> CommitAndPath:
        """Resolves a URL's `REV/PATH`, such as `main/Makefile`, to a commit that the caller may
        see and a file path; an empty text is HEAD. Raises NotFound, InvalidArgument.
        """
        text = text or b"HEAD"
        found = list(_refs_at_start(view, text))
        if len(found) > 1:
            one, other = (revisions.shown(ref) for _, ref in found[:2])
            raise InvalidArgument(
                f"{revisions.shown(text)} can begin with the ref {one} or with the ref {other}",
                next_step="write the full name of the ref",
            )
        name, ref = found[0] if found else (text.partition(b"/")[0], b"")
        return await self._located(view, name, ref, text[len(name) :].strip(b"/"), may_write)

    async def named(self, view: RepositoryView, name: bytes, *, may_write: bool) -> CommitAndPath:
        """Resolves a git revision without a file path to a commit that the caller may see; an empty
        name is HEAD. Raises as `locate`.
        """
        name = name or b"HEAD"
        ref = dict(_refs_at_start(view, name)).get(name, b"")
        return await self._located(view, name, ref, b"", may_write)

    async def fetchable(self, view: RepositoryView, name: bytes) -> bytes:
        """Resolves a git revision to an object id, if the caller could also fetch that object.

        A tag is not peeled.
        """
        if len(name) > revisions.REVISION_BYTES_MAX:
            raise InvalidArgument(f"a revision has at most {revisions.REVISION_BYTES_MAX} bytes")
        if _is_id(view, name):
            oid = bytes.fromhex(name.decode())
            if await self._history.read(view, lambda _: oid in view.refs_view().tips()):
                return oid
        ref = dict(_refs_at_start(view, name)).get(name, b"")
        return (await self._located(view, name, ref, b"", False, peels=False)).commit

    async def _located(
        self, view: RepositoryView, name: bytes, ref: bytes, path: bytes, may_write: bool,
        peels: bool = True,
    ) -> CommitAndPath:  # fmt: skip
        base = _without_steps(name)
        steps, is_id = name[len(base) :], _is_id(view, base)
        if base == b"HEAD":
            start, ref = head_of(view), view.head
        elif ref:
            start = view.refs[ref]
        elif is_id and may_write:
            start = bytes.fromhex(base.decode())
        else:
            start = await self._fetchable(view, base)
        if start is None:
            raise _unknown(base)

        def follow(history: History) -> bytes:
            if is_id and may_write:
                try:
                    history.need(start)
                except NotFound:
                    raise _unknown(base) from None
            # Steps lead only to objects that `start` reaches.
            history.spend(len(steps))
            found = revisions.apply_suffixes(history, start, name, len(base))
            if not peels and (not steps or history.objects.object_type(found) == TAG):
                return found
            return revisions.peel(history, found, COMMIT)[0]

        commit = await self._history.read(view, follow, small=True)
        return CommitAndPath(commit, path, name, b"" if steps else ref)

    async def _fetchable(self, view: RepositoryView, digits: bytes) -> bytes | None:
        """Resolves an abbreviated id to the only commit with that prefix that the caller could
        fetch.
        """
        if not _HEX.fullmatch(digits) or len(digits) > view.object_format.hex_bytes:
            return None
        start = digits.decode().lower()

        def readable(history: History) -> set[bytes]:
            kind, stored = history.objects.object_type, revisions.candidates(history, start)
            return history.readable_ids([oid for oid in stored if kind(oid) == COMMIT])

        seen = await self._fetched_by(required_request().identity, view)
        commits = await self._history.read(seen, readable, small=True)
        found = sorted(oid for oid in commits if oid.hex().startswith(start))
        if len(found) > 1:
            raise revisions.AmbiguousObject(start, [oid.hex() for oid in found])
        return found[0] if found else None


def _refs_at_start(view: RepositoryView, text: bytes) -> Iterator[tuple[bytes, bytes]]:
    """(REV, full ref name) for each way in which `text` begins with a ref."""
    parts = text[: revisions.REVISION_BYTES_MAX].split(b"/")[:_NAME_PARTS_MAX]
    first = _without_steps(parts[0])
    if first == b"HEAD" or _is_id(view, first):
        return
    prefixes = (b"",) if text.startswith(b"refs/") else _REF_PREFIXES
    for count in range(1, len(parts) + 1):
        name = b"/".join(parts[:count])
        base = _without_steps(name)
        if ref := next((prefix + base for prefix in prefixes if prefix + base in view.refs), b""):
            yield name, ref
        if base != name:
            return


def _without_steps(name: bytes) -> bytes:
    return re.split(rb"[~^]", name, maxsplit=1)[0]


def _is_id(view: RepositoryView, name: bytes) -> bool:
    return len(name) == view.object_format.hex_bytes and bool(_HEX.fullmatch(name))


def _unknown(name: bytes) -> NotFound:
    if name == b"HEAD":
        return NotFound("the default branch does not exist yet")
    message = f"this repository has no branch, tag or commit {revisions.shown(name)}"
    return NotFound(message, missing="revision")
