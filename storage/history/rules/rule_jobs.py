"""The worker jobs that check rules for refs: which updates are forced, and which add a large file.

Both read a repository together with packs that are verified but not yet part of it. They walk only
the commits between old and new values, and only the trees that these commits changed.
"""

import functools
from collections.abc import Iterator, Sequence

from msgspec import Struct

from quorepo.storage.errors import LimitExceeded
from quorepo.storage.git.objects.tree_entries import TreeEntries
from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.git.tables.commit_graph import scan_in_memory
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.git.tables.walk import CommitRange, commits_between
from quorepo.storage.history.ancestors import Ancestors
from quorepo.storage.maintenance.replacement import new_pack_file
from quorepo.storage.packs.pack_set import PackSet, PackSetDescription
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE, PackFile
from quorepo.storage.packs.stacked_packs import StackedPacks
from quorepo.storage.workers.jobs import Job, JobContext

COMMITS_LIMIT = "commits_max"
_PATH_BYTES_MAX = 200  # the end of a path that a refusal shows


class NewPack(Struct):
    """A verified pack that is not part of its repository yet.

    A pack that is embedded in its Raft log entry has its bytes in `pack` and `index`. Any other
    pack is a file in quarantine.
    """

    digest: bytes
    pack: bytes = b""
    index: bytes = b""


class LargeFile(Struct):
    """A blob over a rule's size limit. A blob that a ref names directly has its id as its path."""

    path: bytes
    oid: bytes
    size: int


class FindForced(Job[list[bool]]):
    """The job that finds which ref updates (old, new) are not fast-forwards between commits."""

    name = "rules"
    packs: Sequence[NewPack]
    updates: Sequence[tuple[bytes, bytes]]

    def run(self, context: JobContext) -> list[bool]:
        """Returns whether each ref update is anything but a fast-forward between commits."""
        reader = open_with_new(context.repository, self.packs)
        return [
            any(reader.objects.object_type(oid) != COMMIT for oid in (old, new))
            or not Ancestors([new], reader.get).find(old, reader.get, lambda: None)
            for old, new in self.updates
        ]


class SharesHistory(Job[bool]):
    """The job that finds whether `tips` and the `accepted` tips reach a common commit."""

    name = "rules"
    packs: Sequence[NewPack]
    tips: Sequence[bytes]
    accepted: Sequence[bytes]

    def run(self, context: JobContext) -> bool:
        """Returns whether the pushed tips and the already accepted tips reach a common commit."""
        reader = open_with_new(context.repository, self.packs)
        tips = reader.roots(self.tips).commits
        commits = commits_between(reader, tips, reader.roots(self.accepted).commits)
        return bool(commits.boundary) or not set(commits.new).issuperset(tips)


class FindLargeFiles(Job[list[LargeFile | None]]):
    """The job that finds, for each tip, a file over `bytes_max` in the history that the tip adds to
    the `accepted` tips."""

    name = "rules"
    packs: Sequence[NewPack]
    tips: Sequence[bytes]
    accepted: Sequence[bytes]
    bytes_max: int
    commits_max: int = 0  # see `new_commits`

    def run(self, context: JobContext) -> list[LargeFile | None]:
        """Returns, for each pushed tip, a file over the size limit that it adds, or None."""
        reader = open_with_new(context.repository, self.packs)
        roots = reader.roots(self.tips)
        commits = new_commits(reader, self.tips, self.accepted, self.commits_max)
        search = _Search(reader, commits.boundary, self.bytes_max)
        found = {oid: search.in_blob(oid.hex().encode(), oid) for oid in roots.blobs}
        found |= {oid: search.in_tree(oid, []) for oid in roots.trees}
        for oid in reversed(commits.new):
            commit = reader.get(oid)
            inherited = next(filter(None, map(found.get, commit.parents)), None)
            bases = [reader.get(parent).tree for parent in commit.parents]
            found[oid] = inherited or search.in_tree(commit.tree, bases)
        peeled = (reader.roots([tip]) for tip in self.tips)
        return [found.get((end.commits or end.trees or end.blobs)[0]) for end in peeled]


class _Search:
    """Finds files over `bytes_max`, except blobs that a `boundary` commit has at any path."""

    def __init__(self, reader: CommitReader, boundary: Sequence[bytes], bytes_max: int) -> None:
        self._reader = reader
        self._trees = TreeEntries(reader.objects)
        self._boundary = boundary
        self._bytes_max = bytes_max

    def in_blob(self, path: bytes, oid: bytes) -> LargeFile | None:
        size = self._reader.objects.object_size(oid)
        return LargeFile(path, oid, size) if size > self._bytes_max else None

    def in_tree(self, tree: bytes, bases: list[bytes]) -> LargeFile | None:
        changed = self._changed(tree, bases, set())
        return next((file for file in changed if file.oid not in self._accepted), None)

    @functools.cached_property
    def _accepted(self) -> set[bytes]:
        """Returns the large files of the boundary commits. It reads whole trees, so it runs only
        after a large file is found."""
        seen: set[bytes] = set()
        trees = [self._reader.get(oid).tree for oid in self._boundary]
        return {file.oid for tree in trees for file in self._changed(tree, [], seen)}

    def _changed(self, root: bytes, bases: list[bytes], seen: set[bytes]) -> Iterator[LargeFile]:
        for path, oid in changed_blobs(self._trees, root, bases, seen):
            if file := self.in_blob(path, oid):
                yield file


def new_commits(
    reader: CommitReader, tips: Sequence[bytes], accepted: Sequence[bytes], commits_max: int = 0
) -> CommitRange:
    """Returns the commits that `tips` reach and the `accepted` tips do not.

    Raises LimitExceeded with `COMMITS_LIMIT` if there are more than `commits_max`; 0 is no limit.
    """

    def tick(count: int) -> None:
        if 0 < commits_max < count:
            raise LimitExceeded(f"more than {commits_max} new commits", limit=COMMITS_LIMIT)

    wants, haves = reader.roots(tips).commits, reader.roots(accepted).commits
    return commits_between(reader, wants, haves, tick=tick)


def changed_blobs(
    trees: TreeEntries, root: bytes, bases: list[bytes], seen: set[bytes]
) -> Iterator[tuple[bytes, bytes]]:
    """Yields (path, id) for the blobs below the tree `root` that none of the trees `bases` has at
    that path; a long path is truncated to its end. Skips the folders in `seen`, and adds the
    others.
    """
    pending = [(b"", root, bases)]
    while pending:
        folder, tree, bases = pending.pop()
        if tree in seen or tree in bases:
            continue
        seen.add(tree)
        changed, replaced = trees.compared(tree, bases)
        for mode, name, oid in changed:
            path = (folder + name)[-_PATH_BYTES_MAX:]
            if KIND_OF[mode] == TREE:
                before = [base for kind, base in replaced.get(name, ()) if kind == TREE]
                pending.append((path + b"/", oid, before))
            elif KIND_OF[mode] == BLOB:
                yield path, oid


def open_with_new(repository: PackSetDescription, new: Sequence[NewPack]) -> CommitReader:
    """Returns a commit reader over the repository's packs plus the pushed packs `new`, which it
    does not contain yet.
    """
    return CommitReader(with_new(repository, repository.open(), new))


def with_new(repository: PackSetDescription, stored: PackSet, new: Sequence[NewPack]) -> PackSet:
    """Returns a pack set with the objects of `stored` and of the new packs."""
    if not new:
        return stored
    objects = StackedPacks(stored, [_open_new(repository, pack) for pack in new])
    scan_in_memory(stored, objects)
    return objects


def _open_new(repository: PackSetDescription, new: NewPack) -> PackFile:
    file = new_pack_file(repository, new.digest)
    if new.pack:
        file.preload(new.pack, new.index)
    return file
