"""The worker job that finds changes to protected files. rpc/edge/writes/DESIGN.md has the reasons.

It makes two checks. No commit that is new to the rule's refs may change a protected file. And a ref
may not lose a change to one, which it could by moving to commits that other refs already have.
Both read only the trees that differ, and in which a pattern can match.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import Struct

from quorepo.storage.errors import Rejected
from quorepo.storage.git.objects.tree_entries import CanonicalEntry, TreeEntries, canonical_entries
from quorepo.storage.git.objects.tree_modes import EXECUTABLE, FILE, FOLDER, REGULAR
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.history.history_source import History
from quorepo.storage.history.lfs.file_versions import Conflict, File, FileVersions, Version
from quorepo.storage.history.rules.rule_jobs import NewPack, new_commits, open_with_new
from quorepo.storage.operations.file_patterns import FilePatterns, Kind
from quorepo.storage.operations.line_merges import merge_lines
from quorepo.storage.workers.jobs import Job, JobContext

_ENTRIES_MAX: Final = 1_000_000  # of one comparison; a few trees can repeat to billions of paths
_MERGED_BYTES_MAX: Final = 1024**2
_PATH_BYTES_MAX: Final = 200  # the end of a path that a refusal shows
_KINDS: Final[dict[int, Kind]] = {FOLDER: "folder", FILE: "file", EXECUTABLE: "file"}


class RefMove(Struct):
    """A ref's old and new value. An empty one means that the ref does not exist."""

    old: bytes
    new: bytes
    is_default_branch: bool
    may_follow: bytes = b""  # a commit whose versions the ref may take in place of its own


class FileChange(Struct):
    """A changed protected file. `commit` is empty if no new commit has changed it."""

    path: bytes
    commit: bytes = b""
    is_outside_history: bool = False  # the ref's new value is a tree or a blob


class FindProtectedChanges(Job[list[FileChange | None]]):
    """The job that finds, for each ref update, a change to a protected file.

    The history of the `accepted` tips counts as checked. Raises Rejected for too large a change.
    """

    name = "rules"
    packs: Sequence[NewPack]
    moves: Sequence[RefMove]
    accepted: Sequence[bytes]
    patterns: Sequence[str]
    commits_max: int = 0  # see `new_commits`

    def run(self, context: JobContext) -> list[FileChange | None]:
        """Returns, for each ref update, a change to a file that a rule protects, or None."""
        reader = open_with_new(context.repository, self.packs)
        tips = [move.new for move in self.moves]
        commits = new_commits(reader, tips, self.accepted, self.commits_max)
        search = _Search(reader, FilePatterns(self.patterns))

        found: dict[bytes, FileChange | None] = {}
        for oid in reversed(commits.new):
            inherited = next(filter(None, map(found.get, reader.get(oid).parents)), None)
            found[oid] = inherited or search.in_commit(oid)

        return [
            found.get(search.peeled(move.new)[0]) or search.in_move(move) for move in self.moves
        ]


class _Search:
    """Compares the protected files of commits."""

    def __init__(self, reader: CommitReader, patterns: FilePatterns) -> None:
        self._reader = reader
        self._patterns = patterns
        self._history = History(reader.objects)
        self._trees = TreeEntries(reader.objects)
        self._versions = FileVersions(self._history, self._merge_files)
        self._merged_texts: dict[bytes, bytes] = {}  # by id; the repository may lack them

    def peeled(self, oid: bytes) -> tuple[bytes, bytes | None]:
        """Returns the commit and the tree of a ref's value. It may have neither."""
        roots = self._reader.roots([oid] if oid else [])
        if roots.commits:
            return roots.commits[0], self._reader.get(roots.commits[0]).tree
        return b"", next(iter(roots.trees), None)

    def in_commit(self, oid: bytes) -> FileChange | None:
        """Returns a protected file that differs from the commit's parent, or from the clean merge
        of its parents.
        """
        commit = self._reader.get(oid)
        bases: list[bytes | None] = [self._reader.get(parent).tree for parent in commit.parents]
        for base in bases or [None]:
            for path, version in self._differences(commit.tree, base):
                if len(bases) < 2 or version != self._versions.merged(commit.parents, path):
                    return FileChange(path[-_PATH_BYTES_MAX:], oid)
        return None

    def in_move(self, move: RefMove) -> FileChange | None:
        """Returns a protected file whose change a ref update discards. On the default branch, a
        file that gains a change counts too.
        """
        old, old_tree = self.peeled(move.old)
        new, new_tree = self.peeled(move.new)
        if new and not move.old:
            return None

        is_strict = move.is_default_branch or not (old and new)
        followed, _ = self.peeled(move.may_follow)
        for path, version in self._differences(new_tree, old_tree):
            if is_strict:
                return FileChange(path[-_PATH_BYTES_MAX:], is_outside_history=not new)
            if followed and version == self._versions.in_commit(followed, path):
                continue
            if self._versions.has_own_change(old, new, path):
                return FileChange(path[-_PATH_BYTES_MAX:])
        return None

    def _differences(
        self, top: bytes | None, base: bytes | None
    ) -> Iterator[tuple[bytes, Version]]:
        """Yields the protected files that differ between two trees, with their version in `top`."""
        count = 0
        pending = [(b"", self._patterns.top, top, base)]
        while pending:
            prefix, folder, tree, base = pending.pop()
            added, removed = self._compared(tree, base)
            count += len(added) + len(removed)
            if count > _ENTRIES_MAX:
                raise Rejected(
                    f"more than {_ENTRIES_MAX} changed files cannot be checked against a rule",
                    next_step="ask one of the rule's file editors to make this change",
                )

            for name, kind, own, other in _paired(added, removed):
                place = self._patterns.step(folder, name, kind)
                if kind == "folder" and self._patterns.may_protect_below(place):
                    below = own[1] if own else None, other[1] if other else None
                    pending.append((prefix + name + b"/", place, *below))
                elif place.is_protected:
                    yield prefix + name, own

    def _compared(
        self, tree: bytes | None, base: bytes | None
    ) -> tuple[set[CanonicalEntry], set[CanonicalEntry]]:
        """Returns the entries that only `tree` has, and those that only `base` has."""
        if tree == base:
            return set(), set()
        empty = None, self._history.empty_tree
        if tree and base and tree not in empty and base not in empty:
            return self._trees.changes(tree, base)
        own, other = (self._trees.read(x) if x and x not in empty else () for x in (tree, base))
        return canonical_entries(own), canonical_entries(other)

    def _merge_files(self, base: File, ours: File, theirs: File) -> File | Conflict:
        """Merges by lines. It ignores `.gitattributes`, which the pusher may control."""
        files = base, ours, theirs
        if any(mode not in REGULAR for mode, _ in files):
            return Conflict.CONFLICT

        mode = theirs[0] if ours[0] == base[0] else ours[0]
        if len({oid for _, oid in files}) < len(files):  # one side has changed only the mode
            return mode, theirs[1] if ours[1] == base[1] else ours[1]

        texts = [text for _, oid in files if (text := self._text(oid)) is not None]
        if len(texts) < len(files):
            return Conflict.CONFLICT
        merged, is_clean = merge_lines(texts, (b"", b""), 7, is_union=False)
        if not is_clean:
            return Conflict.CONFLICT

        oid = self._reader.objects.object_format.object_id(b"blob", merged)
        self._merged_texts[oid] = merged
        return mode, oid

    def _text(self, oid: bytes) -> bytes | None:
        """Returns a file's content; None if it is large or binary."""
        if oid in self._merged_texts:
            return self._merged_texts[oid]
        if self._history.size(oid) > _MERGED_BYTES_MAX:
            return None
        text = self._history.blob(oid)
        return None if b"\0" in text else text


def _paired(
    added: set[CanonicalEntry], removed: set[CanonicalEntry]
) -> Iterator[tuple[bytes, Kind, Version, Version]]:
    """Yields the name, the kind, and the new and the old version of each differing entry.

    A folder and a file of one name are two entries. A file that becomes a link, or the reverse,
    counts as a link.
    """
    before = {(name, mode == FOLDER): (mode, oid) for mode, name, oid in removed}
    for mode, name, oid in sorted(added):
        other = before.pop((name, mode == FOLDER), None)
        kind = _kind(mode) if other is None or _kind(other[0]) == _kind(mode) else "link"
        yield name, kind, (mode, oid), other

    for (name, _), other in sorted(before.items()):
        yield name, _kind(other[0]), None, other


def _kind(mode: int) -> Kind:
    return _KINDS.get(mode, "link")
