"""What new history means for Git LFS: its pointers, and the locked files that it changes."""

from __future__ import annotations

import hashlib

import pytest
from support.jobs import run_job
from support.repositories.packing import PackStore, PackWriter, commit, object_id, tree

from quorepo.storage.history.lfs_jobs import FindPointers
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE


def oid(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()


def pointer(content: bytes) -> bytes:
    lines = b"version https://git-lfs.github.com/spec/v1\noid sha256:%s\nsize %d\n"
    return lines % (oid(content).hex().encode(), len(content))


class Commits:
    """Commits made from whole lists of files."""

    def __init__(self, store: PackStore) -> None:
        self._store = store
        self._objects: dict[bytes, tuple[int, bytes]] = {}

    def add(self, files: dict[str, bytes], *parents: bytes) -> bytes:
        return self._keep(COMMIT, commit(self._tree(files), parents))

    def run(self, job):
        writer = PackWriter()
        for kind, content in self._objects.values():
            writer.whole(kind, content)
        self._store.digests.clear()
        self._store.add(writer.finish())
        return run_job(job, self._store.description())

    def _tree(self, files: dict[str, bytes]) -> bytes:
        entries = []
        for name in sorted({"".join(path.partition("/")[:2]) for path in files}):
            if name in files:
                entries.append(("100644", name.encode(), self._keep(BLOB, files[name])))
            else:
                below = {p.removeprefix(name): c for p, c in files.items() if p.startswith(name)}
                entries.append(("40000", name[:-1].encode(), self._tree(below)))
        return self._keep(TREE, tree(*entries))

    def _keep(self, kind: int, content: bytes) -> bytes:
        self._objects[object_id(kind, content)] = kind, content
        return object_id(kind, content)


@pytest.fixture
def commits(tmp_path) -> Commits:
    return Commits(PackStore(tmp_path))


def test_pointers_of_new_commits_are_found_also_if_a_later_commit_removes_them(commits):
    old = {"old.bin": pointer(b"old"), "text": b"x" * 200}
    first = commits.add(old)
    second = commits.add(old | {"a/b/new.bin": pointer(b"newer")}, first)
    third = commits.add(old, second)
    found = commits.run(FindPointers([], [third], [first]))
    assert [(p.oid, p.size, p.path) for p in found] == [(oid(b"newer"), 5, b"a/b/new.bin")]
    everything = commits.run(FindPointers([], [third], []))
    assert {p.path for p in everything} == {b"old.bin", b"a/b/new.bin"}
