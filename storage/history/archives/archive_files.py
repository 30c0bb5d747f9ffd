"""Selects and reads the files of a tar or zip, applying `.gitattributes` as `git archive` does."""

from collections.abc import Iterator, Sequence

from msgspec import Struct, field

from quorepo.storage.errors import LimitExceeded
from quorepo.storage.git.objects.tree_modes import FOLDER, GITLINK, LINK
from quorepo.storage.history.archives.archive_lfs import LfsContent, LfsContents
from quorepo.storage.history.archives.commit_names import Refs
from quorepo.storage.history.archives.substitution import Substitution
from quorepo.storage.history.files.attributes import FILE_NAME, Attributes, Values
from quorepo.storage.history.files.conversion import CONVERSION_ATTRIBUTES, Conversion
from quorepo.storage.history.files.trees import Listed, list_tree
from quorepo.storage.history.history_source import ENTRIES_PER_STEP, History
from quorepo.storage.lfs_pointer import parse_pointer

_ATTRIBUTES = CONVERSION_ATTRIBUTES | {b"export-ignore", b"export-subst", b"filter"}
_HEADER_BYTES = 512
_BYTES_PER_STEP = 4096


class Export(Struct):
    """The root tree, commit and refs that are needed to apply `.gitattributes` to a tar or zip
    download.

    `root` is the root tree, and `folder` is the path of the archived tree within it.
    """

    root: bytes
    folder: bytes = b""
    commit: bytes | None = None  # without it, nothing is substituted
    refs: Refs = field(default_factory=Refs)


def may_substitute(history: History, tree: bytes) -> bool:
    """Returns whether any `.gitattributes` of a tree mentions
    `export-subst`. Raises TooMuchWork."""
    pending = [tree]
    seen = {tree}
    while pending:
        entries = history.tree(pending.pop())
        history.spend(1 + len(entries) // ENTRIES_PER_STEP)
        folders = {oid for mode, oid in entries.values() if mode == FOLDER} - seen
        seen |= folders
        pending += folders

        if (found := entries.get(FILE_NAME)) and found[0] not in (FOLDER, GITLINK):
            history.spend(history.size(found[1]) // _BYTES_PER_STEP)
            if b"export-subst" in history.blob(found[1]):
                return True
    return False


class ArchiveFiles:
    """Iterates over a tree's files and folders with their contents, for a tar or zip download.

    `.gitattributes` applies only if `export` is given. With `lfs`, LFS files replace their
    pointers. `paths` limits the entries to those at or below these paths, and their parent folders.
    Raises LimitExceeded when the files total more than `bytes_max` bytes.
    """

    def __init__(
        self,
        history: History,
        tree: bytes,
        export: Export | None,
        paths: Sequence[bytes],
        bytes_max: int,
        lfs: LfsContents | None = None,
    ) -> None:
        self._lfs = lfs
        self._history, self._tree, self._paths = history, tree, paths
        self._bytes_max = self._bytes_left = bytes_max
        self._attributes = None
        if export:
            self._attributes = Attributes(history, export.root, skips_bom=False, needed=_ATTRIBUTES)
        self._folder = export.folder + b"/" if export and export.folder else b""
        self._last_values: Values = {}  # most files have the attributes of the one before
        self._conversion = Conversion()
        self._substitution = None
        if export and export.commit:
            self._substitution = Substitution(history, export.commit, export.refs, self._count)

    def __iter__(self) -> Iterator[tuple[Listed, bytes | LfsContent]]:
        waiting: list[Listed] = []  # git writes a folder when it meets a file in it
        ignored: tuple[bytes, ...] = ()
        attributes = self._attributes
        for entry in list_tree(self._history, self._tree, recursive=True, with_folders=True):
            if self._paths and not any(_is_on_the_way(entry, path) for path in self._paths):
                continue
            self._count(_HEADER_BYTES)
            if ignored and entry.path.startswith(ignored):
                continue
            while waiting and not entry.path.startswith(waiting[-1].path + b"/"):
                waiting.pop()
            path, is_blob = self._folder + entry.path, entry.is_blob
            values = attributes.of(path, is_of_folder=not is_blob) if attributes else {}
            is_ignored = values.get(b"export-ignore") is True
            if entry.mode != FOLDER:
                while waiting:
                    yield waiting.pop(0), b""
                if not is_ignored:
                    yield entry, self._content(entry, values) if is_blob else b""
            elif is_ignored:
                ignored = (entry.path + b"/",)
            else:
                waiting.append(entry)

    def _content(self, entry: Listed, values: Values) -> bytes | LfsContent:
        content = self._history.blob(entry.oid)
        is_filtered = self._attributes is None or values.get(b"filter") == b"lfs"
        if self._lfs and is_filtered and entry.mode != LINK and (pointer := parse_pointer(content)):
            self._count(pointer.size)
            return self._lfs.of(pointer, self._folder + entry.path)
        is_converted = bool(values) and entry.mode != LINK
        if is_converted:
            if values != self._last_values:
                self._last_values, self._conversion = values, Conversion.of(values)
            content = self._conversion.to_work_tree(content, entry.oid)
        self._count(len(content))
        if is_converted and self._substitution and values.get(b"export-subst") is True:
            return self._substitution.expand(content)
        return content

    def _count(self, size: int) -> None:
        self._bytes_left -= size
        if self._bytes_left < 0:
            raise LimitExceeded(
                f"the files of this archive have more than {self._bytes_max} bytes",
                limit="api.archive_bytes_max",
                next_step="ask for one folder, or clone the repository",
            )


def _is_on_the_way(entry: Listed, path: bytes) -> bool:
    """Returns whether the entry is at `path`, below it, or a folder above it."""
    if entry.path == path or not path or entry.path.startswith(path + b"/"):
        return True
    return not entry.is_blob and path.startswith(entry.path + b"/")
