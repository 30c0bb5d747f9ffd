"""The worker jobs that look at new history for Git LFS.

Like the jobs of `rule_jobs.py`, they walk only the commits that `tips` add to the `accepted` tips,
and only the trees that these commits changed.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from quorepo.storage.git.tree_entries import TreeEntries
from quorepo.storage.git.walk import commits_between
from quorepo.storage.history.rule_jobs import NewPack, changed_blobs, open_with_new
from quorepo.storage.lfs_pointer import POINTER_BYTES, Pointer, parse_pointer
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.workers.jobs import Job, JobContext


class FoundPointer(Struct):
    """A pointer, and one of its paths. A blob that a ref names directly has its id as its path."""

    oid: bytes  # raw SHA-256 of the file
    size: int
    path: bytes  # its last 200 bytes


class FindPointers(Job[list[FoundPointer]]):
    """Each pointer once that the new commits add or move. Without `accepted`: all pointers."""

    name = "lfs"
    packs: Sequence[NewPack]
    tips: Sequence[bytes]
    accepted: Sequence[bytes]

    def run(self, context: JobContext) -> list[FoundPointer]:
        reader = open_with_new(context.repository, self.packs)
        roots, trees = reader.roots(self.tips), TreeEntries(reader.objects)
        commits = commits_between(reader, roots.commits, reader.roots(self.accepted).commits)
        compared: list[tuple[bytes, list[bytes]]] = [(tree, []) for tree in roots.trees]
        for commit in map(reader.get, reversed(commits.new)):
            compared.append((commit.tree, [reader.get(oid).tree for oid in commit.parents]))
        paths = {oid: oid.hex().encode() for oid in roots.blobs}
        seen: set[bytes] = set()
        for tree, bases in compared:
            paths |= {oid: path for path, oid in changed_blobs(trees, tree, bases, seen)}
        found = {_pointer(reader.objects, oid): path for oid, path in paths.items()}
        return [FoundPointer(*pointer, path) for pointer, path in found.items() if pointer]


def _pointer(objects: PackSet, blob: bytes) -> Pointer | None:
    is_small = objects.object_size(blob) in POINTER_BYTES
    return parse_pointer(objects.get(blob)[1]) if is_small else None
