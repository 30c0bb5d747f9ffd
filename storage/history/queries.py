"""The history queries whose results fit into one message, such as a page of a log.

The edge answers a small query itself and sends a large query to a worker. Limits are fields
of a query, named like their keys in [api]; a truncated result names that key.
"""

import fnmatch
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from quorepo.storage.errors import LimitExceeded
from quorepo.storage.git.objects.tree_modes import FOLDER
from quorepo.storage.git.tables.fork_reach import RefValues
from quorepo.storage.history.checkup import Findings, check_everything
from quorepo.storage.history.diff.changed_paths import Change, PathFilter, changed_paths
from quorepo.storage.history.diff.patches import expect_patches, file_patch
from quorepo.storage.history.diff.renames import RenameOptions, find_renames
from quorepo.storage.history.files.attributes import Attributes
from quorepo.storage.history.files.trees import Listed, lfs_pointer, list_tree
from quorepo.storage.history.history_jobs import Query
from quorepo.storage.history.history_source import History
from quorepo.storage.history.log import log_walk, merge_base
from quorepo.storage.history.log.diverging import count_diverging
from quorepo.storage.history.search import Match, Position, search
from quorepo.storage.history.text.letter_case import characters, find_in_any_case
from quorepo.storage.history.text.patterns import compile_pattern, depends_on_line_boundaries
from quorepo.storage.lfs_pointer import Pointer
from quorepo.storage.packs.pack_set import PackCache
from quorepo.storage.packs.packfile import COMMIT
from quorepo.storage.verify.fsck_policy import FsckPolicy
from quorepo.storage.workers.cpu_time import CpuBudget, CpuTimeSpent
from quorepo.storage.workers.job_frames import encode
from quorepo.storage.workers.jobs import JobContext

_PAGE_BYTES_MAX = 4 * 1024 * 1024  # of a page's paths; more than one response of the API holds
_READ_AHEAD = 3000  # changed paths
_CHANGE_BYTES, _ITEM_BYTES = 350, 130  # in memory, without paths; see `History.cache_result`


class Page[T](Struct):
    """One page of a query's results.

    `more` says whether more items follow. `truncated_by` names the limit that left items out.
    """

    items: list[T]
    more: bool = False
    truncated_by: str = ""


def _page[T](items: Iterable[T], offset: int, limit: int) -> Page[T]:
    found = list(itertools.islice(items, offset, offset + limit + 1))
    return Page(found[:limit], len(found) > limit)


def _page_of_paths[T](items: Iterable[T], limit: int, size_of: Callable[[T], int]) -> Page[T]:
    """Returns the first page, which ends early if its paths are long."""
    found: list[T] = []
    left = _PAGE_BYTES_MAX
    for item in items:
        if len(found) == limit or left < 0:
            return Page(found, more=True)
        found.append(item)
        left -= size_of(item)
    return Page(found)


class Log(Query[Page[bytes]]):
    """The query for one page of the commits that `git log` would list."""

    label = "log"
    query: log_walk.LogQuery
    offset: int
    limit: int

    def answer(self, history: History) -> Page[bytes]:
        """Returns one page of the commit ids that `git log` would list."""
        return _page(log_walk.commits_of(history, self.query), self.offset, self.limit)


class LogWithPaths(Query[Page[tuple[bytes, bytes]]]):
    """The query for one page of a log, with the path that the followed file has in each commit."""

    label = "log"
    query: log_walk.LogQuery
    offset: int
    limit: int

    def answer(self, history: History) -> Page[tuple[bytes, bytes]]:
        """Returns one page of a log as (commit id, path of the followed file)."""
        return _page(log_walk.commits_with_paths(history, self.query), self.offset, self.limit)


class Count(Query[int]):
    """The query for the number of commits that `git log` would list."""

    label = "count"
    query: log_walk.LogQuery
    at_most: int

    def answer(self, history: History) -> int:
        """Counts the commits that `git log` would list."""
        return log_walk.count_commits(history, self.query, self.at_most)


class Diverging(Query[tuple[int, int]]):
    """The query for how many commits only `left` reaches, and how many only `right`."""

    label = "diverging"
    starts_in = "loop"
    left: bytes
    right: bytes
    at_most: int

    def answer(self, history: History) -> tuple[int, int]:
        """Compares two commits' histories, and counts the commits that only each one has."""
        return count_diverging(history, self.left, self.right, self.at_most)


class IsAncestor(Query[bool]):
    """The query whether the commit `descendant` reaches the commit `ancestor`."""

    label = "is_ancestor"
    starts_in = "loop"
    ancestor: bytes
    descendant: bytes

    def answer(self, history: History) -> bool:
        """Returns whether one commit is an ancestor of another, or equal to it."""
        return merge_base.is_ancestor(history, self.ancestor, self.descendant)


class Forced(Query[list[bool | None]]):
    """The query whether each ref update (old, new) is anything but a fast-forward. The answer is
    None where `new` was pruned."""

    label = "forced"
    moves: Sequence[tuple[bytes, bytes]]

    def answer(self, history: History) -> list[bool | None]:
        """Returns, for each ref update, True if it is not a fast-forward; None if its new object is
        absent.
        """
        objects = history.objects

        def is_forced(old: bytes, new: bytes) -> bool:
            history.spend()
            # A prune keeps the ancestors of all that it keeps.
            if old not in objects or {objects.object_type(oid) for oid in (old, new)} != {COMMIT}:
                return True
            return not merge_base.is_ancestor(history, old, new)

        return [is_forced(old, new) if new in objects else None for old, new in self.moves]


class MergeBases(Query[list[bytes]]):
    """The query for the best common ancestors of the first commit and the others."""

    label = "merge_bases"
    starts_in = "loop"
    commits: list[bytes]

    def answer(self, history: History) -> list[bytes]:
        """Returns the best common ancestors of the query's first commit and the others."""
        return merge_base.merge_bases(history, self.commits[0], self.commits[1:])


class Containing(Query[set[bytes]]):
    """The query for the tips whose history contains the commit `target`."""

    label = "containing"
    target: bytes
    tips: list[bytes]

    def answer(self, history: History) -> set[bytes]:
        """Returns the query's tips whose history contains its target commit."""
        return set(merge_base.containing(history, self.target, self.tips))


class LastCommits(Query[list[bytes | None]]):
    """The query for the newest commit that changed each path; None where no commit had the path."""

    label = "last_commits"
    starts_in = "loop"
    tip: bytes
    paths: list[bytes]

    def answer(self, history: History) -> list[bytes | None]:
        """Returns the newest commit that changed each requested path; None if no commit had it."""
        return [log_walk.last_commit_for_path(history, self.tip, path) for path in self.paths]


class Tree(Query[Page[Listed]]):
    """The query for one page of a tree's entries, starting after the path `after`."""

    label = "tree"
    starts_in = "loop"
    thread_factor = 2  # a full page of a tree with many small folders takes about 2,000 steps
    tree: bytes
    folder: bytes
    after: bytes
    limit: int
    recursive: bool
    with_folders: bool = False
    blobs_only: bool = False

    def answer(self, history: History) -> Page[Listed]:
        """Returns one page of a tree's entries, of one level or recursively."""
        entries = list_tree(
            history,
            self.tree,
            self.folder,
            recursive=self.recursive,
            with_folders=self.with_folders,
            after=self.after,
        )
        if self.blobs_only:
            entries = (entry for entry in entries if entry.is_blob)
        return _page_of_paths(entries, self.limit, lambda entry: len(entry.path))


class FolderPage(Struct):
    """Some entries of a folder as (name, mode, id), and the number of all its entries."""

    entries: list[tuple[bytes, int, bytes]]
    total: int


class PageOfFolder(Query[FolderPage]):
    """The query for `limit` entries of a tree from `start` on, with the folders first."""

    label = "folder_page"
    tree: bytes
    start: int
    limit: int

    def answer(self, history: History) -> FolderPage:
        """Returns one page of a folder's entries, subfolders first, and their total number."""
        entries = history.tree(self.tree)
        history.charge_listing(entries, b"")
        names = sorted(entries, key=lambda name: entries[name][0] != FOLDER)
        shown = names[self.start : self.start + self.limit]
        return FolderPage([(name, *entries[name]) for name in shown], len(names))


class SizedBlob(Struct):
    """A file in a tree listing, with its size and, if it is an LFS pointer, the parsed pointer."""

    entry: Listed
    size: int
    pointer: Pointer | None


class Blobs(Query[Page[SizedBlob]]):
    """The query for one page of the files below a tree, starting after the path `after`."""

    label = "blobs"
    thread_factor = 2  # as for `Tree`, with a step for each file
    tree: bytes
    folder: bytes
    after: bytes
    limit: int
    lfs_only: bool

    def answer(self, history: History) -> Page[SizedBlob]:
        """Returns one page of the files below a tree, with their sizes and LFS pointers."""
        blobs = _sized_blobs(history, self.tree, self.folder, self.after)
        wanted = (blob for blob in blobs if blob.pointer or not self.lfs_only)
        return _page_of_paths(wanted, self.limit, lambda blob: len(blob.entry.path))


class LfsFilesOfTree(Query[list[tuple[bytes, int]]]):
    """The query for (id, size) of each LFS file that a tree points to."""

    label = "blobs"
    has_long_result = True
    tree: bytes

    def answer(self, history: History) -> list[tuple[bytes, int]]:
        """Returns (id, size) of each distinct LFS file that a tree points to."""
        pointers = (blob.pointer for blob in _sized_blobs(history, self.tree, b"", b""))
        return list({one.oid: one.size for one in pointers if one}.items())


def _sized_blobs(history: History, tree: bytes, folder: bytes, after: bytes) -> Iterator[SizedBlob]:
    for entry in list_tree(history, tree, folder, recursive=True, after=after):
        if not entry.is_blob:
            continue
        history.spend()
        pointer, size = None, history.non_lfs_size(entry.oid)
        if size is None:
            size = history.objects.object_size(entry.oid)
            if entry.mode != 0o120000:  # a link is no pointer, but a file may share its blob
                pointer = lfs_pointer(history, entry.oid, size)
                if pointer is None:
                    history.cache_non_lfs_size(entry.oid, size)
        yield SizedBlob(entry, size, pointer)


class Comparison(Struct):
    """The input of a diff: two trees, and options such as paths, rename detection and limits. An
    empty id stands for no tree.
    """

    old: bytes
    new: bytes
    paths: Sequence[bytes]
    renames: bool
    similarity: int
    copies: bool
    diff_files_max: int
    diff_file_bytes_max: int
    applies_attributes: bool = False
    # The result of `changes`. A query that starts again in a thread or a worker takes it along.
    found: tuple[list[Change], str] | None = None

    def attributes(self, history: History) -> Attributes | None:
        """Returns the `.gitattributes` lookup for a diff's new tree; None unless the client asked
        to apply attributes.
        """
        return Attributes(history, self.new) if self.applies_attributes else None

    def changes(self, history: History) -> tuple[list[Change], str]:
        """Returns the changed files, and the configuration key of the limit that truncated them, if
        any.
        """
        if self.found is None:
            self.found = self._compare(history)
        return self.found

    def _compare(self, history: History) -> tuple[list[Change], str]:
        paths = PathFilter(self.paths) if self.paths else None
        changes = changed_paths(history, self.old or None, self.new or None, paths)
        if self.renames:
            options = RenameOptions(
                self.similarity, copies=self.copies, blob_bytes_max=self.diff_file_bytes_max
            )
            changes, _ = find_renames(history, changes, options)
        if len(changes) > self.diff_files_max:
            return changes[: self.diff_files_max], "api.diff_files_max"
        return changes, ""


class Changes(Query[Page[Change]]):
    """The query for the paths that differ between two trees, from `offset` on.

    A page costs as much as all pages, since renames depend on the whole diff. So the answer may go
    beyond `limit`, and the caller passes it to `keep` if it will be asked for the next page.
    """

    label = "changes"
    starts_in = "loop"
    comparison: Comparison
    offset: int
    limit: int

    def answer(self, history: History) -> Page[Change]:
        """Returns a page of the paths that differ between two trees, from the cache if it can."""
        for offset, kept in history.cached_result(self._key()) or ():
            start, count = self.offset - offset, len(kept.items)
            stop = start + self.limit
            if start >= 0 and (stop <= count or not kept.more):
                return Page(kept.items[start:stop], stop < count or kept.more, kept.truncated_by)

        changes, truncated_by = self.comparison.changes(history)
        page = _page_of_paths(changes[self.offset :], max(self.limit, _READ_AHEAD), path_bytes)
        page.truncated_by = truncated_by
        return page

    def keep(self, history: History, found: Page[Change]) -> None:
        """Caches a list of changed paths, so that its next pages need no new diff."""
        size = _CHANGE_BYTES * len(found.items) + sum(map(path_bytes, found.items))
        key = self._key()
        history.cache_result(key, [(self.offset, found)], (size + len(key)) // _ITEM_BYTES)

    def _key(self) -> bytes:
        return encode(replace(self.comparison, applies_attributes=False, found=None))


def path_bytes(change: Change) -> int:
    """Returns the length of a change's old and new path together."""
    old, new = change.old, change.new
    return (len(old.path) if old else 0) + (len(new.path) if new else 0)


class DiffTotals(Struct, tag=True):
    """The numbers of changed files, added lines and deleted lines in a diff."""

    files: int
    additions: int
    deletions: int
    truncated_by: str


class Stats(Query[DiffTotals]):
    """The query that counts the files and lines that differ between two trees."""

    label = "stats"
    starts_in = "loop"
    comparison: Comparison

    def answer(self, history: History) -> DiffTotals:
        """Counts the changed files, added lines and deleted lines between two trees."""
        changes, truncated_by = self.comparison.changes(history)
        bytes_max = self.comparison.diff_file_bytes_max
        additions = deletions = 0
        attributes = self.comparison.attributes(history)
        expect_patches(history, changes)
        for change in changes:
            patch = file_patch(
                history, change, 0, bytes_max, with_text=False, attributes=attributes
            )
            additions += patch.additions
            deletions += patch.deletions
            if patch.is_left_out:
                truncated_by = truncated_by or "api.diff_file_bytes_max"
        return DiffTotals(len(changes), additions, deletions, truncated_by)


class Search(Query[Page[Match]]):
    """The query for the lines in a tree's files that match a pattern, like `git grep`.

    A pattern can take unbounded time to match, so the search always runs in a worker process.
    """

    label = "search"
    starts_in = "worker"
    tree: bytes
    pattern: bytes
    regular_expression: bool
    ignore_case: bool
    paths: Sequence[bytes]
    matches_max: int
    search_bytes_max: int
    search_cpu_s: float
    after: Position = (b"", 0)
    with_context: bool = False

    def answer(self, history: History) -> Page[Match]:
        """Returns the matching lines in a tree's files, and the limit that ended the search."""
        budget_s = self.search_cpu_s
        try:
            with CpuBudget(budget_s) as budget:
                pattern = budget.call(
                    compile_pattern,
                    self.pattern,
                    regular_expression=self.regular_expression,
                    ignore_case=self.ignore_case,
                )
                matches, cut = search(
                    history,
                    self.tree,
                    pattern,
                    self.paths,
                    self.matches_max,
                    self.search_bytes_max,
                    budget,
                    each_line=self.regular_expression and depends_on_line_boundaries(self.pattern),
                    after=self.after,
                    with_context=self.with_context,
                )
        except CpuTimeSpent:
            raise LimitExceeded(
                f"the search took more than api.search_cpu_s ({budget_s:g} s of CPU time)",
                limit="api.search_cpu_s",
                next_step="search fewer paths, or write the expression without lookaround, "
                "backreferences and repeated groups that can match in many ways",
            ) from None
        names = {"": "", "bytes": "api.search_bytes_max", "matches": "matches_max"}
        page = _page_of_paths(matches, len(matches), lambda match: len(match.path))
        return Page(page.items, truncated_by="matches_max" if page.more else names[cut])


class NamedFiles(Query[Page[bytes]]):
    """The query for the files below a folder whose paths contain all `words`, ignoring case.

    A word with `*`, such as `*.md`, may also match a path's whole last components.
    """

    label = "named_files"
    tree: bytes
    folder: bytes
    words: list[bytes]
    limit: int
    after: bytes = b""  # the last path of the previous page

    def answer(self, history: History) -> Page[bytes]:
        """Returns one page of the file paths that contain all search words."""
        return _page_of_paths(self._paths(history), self.limit, len)

    def _paths(self, history: History) -> Iterator[bytes]:
        wanted = PathFilter([self.folder] if self.folder else [])
        entries = list_tree(history, self.tree, recursive=True, with_folders=True, after=self.after)
        for entry in entries:
            history.spend()
            is_candidate = entry.is_blob and wanted.matches(entry.path)
            if is_candidate and all(_has_word(entry.path, word) for word in self.words):
                yield entry.path


def _has_word(path: bytes, word: bytes) -> bool:
    if find_in_any_case(word, path) >= 0:
        return True
    if b"*" not in word:
        return False
    pattern = characters(word).replace("[", "[[]").replace("?", "[?]")  # these occur in names
    return fnmatch.fnmatchcase(f"/{characters(path).casefold()}", f"*/{pattern.casefold()}")


class Fsck(Query[Findings]):
    """The query that checks all of a repository's packs, objects and refs, like `git fsck`.

    `refs` are (name, id) pairs. `fork` is None unless the repository is a fork.
    """

    label = "fsck"
    starts_in = "worker"
    refs: list[tuple[bytes, bytes]]
    problems_max: int
    fork: RefValues | None = None

    def run(self, context: JobContext) -> Findings:
        """Checks the repository in a worker, with its packs opened afresh instead of cached."""
        # The worker's cache has small packs in memory, and would hide damage on the disk.
        return self.answer(History(context.repository.open(PackCache())))

    def answer(self, history: History) -> Findings:
        """Checks all packs, objects and refs, and returns the problems found."""
        return check_everything(
            history, dict(self.refs), self.problems_max, FsckPolicy(), self.fork
        )
