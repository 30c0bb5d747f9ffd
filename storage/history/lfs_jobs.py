"""The worker jobs that look at new history for Git LFS.

Like the jobs of `rule_jobs.py`, they walk only the commits that `tips` add to the `accepted` tips,
and only the trees that these commits changed.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeAlias

from msgspec import Struct

from quorepo.storage.git.commit_reader import CommitReader
from quorepo.storage.git.tree_entries import TreeEntries
from quorepo.storage.git.walk import CommitRange, commits_between
from quorepo.storage.history.history_source import History, is_folder
from quorepo.storage.history.rule_jobs import NewPack, changed_blobs, open_with_new
from quorepo.storage.lfs_pointer import POINTER_BYTES, Pointer, parse_pointer
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.verify.fsck_blobs import ConfigSyntaxError, parse_config
from quorepo.storage.workers.jobs import Job, JobContext

_PATHS_MAX = 10  # that a refusal names
_CONFIG_BYTES_MAX = 1024 * 1024
_REMOTE_URL = re.compile(rb"remote\..+\.lfsurl")

_Folder: TypeAlias = "dict[bytes, _Folder]"  # by name; a file is an empty name in its own _Folder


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


class Paths(Struct):
    """Some paths of `count`."""

    count: int
    first: list[bytes]


class FindUses(Job[list[Paths]]):
    """For each tip: the paths at which its new commits add one of these pointers.

    A pointer that they only move or copy does not count, because git-lfs uploads no file for it.
    Nor does any pointer of a tip whose `.lfsconfig` names a server that is not below `own_url`.
    """

    name = "lfs"
    packs: Sequence[NewPack]
    tips: Sequence[bytes]
    accepted: Sequence[bytes]
    pointers: Sequence[Pointer]
    own_url: str

    def run(self, context: JobContext) -> list[Paths]:
        reader = open_with_new(context.repository, self.packs)
        commits = _new_commits(reader, self.tips, self.accepted)
        trees, wanted = TreeEntries(reader.objects), set(self.pointers)
        seen: set[bytes] = set()
        old = {
            blob
            for oid in commits.boundary
            for _, blob in changed_blobs(trees, reader.get(oid).tree, [], seen)
        }

        @functools.cache
        def is_wanted(blob: bytes) -> bool:
            return blob not in old and _pointer(reader.objects, blob) in wanted

        def uses(tree: bytes, bases: list[bytes]) -> Iterator[bytes]:
            changed = changed_blobs(trees, tree, bases, set())
            return (path for path, blob in changed if is_wanted(blob))

        history = History(reader.objects)

        def is_elsewhere(tip: bytes) -> bool:
            urls = (named_server(history, reader.get(c).tree) for c in reader.roots([tip]).commits)
            return any(url and not url.startswith(f"{self.own_url}/") for url in urls)

        found = zip(self.tips, _by_tip(reader, self.tips, commits, uses), strict=True)
        return [Paths(0, []) if some.count and is_elsewhere(tip) else some for tip, some in found]


def named_server(history: History, tree: bytes) -> str:
    """The URL to which `.lfsconfig` in a commit's tree sends the uploads; empty if to none."""
    mode, oid = history.named(tree, b".lfsconfig") or (b"", b"")
    if not mode.startswith(b"100") or history.size(oid) > _CONFIG_BYTES_MAX:
        return ""
    try:
        values = {key.lower(): value for key, value in parse_config(history.blob(oid))}
    except ConfigSyntaxError:  # git-lfs gets no value from such a file
        return ""
    keys = (b"lfs.pushurl", b"lfs.url", *filter(_REMOTE_URL.fullmatch, values))
    return next(filter(None, map(values.get, keys)), b"").decode("utf-8", "replace")


class FindChanges(Job[list[Paths]]):
    """For each tip: those of `paths` at which its new commits add, change or remove a file.

    A merge changes a file only if no parent has the merge's version.
    """

    name = "lfs"
    packs: Sequence[NewPack]
    tips: Sequence[bytes]
    accepted: Sequence[bytes]
    paths: Sequence[bytes]

    def run(self, context: JobContext) -> list[Paths]:
        reader = open_with_new(context.repository, self.packs)
        root: _Folder = {}
        for path in self.paths:
            folder = root
            for name in (*path.split(b"/"), b""):
                folder = folder.setdefault(name, {})
        changes = functools.partial(_changed_files, History(reader.objects), root)
        return _by_tip(reader, self.tips, _new_commits(reader, self.tips, self.accepted), changes)


def _changed_files(
    history: History, root: _Folder, tree: bytes, bases: list[bytes]
) -> Iterator[bytes]:
    """Reads only folders that are in `root` and differ from all bases."""
    roots: list[bytes | None] = [tree, *bases] if bases else [tree, None]
    pending = [(b"", root, roots)]
    while pending:
        prefix, folder, trees = pending.pop()
        if trees[0] in trees[1:]:
            continue
        versions = [history.tree(oid) for oid in trees]
        for name in folder.keys() & {name for name, _ in versions[0].items() ^ versions[1].items()}:
            entries = [version.get(name) for version in versions]
            files = [None if not entry or is_folder(entry[0]) else entry for entry in entries]
            if b"" in folder[name] and files[0] not in files[1:]:
                yield prefix + name
            below = [entry[1] if entry and is_folder(entry[0]) else None for entry in entries]
            pending.append((prefix + name + b"/", folder[name], below))


def _new_commits(
    reader: CommitReader, tips: Sequence[bytes], accepted: Sequence[bytes]
) -> CommitRange:
    return commits_between(reader, reader.roots(tips).commits, reader.roots(accepted).commits)


def _by_tip(
    reader: CommitReader,
    tips: Sequence[bytes],
    commits: CommitRange,
    find: Callable[[bytes, list[bytes]], Iterable[bytes]],
) -> list[Paths]:
    """For each tip: what `find(tree, trees of the parents)` gives for the new commits that the tip
    reaches. A commit's paths are the bits of a number, so that many commits stay cheap."""
    places: dict[bytes, int] = {}
    reached: dict[bytes, int] = {}
    for oid in reversed(commits.new):
        commit, bits = reader.get(oid), 0
        for parent in commit.parents:
            bits |= reached.get(parent, 0)
        for path in sorted(find(commit.tree, [reader.get(one).tree for one in commit.parents])):
            bits |= 1 << places.setdefault(path, len(places))
        reached[oid] = bits
    paths = list(places)

    def named(bits: int) -> Paths:
        found = Paths(bits.bit_count(), [])
        while bits and len(found.first) < _PATHS_MAX:
            found.first.append(paths[(bits & -bits).bit_length() - 1])
            bits &= bits - 1
        return found

    return [named(sum(reached.get(oid, 0) for oid in reader.roots([tip]).commits)) for tip in tips]


def _pointer(objects: PackSet, blob: bytes) -> Pointer | None:
    is_small = objects.object_size(blob) in POINTER_BYTES
    return parse_pointer(objects.get(blob)[1]) if is_small else None
