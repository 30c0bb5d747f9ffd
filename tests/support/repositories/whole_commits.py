"""Small histories for worker jobs, without git."""

from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE
from support.jobs import run_job
from support.repositories import packing
from support.repositories.packing import PackStore, PackWriter, object_id


class Commits:
    """Commits made from whole lists of files. A file is its content, or its mode and content."""

    def __init__(self, store: PackStore) -> None:
        self._store = store
        self._objects: dict[bytes, tuple[int, bytes]] = {}

    def add(self, files: dict, *parents: bytes) -> bytes:
        return self.keep(COMMIT, packing.commit(self.tree(files), parents))

    def run(self, job, fsck=None):
        writer = PackWriter()
        for kind, content in self._objects.values():
            writer.whole(kind, content)
        self._store.digests.clear()
        self._store.add(writer.finish(), fsck=fsck)
        return run_job(job, self._store.description())

    def tree(self, files: dict) -> bytes:
        entries = []
        for name in sorted({"".join(path.partition("/")[:2]) for path in files}):
            if name in files:
                file = files[name]
                mode, content = file if isinstance(file, tuple) else ("100644", file)
                entries.append((mode, name.encode(), self.keep(BLOB, content)))
            else:
                below = {p.removeprefix(name): c for p, c in files.items() if p.startswith(name)}
                entries.append(("40000", name[:-1].encode(), self.tree(below)))
        return self.keep(TREE, packing.tree(*entries))

    def keep(self, kind: int, content: bytes) -> bytes:
        self._objects[object_id(kind, content)] = kind, content
        return object_id(kind, content)
