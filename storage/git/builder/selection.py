"""Selects the objects that a fetch sends: all that its wants reach, minus what the client has.

Owns the enumeration: commits by a walk, then the trees and blobs of the new commits without those
of the boundary, with filters. `storage/git/builder/pack_writer.py` writes the objects.
Iterative, and bounded by about 200 bytes per object selected.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Container, Iterable, Sequence

from quorepo.storage.git.builder.pack_part import RangePart, parts_of_range
from quorepo.storage.git.builder.shallow import client_shallow
from quorepo.storage.git.builder.tree_changes import Selection, TreeChanges
from quorepo.storage.git.objects.tree_modes import KIND_OF
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.protocol.filters import ObjectFilter
from quorepo.storage.git.tables.commit_reader import CommitReader, Roots, tree_entry_pattern
from quorepo.storage.git.tables.walk import CommitRange, commits_between
from quorepo.storage.packs.packfile import BLOB, COMMIT, TAG, TREE

_HAVES_LOOKED_INTO_MAX = 16

Count = Callable[[int], None]


def select_objects(
    reader: CommitReader,
    request: FetchRequest,
    negotiation: Negotiation,
    tags: Sequence[tuple[bytes, bytes]] = (),
    count: Count | None = None,
    *,
    by_parts: bool = False,
) -> Selection:
    """Selects the objects that a fetch must send.

    `tags` are (tag object, peeled) for `include-tag`; `count` hears of progress. `by_parts`:
    tables of changes may select entries.
    """
    wants = reader.roots(request.wants)
    haves = reader.roots(negotiation.common)
    grafts = {*client_shallow(reader, request), *negotiation.shallow}
    # The client names its shallow commits because it has them; of those that it shall have the
    # parents of now, the walk goes on at the parents (upload-pack.c, send_unshallow).
    deeper = [p for oid in negotiation.unshallow for p in reader.get(oid).parents]
    # What is in them it has: most of what is in their parents.
    ends = [reader.get(oid).tree for oid in negotiation.unshallow]
    commits = commits_between(
        reader,
        [*wants.commits, *deeper],
        [*haves.commits, *negotiation.unshallow],
        grafts,
        count,
    )
    newest = haves.commits[:_HAVES_LOOKED_INTO_MAX]  # a client names its newest commits first
    if grafts and _may_share_files(reader, commits, newest, grafts):
        ends += [reader.get(oid).tree for oid in newest]
    object_filter = request.filter or ObjectFilter()
    parts: list[RangePart] = []
    is_named = wants.trees or wants.blobs or haves.trees or haves.blobs
    if by_parts and is_plain(object_filter) and not is_named and (commits.had or not grafts):
        keeps_blobs = object_filter == ObjectFilter()
        parts, left = parts_of_range(reader.objects, commits, grafts, keeps_blobs)
        commits = dataclasses.replace(commits, new=left)
    enumeration = _Enumeration(reader, object_filter, count)
    enumeration.take_commits(commits, {*wants.commits, *deeper}, haves)
    enumeration.take_named(wants, haves)
    enumeration.take_trees(commits, wants, haves, ends, grafts, compares=bool(parts))
    enumeration.selection.take(parts)
    enumeration.selection.is_clone = not negotiation.common
    enumeration.selection.is_shallow = bool(grafts)
    if request.include_tag:
        enumeration.take_tags_of(tags)
    return enumeration.selection


def _may_share_files(
    reader: CommitReader, commits: CommitRange, haves: Sequence[bytes], grafts: Container[bytes]
) -> bool:
    """Whether a shallow client may have files of the new commits that their parents do not show.

    It does not when it only continues its branches, and reading all its trees would be slow.
    """
    if not commits.new:
        return False
    if not all(reader.parents(oid, grafts) for oid in commits.new):
        return True
    behind = {parent for oid in haves for parent in reader.parents(oid, grafts)}
    return not behind.union(commits.boundary).issuperset(haves)


def is_plain(object_filter: ObjectFilter) -> bool:
    """Whether the filter keeps all objects, or all but blobs."""
    return object_filter in (ObjectFilter(), ObjectFilter(blob_bytes_limit=0))


class _Enumeration:
    def __init__(
        self,
        reader: CommitReader,
        object_filter: ObjectFilter,
        count: Count | None,
    ) -> None:
        self._reader = reader
        self._filter = object_filter
        self._count = count or (lambda _: None)
        self._entries = tree_entry_pattern(reader.objects.object_format.hash_bytes)
        self.selection = Selection()

    def take_commits(self, commits: CommitRange, named: Container[bytes], haves: Roots) -> None:
        """Selects the new commits. The filter does not apply to those that are `named`."""
        selection = self.selection
        new: Iterable[bytes] = commits.new
        if not self._filter.keeps_type(COMMIT):
            new = (oid for oid in commits.new if oid in named)
        selection.chosen.update(dict.fromkeys(new, 0))
        selection.commit_count = len(selection.chosen)
        selection.known.update(commits.had, haves.tags, haves.blobs)

    def take_named(self, wants: Roots, haves: Roots) -> None:
        """Selects the tags, trees and blobs that the client wants by id, whatever the filter
        says."""
        had_tags = set(haves.tags)
        for oid in (
            *(tag for tag in wants.tags if tag not in had_tags),
            *wants.trees,
            *wants.blobs,
        ):
            self.selection.chosen[oid] = 0
            self.selection.known.discard(oid)

    def take_trees(
        self,
        commits: CommitRange,
        wants: Roots,
        haves: Roots,
        ends: Sequence[bytes],
        grafts: Container[bytes],
        *,
        compares: bool,
    ) -> None:
        """Selects the trees and blobs of the new commits and of the trees that the client named.

        `ends`: root trees that it has, although no commit of them is a parent of a new one.
        `compares`: the trees of all parents are sent or had, also where there is no boundary.
        """
        reader = self._reader
        bound = self._filter
        if bound.tree_depth == 0 or not (bound.keeps_type(TREE) or bound.keeps_type(BLOB)):
            return
        keeps_blobs = bound == ObjectFilter()
        # Each pack has a whole copy of the files that it changes, and a comparison finds its base.
        if len(reader.objects.packs) > 1 and any(oid not in grafts for oid in commits.new):
            compares = True
        if is_plain(bound) and (commits.boundary or compares or ends):
            if keeps_blobs:
                self._mark_known(haves.trees)
            self._mark_known(ends, keeps_blobs)
            self._walk((), wants.trees, keeps_blobs)
            changes = TreeChanges(reader, self.selection, commits, grafts, keeps_blobs)
            changes.take_all(self._count, ends[:1])
            return
        roots = [reader.get(oid).tree for oid in commits.new]
        if roots or wants.trees:
            self._mark_known([reader.get(oid).tree for oid in commits.boundary] + haves.trees)
            self._mark_known(ends, keeps_blobs or not is_plain(bound))
        if is_plain(bound):
            self._walk(roots, wants.trees, keeps_blobs)
        else:
            self._walk_filtered(roots, wants.trees)

    def take_tags_of(self, tags: Sequence[tuple[bytes, bytes]]) -> None:
        """Selects the annotated tags that lead to sent objects, including nested tags."""
        selection = self.selection
        for tag, peeled in tags:
            oid = tag
            while peeled in selection and oid != peeled and oid not in selection.known:
                if self._reader.objects.object_type(oid) != TAG:
                    break
                if oid not in selection:
                    selection.chosen[oid] = 0
                oid = self._reader.tag_target(oid)

    def _mark_known(self, roots: Iterable[bytes], has_blobs: bool = True) -> None:
        """Records that the client has these trees and their subtrees; with `has_blobs`, files
        too."""
        known = self.selection.known
        chosen = self.selection.chosen
        get = self._reader.objects.get
        findall = self._entries.findall
        pending = []
        for root in roots:
            if root not in known and root not in chosen:
                known.add(root)
                pending.append(root)
        while pending:
            for mode, oid in findall(get(pending.pop())[1]):
                # The commit of a submodule may lie in this repository; having the link is not
                # having the commit.
                if oid in known or oid in chosen or KIND_OF[mode] == COMMIT:
                    continue
                if KIND_OF[mode] == TREE:
                    pending.append(oid)
                elif not has_blobs:
                    continue
                known.add(oid)

    def _walk(self, roots: Iterable[bytes], named: Iterable[bytes], keeps_blobs: bool) -> None:
        """Selects the contents of the `named` trees and then of `roots`, depth first, each once."""
        chosen = self.selection.chosen
        known = self.selection.known
        self._descend(list(named), keeps_blobs)
        for root in roots:
            if root not in chosen and root not in known:
                chosen[root] = 0
                self._descend([root], keeps_blobs)

    def _descend(self, pending: list[bytes], keeps_blobs: bool) -> None:
        """Selects everything below these trees, which are selected already."""
        chosen = self.selection.chosen
        known = self.selection.known
        get = self._reader.objects.get
        findall = self._entries.findall
        while pending:
            for mode, oid in findall(get(pending.pop())[1]):
                if oid in chosen or oid in known:
                    continue
                kind = KIND_OF[mode]
                if kind == TREE:
                    pending.append(oid)
                elif not keeps_blobs or kind == COMMIT:
                    continue
                chosen[oid] = 0
        self._count(len(chosen))

    def _walk_filtered(self, roots: Iterable[bytes], named: Iterable[bytes]) -> None:
        """Selects the trees and blobs that the filter keeps. Rewalks a tree met nearer a root."""
        chosen = self.selection.chosen
        bound = self._filter
        depth_max = bound.tree_depth
        keeps_trees = bound.keeps_type(TREE)
        keeps_blobs = bound.keeps_type(BLOB) and bound.blob_bytes_limit != 0
        depths: dict[bytes, int] = {}
        get = self._reader.objects.get
        for tree, depth in _with_depth(named, roots):
            pending = [(tree, depth)]
            while pending:
                tree, depth = pending.pop()
                if tree in self.selection.known or depths.get(tree, depth + 1) <= depth:
                    continue
                depths[tree] = depth
                if depth_max is not None and depth >= depth_max:
                    continue
                # The depth of a named tree is -1: it is chosen, and its entries count from 0.
                if keeps_trees and depth >= 0:
                    chosen.setdefault(tree, 0)
                for mode, oid in self._entries.findall(get(tree)[1]):
                    kind = KIND_OF[mode]
                    if kind == TREE:
                        pending.append((oid, depth + 1))
                    elif keeps_blobs and kind == BLOB and self._keeps_blob(oid, depth + 1):
                        chosen[oid] = 0
            self._count(len(chosen))

    def _keeps_blob(self, oid: bytes, depth: int) -> bool:
        bound = self._filter
        if oid in self.selection.chosen or oid in self.selection.known:
            return False
        if bound.tree_depth is not None and depth >= bound.tree_depth:
            return False
        limit = bound.blob_bytes_limit
        return limit is None or self._reader.objects.object_size(oid) < limit


def _with_depth(
    named: Iterable[bytes],
    roots: Iterable[bytes],
) -> Iterable[tuple[bytes, int]]:
    for tree in named:
        yield tree, -1
    for tree in roots:
        yield tree, 0
