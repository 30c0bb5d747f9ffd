"""Small histories that a test writes commit by commit, and merges without a worker."""

import io
import itertools
from collections.abc import Mapping, Sequence
from pathlib import Path

from quorepo.storage.history.diff.changed_paths import changed_paths
from quorepo.storage.operations.merging import Merge, Pick, Rebase, check_merge, combine
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.operations.rewriting import rewritten
from quorepo.storage.packs.pack_set import PackSet, PackSetDescription
from quorepo.storage.packs.packfile import BLOB, COMMIT, TREE
from quorepo.storage.verify.fsck_policy import FsckPolicy
from support.git import git
from support.repositories.packing import IDENT, PackStore

PLAIN, EXECUTABLE, LINK, SUBMODULE, FOLDER = 0o100644, 0o100755, 0o120000, 0o160000, 0o40000
_LENIENT = FsckPolicy(
    {"badTimezone": "ignore", "missingAuthor": "ignore", "zeroPaddedFilemode": "ignore"}
)
Files = Mapping[str, bytes | tuple[int, bytes]]  # a plain file's content, or mode and content


def text(**edits: str) -> bytes:
    """Twenty lines; `n3="x"` replaces the line 3."""
    return "".join(edits.get(f"n{n}", f"line {n}") + "\n" for n in range(20)).encode()


def merge(ours: bytes, theirs: bytes, mode: str = "any", author: bytes = IDENT, **more) -> Merge:
    return Merge(ours, theirs, mode, author, IDENT, b"merge\n", **more)


def pick(ours: bytes, commit: bytes, **more) -> Pick:
    usual = {"mainline": 0, "revert": False, "message": b"", "allow_empty": False}
    return Pick(ours, commit, author=IDENT, committer=IDENT, **usual | more)


def rebase(ours: bytes, onto: bytes, upstream: bytes = b"", commits_max: int = 9) -> Rebase:
    return Rebase(ours, onto, upstream or onto, IDENT, commits_max)


class SmallHistory:
    """A repository without refs, which both git and quorepo read."""

    def __init__(self, folder: Path) -> None:
        self._store = PackStore(folder / "data")
        self._scratch = folder / "tmp" / "merge"
        self._unstored = NewObjects(self._store.packs)
        self._times_s = itertools.count(1_700_000_000)
        self.objects = self._unstored  # those of the last operation

    @property
    def packs(self) -> PackSet:
        """All that has been committed so far."""
        if self._unstored.made:
            self._unstored.write_pack(pack := io.BytesIO())
            self._store.add(pack.getvalue(), fsck=_LENIENT)
            self._unstored = NewObjects(self._store.packs)
        return self._store.packs

    def description(self) -> PackSetDescription:
        """The repository as a job gets it. Read `packs` first, which stores the new commits."""
        return self._store.description()

    def commit(
        self,
        files: Files,
        *parents: bytes,
        author: bytes = IDENT,
        header: bytes = b"",
        message: bytes = b"subject\n\nbody\n",
        sign=bytes,
    ) -> bytes:
        """Adds a commit of exactly these files, later than all before. `sign` gets its text."""
        lines = [b"tree " + self._tree(files).hex().encode()]
        lines += [b"parent " + parent.hex().encode() for parent in parents]
        lines += [b"author " + author] if author else []
        lines.append(b"committer C <c@example.com> %d +0000" % next(self._times_s))
        lines += [header] if header else []
        return self._unstored.add(COMMIT, sign(b"\n".join(lines) + b"\n\n" + message))

    def _tree(self, files: Files) -> bytes:
        add, entries = self._unstored.add, {}
        for path, file in files.items():
            mode, content = file if isinstance(file, tuple) else (PLAIN, file)
            kind = TREE if mode == FOLDER else BLOB
            entries[path.encode()] = mode, content if mode == SUBMODULE else add(kind, content)
        return rewritten(self._unstored, add(TREE, b""), entries)[0]

    def forked(self, base: Files, ours: Files, theirs: Files) -> tuple[bytes, bytes]:
        """Adds two commits with one parent."""
        root = self.commit(base)
        return self.commit(ours, root), self.commit(theirs, root)

    def crossed(
        self, root: Files, bases: Sequence[Files], ours: Files, theirs: Files
    ) -> tuple[bytes, bytes]:
        """Adds two commits that each merge the two `bases`."""
        one, other = self.forked(root, *bases)
        return self.commit(ours, one, other), self.commit(theirs, other, one)

    def combine(self, operation, *, signer=None, file_rules=()):
        self.objects = NewObjects(self.packs, signer)
        return combine(self.objects, operation, self._scratch, file_rules)

    def check(self, operation, texts=None):
        self.objects = NewObjects(self.packs)
        return check_merge(self.objects, operation, self._scratch, texts)

    def files(self, commit: bytes) -> Files:
        """The files of a commit, which the last operation may have made."""
        objects, found = self.objects, {}
        for change in changed_paths(objects.history, None, objects.tree_of(commit)):
            mode, oid = change.new.mode, change.new.oid
            content = oid if mode == SUBMODULE else objects.get(oid)[1]
            found[change.path.decode()] = content if mode == PLAIN else (mode, content)
        return found

    def merge_of_git(self, ours: bytes, theirs: bytes) -> bytes | None:
        """The tree of git's merge; None for a conflict. Call it after quorepo's."""
        options = "--write-tree", "--allow-unrelated-histories"
        done = git(
            "merge-tree", *options, ours.hex(), theirs.hex(), cwd=self._store.path, check=False
        )
        assert done.returncode in (0, 1), done.stderr
        tree = bytes.fromhex(done.stdout.split()[0])
        return None if done.returncode else tree
