"""Resolves the `REV/PATH` of a URL to a tree entry of a commit that the visitor may see."""

import dataclasses
import posixpath
import re

from quorepo.rpc.edge.reads import objects
from quorepo.rpc.edge.reads.history import HistoryReads
from quorepo.rpc.edge.reads.objects import Entry
from quorepo.rpc.edge.reads.visible_commits import CommitAndPath, VisibleCommits, url_name
from quorepo.rpc.features.web.page import RepositoryPage
from quorepo.rpc.features.web.submodules import Submodule, submodules
from quorepo.storage.errors import NotFound
from quorepo.storage.git.objects.tree_modes import FOLDER
from quorepo.storage.history.files.attributes import Attributes
from quorepo.storage.history.history_source import History
from quorepo.storage.lfs_pointer import POINTER_BYTES, Pointer, parse_pointer
from quorepo.storage.packs.packfile import BLOB, TREE

LINK_MODE = 0o120000
PICTURE_BYTES_MAX = 32 * 1024 * 1024
_LINK_BYTES_MAX = 4096
_LINKS_MAX = 8  # in one path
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
class TreeLocation:
    """The file or folder at one commit that a web page shows. It builds the links from there."""

    page: RepositoryPage
    commit: bytes
    revision: bytes  # as links spell it
    ref: bytes  # empty for a commit that no ref named
    root: bytes
    entry: Entry
    size: int = 0  # of a file; of its content if it is in LFS
    pointer: Pointer | None = None  # only under `filter=lfs`, as in a checkout
    target: bytes = b""  # of a symbolic link

    def url(self, route: str, path: bytes | None = None, **query: str) -> str:
        """Returns the URL of the web page `route`, such as `blame`, at the same git revision, for
        this file or folder, or else for `path`.
        """
        return self.page.url(
            route, self.revision, self.entry.path if path is None else path, **query
        )

    def permalink(self, route: str, **query: str) -> str:
        """Returns the URL of the web page `route` for this file or folder, with the commit id in
        place of a ref name.
        """
        return self.page.url(route, self.commit.hex(), self.entry.path, **query)

    @property
    def label(self) -> bytes:
        """The name that web pages show for this file's commit: the ref's short name, or else the
        short commit id.
        """
        return re.sub(rb"^refs/(heads|tags)/", b"", self.ref) or self.commit.hex()[:8].encode()

    @property
    def folders(self) -> list[tuple[bytes, str]]:
        """The name and URL of each parent folder of this file or folder, without the root, for
        breadcrumb links.
        """
        names = self.entry.path.split(b"/")[:-1]
        return [(name, self.url("tree", b"/".join(names[: n + 1]))) for n, name in enumerate(names)]

    @property
    def picture_type(self) -> str:
        """The media type; empty unless the file is a picture."""
        return "" if self.entry.mode == LINK_MODE else picture_type_of(self.entry.name)

    def at(self, history: History, path: bytes) -> TreeLocation:
        """Returns the file or folder at another path of the same commit. Reads packs. Raises
        NotFound, InvalidArgument.
        """
        entry = objects.entry_at(history, self.root, path)
        size = history.size(entry.oid) if entry.type == BLOB else 0
        pointer, target = None, b""
        if entry.mode == LINK_MODE:
            target = link_target(history, entry.oid)
        elif size and (found := pointer_of(history, entry.oid)):
            attributes = Attributes(history, self.root, needed={b"filter"})
            if attributes.of(entry.path).get(b"filter") == b"lfs":
                pointer, size = found, found.size
        return dataclasses.replace(self, entry=entry, size=size, pointer=pointer, target=target)

    def as_pointer(self, history: History) -> TreeLocation:
        """Returns this LFS file's pointer as an ordinary file. Reads packs."""
        return dataclasses.replace(self, size=history.size(self.entry.oid), pointer=None)

    def deepest_existing(self, history: History, path: bytes) -> tuple[TreeLocation, bytes]:
        """Follows a path through the commit's tree as far as it exists, and returns the last file
        or folder found and the rest of the path.
        """
        names, tree, depth = path.split(b"/"), self.root, 0
        while depth < len(names) and (found := history.child(tree, names[depth])):
            mode, tree = found
            depth += 1
            if mode != FOLDER:
                break
        return self.at(history, b"/".join(names[:depth])), b"/".join(names[depth:])

    def resolved(self, history: History, rest: bytes = b"") -> tuple[TreeLocation, bytes]:
        """Follows this symbolic link, with the path `rest` appended, and any further links; returns
        the last file or folder found and the remaining path. It stops at a link that leaves the
        repository or loops.
        """
        location = self
        for _ in range(_LINKS_MAX):
            folder = posixpath.dirname(location.entry.path)
            path = posixpath.normpath(posixpath.join(folder, location.target, rest))
            if not location.target or path.split(b"/")[0] in (b"", b".."):
                break
            location, rest = self.deepest_existing(history, b"" if path == b"." else path)
        return location, rest

    def followed(self, history: History) -> TreeLocation | None:
        """Returns the final target of a symbolic link, if the commit has it; any other entry is
        returned as it is.
        """
        location, rest = self.resolved(history)
        return None if rest or location.entry.mode == LINK_MODE else location

    def submodule(self, history: History) -> Submodule | None:
        """Returns a link to this submodule's repository, if `.gitmodules` names one that a browser
        can reach.
        """
        return submodules(history, self.page, self.root).get(self.entry.path)


def picture_type_of(name: bytes) -> str:
    """Returns the media type for a picture's file name; empty for any other name."""
    return _PICTURES.get(posixpath.splitext(name)[1].lower(), "")


def pointer_of(history: History, oid: bytes) -> Pointer | None:
    """Parses a blob as an LFS pointer; None if it is not one. Reads packs."""
    return parse_pointer(history.blob(oid)) if history.size(oid) in POINTER_BYTES else None


def link_target(history: History, oid: bytes) -> bytes:
    """Returns a symbolic link's target; empty if it is longer than a system allows."""
    return history.blob(oid) if history.size(oid) <= _LINK_BYTES_MAX else b""


@dataclasses.dataclass(eq=False, repr=False)
class LocationResolver:
    """Resolves the `REV/PATH` in a page's URL to a file or folder of a commit."""

    commits: VisibleCommits
    history: HistoryReads

    async def of(self, page: RepositoryPage) -> TreeLocation:
        """Resolves a page's `REV/PATH` to a tree entry. Raises NotFound, InvalidArgument."""
        found = await self.commits.locate(page.view, page.rest, may_write=page.may_write)
        return await self.history.read(
            page.view, lambda it: _root(it, page, found).at(it, found.path), small=True
        )

    async def entry_or_redirect(self, page: RepositoryPage) -> TreeLocation | str:
        """Resolves a page's `REV/PATH` to a tree entry, or to a redirect's URL if it is missing."""
        found = await self.commits.locate(page.view, page.rest, may_write=page.may_write)

        def locate(history: History) -> TreeLocation | str:
            root = _root(history, page, found)
            try:
                return root.at(history, found.path)
            except NotFound:
                if url := _redirect_for_missing(history, root, found.path):
                    return url
                raise

        return await self.history.read(page.view, locate, small=True)


def _root(history: History, page: RepositoryPage, found: CommitAndPath) -> TreeLocation:
    revision = found.name
    if revision == b"HEAD" and found.ref:
        revision = url_name(page.view, found.ref)
    root = history.root_of(found.commit)[1]
    top = Entry(b"", b"", objects.TREE_MODE, root)
    return TreeLocation(page, found.commit, revision, found.ref, root, top)


def _redirect_for_missing(history: History, root: TreeLocation, path: bytes) -> str:
    """Returns the redirect for a missing path: through a symbolic link or a submodule, or to the
    nearest folder after a switch of branches.

    Empty if there is none.
    """
    page = root.page
    nearest, rest = root.deepest_existing(history, path)
    location, rest = nearest.resolved(history, rest)
    if not rest:
        return location.url(page.name) + page.query_text
    if page.param("nearest") and page.name != "raw":
        entry = nearest.entry
        folder = entry.path if entry.type == TREE else posixpath.dirname(entry.path)
        return root.url("tree", folder, missing="1")
    if location.entry.mode != objects.GITLINK_MODE:
        return ""
    if (module := location.submodule(history)) and module.is_here:
        return module.below(page.name, location.entry.oid, rest) + page.query_text
    # A repository must not redirect to another site, so the submodule's page has a link.
    return (
        ""
        if page.name == "raw"
        else page.url("blob", location.revision, location.entry.path, path=rest)
    )
