"""Selects the trees and blobs of new commits from precomputed per-commit lists (`pack_changes.py`),
without reading trees.

A commit's tree holds only what the commit changed, and what its parents' trees hold. So the changes
of all new commits complete a client that has their other parents.
"""

from collections.abc import Collection, Iterator, Sequence, Set

from quorepo.storage.git.builder.selection import PackPart, Selection
from quorepo.storage.git.objects.deltas import LARGE_ENTRY_BYTES_MIN
from quorepo.storage.git.tables.commit_graph import commit_graph_of
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.git.tables.pack_changes import NOTHING, PackChanges, pack_changes
from quorepo.storage.git.tables.walk import CommitRange

# With fewer commits, comparing their trees takes less than opening a large table.
_COMMITS_MIN = 4
_MANY_COMMITS = 16
_COMMON_PER_NEW_MAX = 20  # commits of the client that are searched for the new commits' objects


def select_from_tables(
    reader: CommitReader, commits: CommitRange, grafts: Set[bytes]
) -> tuple[list[PackPart], set[bytes]]:
    """Selects the objects that a fetch sends for `commits`, from each pack's precomputed lists of
    what its commits changed. Returns the selected parts, oldest first, and the commits that no such
    table covers completely. The client gets no parents of `grafts`, so those are among the latter.
    """
    objects, parts = reader.objects, []
    left = set(commits.new).difference(grafts)
    for pack in reversed(objects.packs):  # most new commits are in the newest packs
        if len(left) < _COMMITS_MIN:
            break
        positions = commit_graph_of(objects, pack).positions(left)
        if len(positions) < _COMMITS_MIN or not (changes := pack_changes(objects, pack)):
            continue
        ranks = {changes.ranks[position]: oid for oid, position in positions.items()}
        if complete := list(filter(changes.is_complete, ranks)):
            part = PackPart(pack, changes)
            part.age = reader.get(ranks[max(complete)]).generation
            part.common = _common_marks(changes, commits.common, is_shallow=bool(grafts))
            part.before = changes.changed(complete)
            part.mark(_lacked(part, changes, complete))
            parts.append(part)
            left.difference_update(map(ranks.get, complete))
    return sorted(parts, key=lambda part: part.age), left.union(grafts)


def _common_marks(changes: PackChanges, commits: Set[bytes], *, is_shallow: bool) -> bytearray:
    """Marks, by rank, the commits of a client that has these. A shallow one may lack ancestors."""
    ranks = list(changes.ranked(commits))
    if not is_shallow:
        return changes.ancestors(ranks)
    marks = bytearray(changes.commit_count)
    for rank in ranks:
        marks[rank] = 1
    return marks


def _lacked(part: PackPart, changes: PackChanges, ranks: Collection[int]) -> Collection[int]:
    """Returns what the commits `ranks` changed, without what the client got with other commits."""
    numbers = changes.not_introduced_by(part.before, part.common)
    # After a squash, the first commit to bring a file is that of its pull request.
    if not 0 < part.common.count(1, min(ranks)) <= _COMMON_PER_NEW_MAX * len(ranks):
        return numbers
    return set(numbers).difference(changes.entries_of(part.common, min(ranks)))


def commits_adding_large_files(
    part: PackPart, commits: CommitRange, is_shallow: bool
) -> Iterator[bytes]:
    """Yields the fetched commits that added a large file, according to one pack's precomputed lists
    of what each commit changed. Their trees may show that it was moved or renamed, or has an
    earlier version in another pack.
    """
    changes, before, seen = part.changes, part.before, set()
    if not changes or (changes.is_closed and not is_shallow and len(commits.new) >= _MANY_COMMITS):
        return
    for number in part.at_least(LARGE_ENTRY_BYTES_MIN):
        oldest = number
        while oldest not in seen and before.get(oldest, NOTHING) != NOTHING:
            seen.add(oldest)
            oldest = before[oldest]
        if before.get(oldest) == NOTHING:
            yield part.pack.oid_numbered(changes.number(changes.first(oldest)))


def prefer_deltas(selection: Selection, parts: Sequence[PackPart]) -> None:
    """Makes a fetch smaller by sending an object as a delta from a newer stored pack, instead of
    whole from an older one, where `parts` have both copies.

    A merged pack has the newest version of each file whole. The next merged pack has it too, as a
    delta of a later version. With that copy a response has each file whole only once.
    """
    for index, part in enumerate(parts[1:], 1):
        bases, marks = part.bases, part.marks
        others = part.replaced.difference(part.before, [NOTHING])
        deltas = [n for n in others if bases[n] in part.before and marks[bases[n]]]
        for oid, number in zip(part.pack.oids_numbered(deltas), deltas, strict=True):
            older, stored = selection.place_of(oid) or (part, number)
            if older in parts[:index] and older.bases[stored] == NOTHING:
                selection.remove([oid])
                selection.put(part, {oid: number})
                part.age = -index  # it now has bases of the older parts
                if (before := older.before.get(stored, NOTHING)) != NOTHING:
                    selection.earlier.setdefault(oid, older.pack.oid_numbered(before))
