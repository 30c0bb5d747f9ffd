"""Applies a patch with git and with `storage/operations`, to compare the two."""

import shutil
import subprocess
from pathlib import Path

from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.operations.merging import OperationResponse
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.operations.patching import ApplyPatch
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import PackFile
from support.git import ENVIRONMENT, git

_TIME = "1900000000 +0100"
_COMMITTER = f"C O Mitter <committer@example.com> {_TIME}".encode()
_LIMITS = {"commits_max": 1000, "files_max": 10_000, "bytes_max": 2**28}


class Patching:
    """git works in the work tree `path`; quorepo reads the packs of `git_dir`."""

    def __init__(self, path: Path, git_dir: Path) -> None:
        self.path = path
        kind = ObjectFormat.from_name(self.oid("--show-object-format"))
        found = sorted((git_dir / "objects" / "pack").glob("*.pack"))
        files = [PackFile(p, p.with_suffix(".idx"), bytes.fromhex(p.stem[5:]), kind) for p in found]
        self._packs = PackSet(files, kind)

    @classmethod
    def sharing(cls, git_dir: Path, path: Path) -> Patching:
        """With a new clone, whose files are byte for byte those of the commits."""
        git("clone", "--quiet", "--shared", "--no-checkout", str(git_dir), str(path))
        (path / ".git/info").mkdir(exist_ok=True)
        (path / ".git/info/attributes").write_text("* -text -eol -ident -filter\n")
        return cls(path, git_dir)

    def run(self, *arguments: str, stdin: bytes = b"", index: str = "index") -> bytes:
        """git's exact output. Raises CalledProcessError."""
        environment = {
            **ENVIRONMENT,
            "GIT_COMMITTER_DATE": _TIME,
            "GIT_INDEX_FILE": f".git/{index}",
        }
        command = ["git", "-C", str(self.path), "-c", "gc.auto=0", *arguments]
        done = subprocess.run(
            command, env=environment, input=stdin, capture_output=True, check=True
        )
        return done.stdout

    def oid(self, revision: str) -> str:
        return self.run("rev-parse", revision).decode().strip()

    def ours(
        self, base: str, patch: bytes, *, mails: bool = False, **limits: int
    ) -> OperationResponse:
        author, parents = b"" if mails else _COMMITTER, [bytes.fromhex(base)]
        spec = ApplyPatch(parents, None, patch, author, _COMMITTER, b"m", False, **_LIMITS | limits)
        return spec.make(NewObjects(self._packs))[1]

    def am(self, base: str, mails: bytes) -> str | None:
        """The last commit; None if git refuses."""
        shutil.rmtree(self.path / ".git/rebase-apply", ignore_errors=True)
        self.run("checkout", "--quiet", "--force", "--detach", base)
        (self.path / ".git/mails").write_bytes(mails)  # git detects the format only of a file
        try:
            self.run("am", "--keep-cr", ".git/mails")
        except subprocess.CalledProcessError:
            return None
        return self.oid("HEAD")

    def apply(self, base: str, diff: bytes) -> str | None:
        """The tree; None if git refuses. Leaves the index of the work tree alone."""
        self.run("read-tree", base, index="other")
        try:
            self.run("apply", "--cached", stdin=diff, index="other")
        except subprocess.CalledProcessError:
            return None
        return self.run("write-tree", index="other").decode().strip()
