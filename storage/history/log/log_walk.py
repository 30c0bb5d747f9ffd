"""Lists commits as `git log` does, in the same order.

Owns the order, the filters and git's simplification of history by paths. Without exclusions a
walk reads no further than it has to. Source: git's revision.c.

Git finds the excluded commits by date while it walks, and this finds them first, by generation.
So git can list excluded commits if clocks were wrong. With paths, git can also simplify a merge to
an excluded parent that it has not reached yet; this lists what git lists once it knows them all.
"""

import contextlib
import heapq
import itertools
import re
from collections import deque
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass

from quorepo.storage.git.objects.tree_modes import FOLDER, GITLINK, ModeAndId
from quorepo.storage.git.tables.pack_changes import NOTHING, closed_pack_with, path_hash
from quorepo.storage.git.tables.walk import commits_between
from quorepo.storage.history.diff.renames import RenameOptions, find_source
from quorepo.storage.history.history_source import History
from quorepo.storage.history.log.diverging import count_between
from quorepo.storage.history.log.first_parents import (
    FirstParents,
    first_parent_walkers,
    walker_with,
)
from quorepo.storage.history.log.ranked_walks import (
    commits_until_check,
    count_reached,
    ranks_by_date,
)
from quorepo.storage.history.text.letter_case import find_in_any_case

# Only character sets: Python also has codecs that are none, such as the slow `punycode`.
_ENCODING = re.compile(
    rb"\nencoding ((?:iso|latin|windows|cp|koi|euc|shift|sjis|gb|big5)[\w-]{0,16})$",
    re.IGNORECASE | re.MULTILINE,
)
_STEPS_PER_CHANGE = 2  # of a budget: a walk skips to a change of its path, and visits it
_AUTHOR = re.compile(rb"\nauthor (.*>)?")

_Entries = list[ModeAndId | None]  # at each path


@dataclass(frozen=True)
class LogQuery:
    """The range, filters and order of a `git log` query. Ids are raw; tags are already peeled.

    `since` and `until` limit the committer date, in Unix seconds. With `follow`, a file among
    `paths` is followed through its renames, on each line of history by itself.
    """

    tips: tuple[bytes, ...]
    exclusions: tuple[bytes, ...] = ()
    paths: tuple[bytes, ...] = ()
    author: bytes = b""
    message: bytes = b""
    ignore_case: bool = False
    since: int | None = None
    until: int | None = None
    first_parent: bool = False
    topological: bool = False
    parents_max: int = 0
    follow: bool = False


def commits_of(history: History, query: LogQuery) -> Iterator[bytes]:
    """Yields the ids of the commits that `git log` would list for the query, in its order."""
    history.require_commit_graph()
    walk = _Walk(history, query)
    order = walk.topological() if query.topological else walk.by_date()
    return (oid for oid in order if walk.shows(oid))


def commits_with_paths(history: History, query: LogQuery) -> Iterator[tuple[bytes, bytes]]:
    """Yields the ids of the commits by date, each with the followed file's path there, or else
    `b""`.
    """
    history.require_commit_graph()
    walk = _Walk(history, query)
    return ((oid, walk.path_in(oid)) for oid in walk.by_date() if walk.shows(oid))


def count_commits(history: History, query: LogQuery, at_most: int = 0) -> int:
    """Counts the commits that `git log` would list for the query; counting stops at `at_most`, if
    that is not 0.
    """
    history.require_commit_graph()
    if not at_most and query == LogQuery(query.tips, query.exclusions):
        if query.exclusions:
            return count_between(history, query.tips, query.exclusions)
        if closed := closed_pack_with(history.objects, ()):
            return count_reached(history, closed[1], query.tips)

    is_of_one_path = not at_most and query == LogQuery(query.tips, paths=query.paths[:1])
    if is_of_one_path and query.paths and (closed := closed_pack_with(history.objects, ())):
        changes = closed[1].ranks_changing(path_hash(query.paths[0]))
        history.check_budget(_STEPS_PER_CHANGE for _ in changes)

    found = commits_of(history, query)
    return sum(1 for _ in (itertools.islice(found, at_most) if at_most else found))


def last_commit_for_path(history: History, tip: bytes, path: bytes) -> bytes | None:
    """Returns the newest commit that changed a path; None if no commit ever had it."""
    return next(commits_of(history, LogQuery((tip,), paths=(path,))), None)


def _forms(text: bytes, headers: bytes) -> Iterator[bytes]:
    """A part of a commit as it is stored, and in UTF-8, which `git log` searches."""
    yield text
    if encoding := _ENCODING.search(headers):
        with contextlib.suppress(LookupError, UnicodeError):  # git, too, then keeps the bytes
            yield text.decode(encoding[1].decode()).encode()


class _Walk:
    def __init__(self, history: History, query: LogQuery) -> None:
        self._history = history
        self._query = query
        self._wanted: Container[bytes] | None = None
        self._bottoms = frozenset(query.exclusions)
        if query.exclusions:
            between = commits_between(
                history.reader, query.tips, query.exclusions, step=history.spend
            )
            self._wanted = set(between.new)
        # (whether the commit changed a path against those of its parents that count, parents that
        # the walk continues with)
        self._seen: dict[bytes, tuple[bool, Sequence[bytes]]] = {}
        self._filters = bool(query.author or query.message)
        self._paths = frozenset(query.paths)
        self._followed = dict.fromkeys(query.tips, self._paths)  # the paths, as a commit names them
        self._hashes: dict[frozenset[bytes], frozenset[int]] = {}
        self._entries: dict[tuple[bytes, frozenset[bytes]], _Entries] = {}  # by commit and paths
        # Likewise for a single path: a closed pack, and the number of the object there.
        self._versions: dict[tuple[bytes, frozenset[bytes]], tuple[FirstParents, int]] = {}
        self._lines = first_parent_walkers(history) if query.paths else []
        # Following looks up the path at every change, and each page walks from the tips again.
        self._look_up = history.cached_entry if query.follow else history.uncached_entry

        self._passed: dict[FirstParents, bytearray] = {}  # flags by rank, where commits are skipped
        if not (query.exclusions or query.topological):
            # A commit that two packs hold may be passed in each. That changes the answer only if
            # it is reached with other paths the second time.
            lines = self._lines[:1] if query.follow else self._lines
            self._passed = {line: bytearray(line.table.commit_count) for line in lines}

    def by_date(self) -> Iterator[bytes]:
        """Yields the commits by committer date, newest first; ties in the order of the walk.

        It may leave out commits that `shows` would reject.
        """
        commit = self._history.commit
        since = self._query.since
        numbers = itertools.count()
        queued: set[bytes] = set()
        queue: list[tuple[int, int, bytes]] = []
        pending: Sequence[bytes] = self._query.tips
        may_use_ranks = not (self._paths or self._bottoms)
        next_check = commits_until_check(self._history, len(pending))
        while True:
            for oid in pending:
                if oid not in queued and (self._wanted is None or oid in self._wanted):
                    queued.add(oid)
                    heapq.heappush(queue, (-commit(oid).date, next(numbers), oid))
            if not queue:
                return

            if may_use_ranks and len(queued) - len(queue) >= next_check:
                if closed := closed_pack_with(self._history.objects, (oid for _, _, oid in queue)):
                    waiting = [oid for _, _, oid in sorted(queue)]
                    yield from self._by_ranks(FirstParents(self._history, *closed), waiting, queued)
                    return
                next_check += commits_until_check(self._history, len(queue))

            date, _, oid = heapq.heappop(queue)
            self._history.spend()
            if since is not None and -date < since:
                pending = ()
                continue
            # Only commits that would be next in the queue are skipped, so the order is the same
            # on a node without the table, whatever the committers' clocks said.
            date_min = max(since or 0, 1 - queue[0][0] if queue else 0)
            skipped_to = self._skip(oid, date_min) if self._passed else None
            if skipped_to is not None:
                pending = skipped_to
                continue
            pending = self._simplified(oid)[1]
            yield oid

    def _by_ranks(
        self, line: FirstParents, waiting: Sequence[bytes], reached: set[bytes]
    ) -> Iterator[bytes]:
        """Finishes `by_date` in a closed pack. It looks up only the ids of commits that match."""
        history, query, table = self._history, self._query, line.table
        for rank in ranks_by_date(history, line, waiting, reached, query.since, query.first_parent):
            if self._filters:
                offset = table.offsets[table.number(rank)]
                if not self._matches(history.objects.get_at(line.pack, offset)[1]):
                    continue
            yield line.oid(rank)

    def _skip(self, oid: bytes, date_min: int) -> Sequence[bytes] | None:
        """Skips `oid` and its first parents while they do not change the paths. Returns the commits
        to continue with, or None if `oid` has to be examined.
        """
        if (found := walker_with(self._passed, oid)) is None:
            return None
        line, rank = found
        passed = self._passed[line]
        if passed[rank]:
            return ()

        paths = self._followed.get(oid, self._paths)
        hashes = self._hashes_of(paths)
        end = rank
        if not line.table.may_change(rank, hashes):
            end = line.skip(rank, hashes, date_min=date_min, passed=passed)
        if end == rank:
            passed[rank] = 1
            return None

        ancestor = line.oid(end)
        self._carry_entries(oid, ancestor, paths)
        if self._query.follow:
            self._follow(ancestor, paths)
        return (ancestor,)

    def topological(self) -> Iterator[bytes]:
        """Yields children before their parents, and keeps each line of history together.

        A commit's children have higher generations. So, like git, it counts children only down to
        the generation of the commit that may be next.
        """
        commit, since = self._history.commit, self._query.since
        if self._query.follow:
            deque(self.by_date(), 0)  # a commit's paths depend on the order of the visits

        children: dict[bytes, int] = {}  # of each commit that was reached: those not yet yielded
        uncounted: list[tuple[int, bytes]] = []  # a heap of commits whose parents do not count them

        def reach(oid: bytes, child_count: int) -> None:
            if oid in children:
                children[oid] += child_count
            elif self._wanted is None or oid in self._wanted:
                found = commit(oid)
                if since is None or found.date >= since:
                    children[oid] = child_count
                    heapq.heappush(uncounted, (-found.generation, oid))

        for oid in self._query.tips:
            reach(oid, 0)

        # Each child pushes its parents. The last child's push is popped first, and only it counts.
        stack = sorted(children, key=lambda oid: -commit(oid).date)[::-1]
        yielded: set[bytes] = set()
        while stack:
            oid = stack.pop()
            if oid in yielded or children[oid]:
                continue

            lowest = commit(oid).generation
            while uncounted and -uncounted[0][0] >= lowest:
                self._history.spend()
                for parent in self._simplified(heapq.heappop(uncounted)[1])[1]:
                    reach(parent, 1)
            if children[oid]:
                continue

            yielded.add(oid)
            yield oid
            for parent in self._simplified(oid)[1]:
                if parent in children:
                    children[parent] -= 1
                    stack.append(parent)

    def path_in(self, oid: bytes) -> bytes:
        """Returns the path that the walk follows in a commit; of several, one that exists there."""
        paths = sorted(self._followed.get(oid, self._paths))
        if len(paths) > 1:
            tree = self._history.commit(oid).tree
            paths.sort(key=lambda path: self._history.entry(tree, path.split(b"/")) is None)
        return paths[0] if paths else b""

    def shows(self, oid: bytes) -> bool:
        """Returns whether the log lists a commit that the walk has visited."""
        history, query = self._history, self._query
        if query.until is not None and history.commit(oid).date > query.until:
            return False
        if query.parents_max and len(history.commit(oid).parents) > query.parents_max:
            return False
        if query.paths and not self._simplified(oid)[0]:
            return False
        return not self._filters or self._matches(history.objects.get(oid)[1])

    def _matches(self, commit: bytes) -> bool:
        """Whether a commit, as it is stored, has the query's author and message."""
        query = self._query
        self._history.spend()
        is_literal = not query.ignore_case and b"\nencoding " not in commit
        if is_literal and not (query.message in commit and query.author in commit):
            return False  # the usual case, which avoids parsing the commit

        headers, _, message = commit.partition(b"\n\n")
        line = _AUTHOR.search(headers)
        author = (line[1] or b"") if line else b""
        if is_literal:
            return query.author in author and query.message in message
        return all(
            any(
                find_in_any_case(wanted, form) >= 0 if query.ignore_case else wanted in form
                for form in _forms(text, headers)
            )
            for wanted, text in ((query.author, author), (query.message, message))
            if wanted
        )

    def _simplified(self, oid: bytes) -> tuple[bool, Sequence[bytes]]:
        """Returns whether the commit changed a path, and the parents with which the walk
        continues.
        """
        known = self._seen.get(oid)
        if known is None:
            commit = self._history.commit(oid)
            parents: Sequence[bytes] = commit.parents
            if self._query.first_parent:
                parents = parents[:1]
            known = (True, parents)
            if self._query.paths:
                paths = self._followed.get(oid, self._paths)
                if parents and self._is_relevant(parents[0]) and not self._may_change(oid, paths):
                    known = (False, parents[:1])
                    self._carry_entries(oid, parents[0], paths)
                elif len(commit.parents) == 1 and self._has_new_version(oid, parents[0], paths):
                    known = (True, parents)
                else:
                    known = self._compared(oid, parents, paths)
                for parent in known[1] if self._query.follow else ():
                    old = paths
                    if known[0]:
                        old = frozenset(self._old_path(path, commit.tree, parent) for path in paths)
                    self._follow(parent, old)
                self._seen[oid] = known
        return known

    def _follow(self, oid: bytes, paths: frozenset[bytes]) -> None:
        other = self._followed.get(oid)
        self._followed[oid] = paths | other if other else paths

    def _carry_entries(self, oid: bytes, ancestor: bytes, paths: frozenset[bytes]) -> None:
        """Notes that `ancestor` has the same entries as `oid`, which saves reading its trees."""
        if (entries := self._entries.pop((oid, paths), None)) is not None:
            self._entries[ancestor, paths] = entries
        if (version := self._versions.pop((oid, paths), None)) is not None:
            self._versions[ancestor, paths] = version

    def _has_new_version(self, oid: bytes, parent: bytes, paths: frozenset[bytes]) -> bool:
        """Whether a closed table shows that no earlier commit has the object at the only path.

        The table then mostly names the parent's object too, so most changes need no trees.
        """
        if len(paths) > 1 or (found := walker_with(self._lines, oid)) is None:
            return False
        line, rank = found
        if not line.table.is_closed:
            return False

        known_in, number = self._versions.pop((oid, paths), (None, None))
        if known_in is not line:
            [entry] = self._at_paths(oid, paths)
            number = line.number(entry[1]) if entry and entry[0] != GITLINK else None
        if number is None or line.table.first(number) != rank:
            return False

        self._entries.pop((oid, paths), None)
        if (earlier := line.table.before(rank, number)) != NOTHING:
            self._versions[parent, paths] = line, earlier
        return True

    def _old_path(self, path: bytes, tree: bytes, parent: bytes) -> bytes:
        """Returns the path in `parent` of the file that `tree` has at `path`."""
        history, before = self._history, self._history.commit(parent).tree
        was = self._look_up(before, path)
        if was and was[0] != FOLDER:
            return path
        now = self._look_up(tree, path)
        if now is None or now[0] == FOLDER:
            return path

        key = "renamed", before, tree, path
        known: list[bytes] | None = history.cached_result(key)
        if known is None:
            source = find_source(history, before, tree, path, RenameOptions())
            known = [source.path if source else path]
            history.cache_result(
                key, known, (len(path) + len(known[0])) // 100 + 1
            )  # paths may be long
        return known[0]

    def _may_change(self, oid: bytes, paths: frozenset[bytes]) -> bool:
        """Whether the commit may differ from its first parent at the paths; True if unknown."""
        if (found := walker_with(self._lines, oid)) is None:
            return True
        line, rank = found
        return line.table.may_change(rank, self._hashes_of(paths))

    def _hashes_of(self, paths: frozenset[bytes]) -> frozenset[int]:
        if paths not in self._hashes:
            self._hashes[paths] = frozenset(map(path_hash, paths))
        return self._hashes[paths]

    def _compared(
        self, oid: bytes, parents: Sequence[bytes], paths: frozenset[bytes]
    ) -> tuple[bool, Sequence[bytes]]:
        """Returns whether the paths changed, and the parents to follow. Like git's
        try_to_simplify_commit(), it follows only the first relevant parent that is equal there."""
        own = self._at_paths(oid, paths)
        del self._entries[oid, paths]
        if not parents:
            return any(entry is not None for entry in own), ()
        relevant = relevant_change = irrelevant_change = False
        for parent in parents:
            is_relevant = self._is_relevant(parent)
            same = own == self._at_paths(parent, paths)
            if same and is_relevant:
                return False, (parent,)
            relevant |= is_relevant
            if not same:
                relevant_change |= is_relevant
                irrelevant_change |= not is_relevant
        return (relevant_change if relevant else irrelevant_change), parents

    def _is_relevant(self, parent: bytes) -> bool:
        return self._wanted is None or parent in self._wanted or parent in self._bottoms

    def _at_paths(self, oid: bytes, paths: frozenset[bytes]) -> _Entries:
        if (oid, paths) not in self._entries:
            tree = self._history.commit(oid).tree
            # Sorted, because equal sets may have different orders.
            self._entries[oid, paths] = [self._look_up(tree, one) for one in sorted(paths)]
        return self._entries[oid, paths]
