"""Where the `REV/PATH` of a URL leads: to an entry of a commit that the visitor may see."""

from __future__ import annotations

import dataclasses
import posixpath
import re

from quorepo.rpc.edge.reads import objects
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.objects import Entry
from quorepo.rpc.edge.reads.visible_commits import VisibleCommits, spelling
from quorepo.rpc.edge.web.page import RepositoryPage
from quorepo.storage.errors import NotFound
from quorepo.storage.history.history_source import History
from quorepo.storage.lfs_pointer import POINTER_BYTES, Pointer, parse_pointer
from quorepo.storage.packs.packfile import BLOB

LINK_MODE = 0o120000
_LINK_BYTES_MAX = 4096
_SNIFFED_BYTES = 8000  # as git does
_PICTURES = {
    b".avif": "image/avif",
    b".bmp": "image/bmp",
    b".gif": "image/gif",
    b".ico": "image/x-icon",
    b".jpeg": "image/jpeg",
    b".jpg": "image/jpeg",
    b".png": "image/png",
    b".svg": "image/svg+xml",
    b".webp": "image/webp",
}


@dataclasses.dataclass(frozen=True, slots=True)
class Spot:
    """One entry of one commit, and the links from there."""

    page: RepositoryPage
    commit: bytes
    revision: bytes  # as links spell it
    ref: bytes  # empty for a commit that no ref named
    root: bytes
    entry: Entry
    size: int = 0  # of a file; of its content if it is in LFS
    pointer: Pointer | None = None
    target: bytes = b""  # of a symbolic link

    def url(self, route: str, path: bytes | None = None, **query: str) -> str:
        """A page of the same revision; about this entry, unless `path` names another."""
        return self.page.url(
            route, self.revision, self.entry.path if path is None else path, **query
        )

    def permalink(self, route: str, **query: str) -> str:
        return self.page.url(route, self.commit.hex(), self.entry.path, **query)

    @property
    def label(self) -> bytes:
        """The revision, for a reader."""
        return re.sub(rb"^refs/(heads|tags)/", b"", self.ref) or self.commit.hex()[:8].encode()

    @property
    def folders(self) -> list[tuple[bytes, str]]:
        """Name and URL of each folder between the root and the entry."""
        names = self.entry.path.split(b"/")[:-1]
        return [(name, self.url("tree", b"/".join(names[: n + 1]))) for n, name in enumerate(names)]

    @property
    def picture_type(self) -> str:
        """The media type; empty unless the file is a picture."""
        ending = posixpath.splitext(self.entry.name)[1].lower()
        return "" if self.entry.mode == LINK_MODE else _PICTURES.get(ending, "")

    def at(self, history: History, path: bytes) -> Spot:
        """Another entry of the same commit. Reads packs. Raises NotFound, InvalidArgument."""
        entry = objects.entry_at(history, self.root, path)
        size = history.size(entry.oid) if entry.type == BLOB else 0
        pointer, target = None, b""
        if entry.mode == LINK_MODE:
            target = link_target(history, entry.oid)
        elif size in POINTER_BYTES and (pointer := parse_pointer(history.blob(entry.oid))):
            size = pointer.size
        return dataclasses.replace(self, entry=entry, size=size, pointer=pointer, target=target)

    def followed(self, history: History) -> Spot | None:
        """What a symbolic link points to, if the commit has it."""
        path = posixpath.normpath(posixpath.join(posixpath.dirname(self.entry.path), self.target))
        if not self.target or path.split(b"/")[0] in (b"", b".."):
            return None
        try:
            return self.at(history, b"" if path == b"." else path)
        except NotFound:
            return None


def link_target(history: History, oid: bytes) -> bytes:
    """Empty if it is longer than a system allows."""
    return history.blob(oid) if history.size(oid) <= _LINK_BYTES_MAX else b""


def is_binary(start: bytes) -> bool:
    """Judges a file by its first bytes."""
    return b"\0" in start[:_SNIFFED_BYTES]


@dataclasses.dataclass(eq=False, repr=False)
class Spots:
    """Finds the spot of a page."""

    commits: VisibleCommits
    history: HistoryReads

    async def of(self, page: RepositoryPage) -> Spot:
        """Raises NotFound, InvalidArgument."""
        found = await self.commits.locate(page.view, page.rest, may_write=page.may_write)

        def look(history: History) -> Spot:
            revision = found.name
            if revision == b"HEAD" and found.ref:
                revision = spelling(page.view, found.ref)
            root = history.root_of(found.commit)[1]
            top = Entry(b"", b"", objects.TREE_MODE, root)
            return Spot(page, found.commit, revision, found.ref, root, top).at(history, found.path)

        return await self.history.read(page.view, look, small=True)
