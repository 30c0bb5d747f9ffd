"""Step 1 of the pack builder: selects the entries that a fetch sends.

Invariant: the selection has every want, and all that the wants reach, the filter keeps and the
client lacks. It has nothing that the wants do not reach, unless it says so (`exceeds_wants`).

Each new commit's objects come from the first source that knows them: a clone's closed pack, a table
of changes, or the commit's trees. A filter then removes entries.
"""

from collections.abc import Callable, Iterator, Sequence

from quorepo.storage.git.builder.closed_pack import SplitHistory, closed_pack
from quorepo.storage.git.builder.delta_plan import pair_by_size
from quorepo.storage.git.builder.selection import PackPart, Selection
from quorepo.storage.git.builder.shallow import client_shallow
from quorepo.storage.git.builder.table_selection import (
    commits_adding_large_files,
    prefer_deltas,
    select_from_tables,
)
from quorepo.storage.git.builder.tree_selection import TreeSelection
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.protocol.filters import ObjectFilter
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.git.tables.entry_types import entry_types
from quorepo.storage.git.tables.pack_changes import loaded_changes
from quorepo.storage.git.tables.walk import CommitRange, commits_between
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE

_HAVES_SEARCHED_MAX = 16
_PAIRED_FILES_MAX = 64  # more are mostly a checkout, with one version of each


def select_objects(
    reader: CommitReader,
    request: FetchRequest,
    negotiation: Negotiation,
    tags: Sequence[tuple[bytes, bytes]] = (),
    count: Callable[[int], None] = lambda count: None,
    *,
    tips: Sequence[bytes] = (),
    uses_tables: bool = True,
) -> Selection:
    """Computes the set of objects that a negotiated fetch must send.

    `tags` are (tag object, peeled) for `include-tag`, and `count` is the progress callback. A clone
    may get a little more than it wants, if the visible `tips` reach that. Without `uses_tables`,
    only the trees of the client's newest commits count as common.
    """
    selection = _Selector(reader, request, negotiation, count).select(tips, uses_tables)
    if request.include_tag:
        sent = selection.among({peeled for _, peeled in tags})
        nested = reader.roots(tag for tag, peeled in tags if peeled in sent).tags
        selection.add(oid for oid in nested if oid not in selection.known)
    return selection


class _Selector:
    def __init__(
        self,
        reader: CommitReader,
        request: FetchRequest,
        negotiation: Negotiation,
        count: Callable[[int], None],
    ) -> None:
        self._reader = reader
        self._count = count
        self._wants = reader.roots(request.wants)
        self._haves = reader.roots(negotiation.common)
        self._is_clone = not (negotiation.common or negotiation.unshallow)
        self._grafts = {*client_shallow(reader, request), *negotiation.shallow}
        # The client has these commits, and now gets their parents (upload-pack.c, send_unshallow).
        self._unshallow = negotiation.unshallow
        self._wants.commits += (p for oid in self._unshallow for p in reader.get(oid).parents)
        self._filter = request.filter or ObjectFilter()
        self._kinds = self._filter.types_kept()
        self._needs_trees = TREE in self._kinds or BLOB in self._kinds
        self._exceeds_wants = False

    def select(self, tips: Sequence[bytes], uses_tables: bool) -> Selection:
        """Finds the new commits, selects their objects, and notes which bases deltas may have."""
        uses_tables = uses_tables and self._tables_can_answer()
        in_closed_pack = self._in_closed_pack(tips) if uses_tables else None
        closed, commits = in_closed_pack or self._walk()

        tabled: list[PackPart] = []
        to_compare = set(commits.new)  # the commits whose trees must be read
        if uses_tables and self._needs_trees:
            tabled, to_compare = select_from_tables(self._reader, commits, self._grafts)
        parts = closed + tabled
        for part in parts:
            self._filter_part(part)
            # The trees may show that a large file which is new to a table was only moved.
            to_compare.update(commits_adding_large_files(part, commits, bool(self._grafts)))

        compared = [oid for oid in commits.new if oid in to_compare]  # newest first
        trees = self._read_trees(commits, compared, compares=bool(parts))

        selection = Selection(self._reader.objects, parts)
        # The trees may show that the client has an object that a table selected.
        selection.remove(selection.among(trees.known))
        # The commits come first: they order the parts, and `add` prefers the earliest part.
        self._add_commits(selection, compared)
        selection.add(self._wanted_by_id(commits).union(self._filtered(trees.chosen)))

        selection.earlier = trees.earlier | trees.renamed
        if not self._is_clone:
            selection.known = self._known_at_client(commits, trees, uses_tables)
            # An earlier version lies in a parent's tree, so the client has it unless it is sent.
            # That does not hold for the guesses that `_improve_deltas` adds below.
            selection.known.update(selection.earlier.values())
        self._improve_deltas(selection, tabled)

        selection.is_clone = self._is_clone
        selection.is_shallow = bool(self._grafts)
        selection.exceeds_wants = self._exceeds_wants
        return selection

    def _tables_can_answer(self) -> bool:
        """Returns whether a closed pack and the tables of changes may select for this request."""
        if self._filter.tree_depth:
            return False  # a table knows no depths

        # A client that names a tree or file may lack what its own commits brought.
        wants, haves = self._wants, self._haves
        return self._is_clone or not (wants.trees or wants.blobs or haves.trees or haves.blobs)

    def _add_commits(self, selection: Selection, commits: Sequence[bytes]) -> None:
        """Selects commits if the filter keeps them, and orders the parts by their newest commit."""
        if COMMIT in self._kinds:
            selection.add(commits)

        if len(selection.parts) > 1:
            for oid in commits:
                if place := selection.place_of(oid):
                    part, _ = place
                    part.age = max(part.age, self._reader.get(oid).generation)
            selection.sort()

    def _wanted_by_id(self, commits: CommitRange) -> set[bytes]:
        """Returns the wants, without the client's commits and tags. No filter applies to them."""
        wants = self._wants
        lacked = set(wants.commits).union(wants.tags).difference(commits.common, self._haves.tags)
        return lacked.union(wants.trees, wants.blobs)

    def _known_at_client(
        self, commits: CommitRange, trees: TreeSelection, uses_tables: bool
    ) -> set[bytes]:
        """Returns the client's objects that the walks of commits and trees have seen."""
        common = commits.common if uses_tables else commits.boundary + self._haves.commits
        return trees.known.union(common, self._haves.tags)

    def _improve_deltas(self, selection: Selection, tabled: Sequence[PackPart]) -> None:
        """Prefers copies that are stored as deltas, and guesses bases for files wanted by id. The
        same objects stay selected."""
        is_shallow_clone = self._is_clone and self._grafts
        if not is_shallow_clone:  # there, the oldest commit's files are the best bases
            prefer_deltas(selection, tabled)

        if 1 < len(self._wants.blobs) <= _PAIRED_FILES_MAX:
            pair_by_size(selection, self._wants.blobs)

    def _in_closed_pack(self, tips: Sequence[bytes]) -> tuple[list[PackPart], CommitRange] | None:
        """Returns a clone's part of the closed pack, and its other commits."""
        reader = self._reader
        if not self._is_clone or self._grafts or not self._wants.commits:
            return None
        if not (pack := closed_pack(reader.objects, may_read_trees=self._needs_trees)):
            return None
        history = SplitHistory(reader, pack, self._wants)
        if not (part := history.part()):
            # Until the table is built, a few commits too many cost less than reading all trees.
            if not (part := history.whole_pack_if_mostly_wanted(tips)):
                return None
            self._exceeds_wants = True
        newest_first = sorted(history.outside, key=lambda oid: (-reader.get(oid).generation, oid))
        return [part], CommitRange(newest_first)

    def _walk(self) -> tuple[list[PackPart], CommitRange]:
        wants, common = self._wants.commits, [*self._haves.commits, *self._unshallow]
        return [], commits_between(self._reader, wants, common, self._grafts, self._count)

    def _read_trees(
        self, commits: CommitRange, new: Sequence[bytes], *, compares: bool
    ) -> TreeSelection:
        """Finds the trees and files of the commits `new`, and of the trees that the client named.

        `compares`: the other new commits are selected already.
        """
        reader, grafts, report = self._reader, self._grafts, self._count
        trees = TreeSelection(
            reader, lambda count: report(len(commits.new) + count), keeps_blobs=BLOB in self._kinds
        )
        if not self._needs_trees or not (commits.new or self._wants.trees):
            return trees
        ends = [reader.get(oid).tree for oid in (*self._unshallow, *self._similar_haves(commits))]
        boundary = [reader.get(oid).tree for oid in commits.boundary]
        roots = (reader.get(oid).tree for oid in new)
        trees.known.update(self._haves.blobs)
        if depth_max := self._filter.tree_depth:
            # The entries of a named tree count from 0.
            trees.select_to_depth(((tree, -1) for tree in self._wants.trees), depth_max)
            trees.mark_client_has(boundary + self._haves.trees + ends)
            trees.select_to_depth(((tree, 0) for tree in roots), depth_max)
            return trees
        # The client may lack what it names, although it has a commit with it.
        trees.mark_client_has(set(self._haves.trees).difference(self._wants.trees))
        trees.select_all(self._wants.trees)
        named = set(trees.chosen)
        trees.mark_client_has(ends)
        trees.known.update(boundary)
        # Each pack has a whole copy of the files that it changes, and a comparison finds its base.
        if compares or boundary or ends or len(reader.objects.packs) > 1:
            trees.select_changes(new, grafts, ends[:1])
        else:
            trees.select_all(roots)
        if boundary:
            trees.deselect_moved(boundary, named)
        return trees

    def _similar_haves(self, commits: CommitRange) -> Sequence[bytes]:
        """Returns a shallow client's newest commits, if they may have files of the new commits that
        the parents do not show. That is not so when it only continues its branches."""
        reader, grafts = self._reader, self._grafts
        haves = self._haves.commits[:_HAVES_SEARCHED_MAX] if grafts else []
        if not haves or not all(reader.parents(oid, grafts) for oid in commits.new):
            return haves
        behind = {parent for oid in haves for parent in reader.parents(oid, grafts)}
        return () if behind.union(commits.boundary).issuperset(haves) else haves

    def _filter_part(self, part: PackPart) -> None:
        objects, pack, limit = self._reader.objects, part.pack, self._filter.blob_bytes_limit
        if self._filter == ObjectFilter():
            return
        changes = loaded_changes(pack)
        types = changes.types if changes else entry_types(objects, pack)
        is_kept = bytes(kind in self._kinds for kind in range(256))
        was_whole = part.is_whole
        for start, stop in part.runs():
            part.marks[start:stop] = kept = bytes(types[start:stop]).translate(is_kept)
            part.count -= kept.count(0)
        if limit:
            offsets = pack.entry_table().offsets
            blobs = (number for number in part.numbers() if types[number] == BLOB)
            part.mark([n for n in blobs if objects.size_at(pack, offsets[n]) >= limit], False)
        elif was_whole and part.is_base:  # a base has its delta's type, and git writes blobs last
            part.unchanged = max(0, part.marks.find(0))

    def _filtered(self, oids: set[bytes]) -> Iterator[bytes]:
        """Yields those of these trees and files that the filter keeps."""
        objects, limit = self._reader.objects, self._filter.blob_bytes_limit
        kept = iter(oids)
        if TREE not in self._kinds:
            kept = (oid for oid in kept if objects.object_type(oid) == BLOB)
        if limit:
            size, kind = objects.object_size, objects.object_type
            kept = (oid for oid in kept if size(oid) < limit or kind(oid) != BLOB)
        return kept
