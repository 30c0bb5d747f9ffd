"""Replays the merges of a repository, and compares the results with git's.

    PYTHONPATH=tests .venv/bin/python -m bench.merges [--merges N] [--conflicting] [--git GIT] PATH

`PATH` is a git directory whose objects are all in packs; nothing is added to it. The newest merges
of HEAD with two parents run through `storage/operations`, without a node, and through git's
merge-tree. A clean merge must give git's tree. A conflicting merge must give git's paths and texts,
and with the recorded files as resolutions the recorded tree, wherever git's merge leads there too.
Each difference is printed, and makes the exit code 1.
"""

import argparse
import collections
import os
import subprocess
import sys
import tempfile
from hashlib import sha256
from pathlib import Path

from quorepo.storage.errors import QuorepoError
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.operations.conflicts import Resolution, Resolved, Texts
from quorepo.storage.operations.merging import NOBODY, CleanMerge, Conflicts, Merge, check_merge
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import PackFile

SAME, SKIPPED = "same: ", "not compared: "  # these begin a verdict that is no difference


class Replay:
    """One repository, read by git and by quorepo. git writes its objects into `scratch`."""

    def __init__(self, git_dir: Path, git: str, scratch: Path) -> None:
        self._scratch = scratch
        self._command = [git, f"--git-dir={git_dir}", "-c", "merge.directoryRenames=false"]
        self._environment = {
            "PATH": os.environ["PATH"],
            "GIT_CONFIG_NOSYSTEM": "1",
            "GIT_OBJECT_DIRECTORY": str(scratch),
            "GIT_ALTERNATE_OBJECT_DIRECTORIES": str(git_dir / "objects"),
        }
        kind = ObjectFormat.from_name(self.git("rev-parse", "--show-object-format").decode()[:-1])
        # quorepo writes its commit graphs beside the packs, so it gets links to them.
        links = scratch / "quorepo" / "objects" / "pack"
        links.mkdir(parents=True)
        (links.parent / "info").mkdir()
        for file in (git_dir / "objects" / "pack").iterdir():
            (links / file.name).symlink_to(file)
        files = [
            PackFile(pack, pack.with_suffix(".idx"), sha256(pack.name.encode()).digest(), kind)
            for pack in links.glob("*.pack")
        ]
        self._packs = PackSet(files, kind)

    def git(self, *arguments: str, source: str = "HEAD") -> bytes:
        """The output of a command that takes its attributes from the commit `source`."""
        environment = {**self._environment, "GIT_ATTR_SOURCE": source}
        done = subprocess.run(
            [*self._command, *arguments], env=environment, capture_output=True, check=False
        )
        if done.returncode > 1:  # 1: conflicts
            raise RuntimeError(done.stderr.decode(errors="replace"))
        return done.stdout

    def merge_of_git(self, ours: str, theirs: str) -> tuple[str, list[bytes]]:
        """The tree, and the paths that conflict."""
        options = ("-z", "--name-only", "--no-messages", "--allow-unrelated-histories")
        tree, *paths = self.git("merge-tree", *options, ours, theirs, source=ours).split(b"\0")
        return tree.decode(), sorted(filter(None, paths))

    def merge(
        self, ours: str, theirs: str, resolved: Resolved | None = None
    ) -> CleanMerge | Conflicts:
        sides = bytes.fromhex(ours), bytes.fromhex(theirs)
        spec = Merge(*sides, "commit", NOBODY, NOBODY, b"", allow_unrelated=True, resolved=resolved)
        texts = Texts(frozenset(), (ours.encode(), theirs.encode()))
        return check_merge(NewObjects(self._packs), spec, self._scratch / "merge", texts)

    def verdicts(
        self, commit: str, ours: str, theirs: str, gits: tuple[str, list[bytes]]
    ) -> list[str]:
        tree, paths = gits
        made = self.merge(ours, theirs)
        if isinstance(made, CleanMerge):
            if paths:
                return ["only git has conflicts"]
            return [SAME + "clean, tree" if made.tree.hex() == tree else "clean, another tree"]
        if not paths:
            return ["only quorepo has conflicts"]
        if [conflict.path for conflict in made.first] != paths:
            return ["conflicts at other paths"]
        found = [SAME + "conflicts, paths"]
        for conflict in made.first:
            if conflict.no_text is None:
                is_same = conflict.text == self._file(tree, conflict.path)
                found.append(SAME + "text of a file" if is_same else "another text of a file")
        return [*found, self._completed(commit, ours, theirs, tree, paths)]

    def _completed(self, commit: str, ours: str, theirs: str, tree: str, paths: list[bytes]) -> str:
        """A person may have changed more than the conflicts; git's tree is right at those paths."""
        resolutions = []
        for path in paths:
            content = self._file(commit, path)
            choice = "delete" if content is None else "content"
            resolutions.append(Resolution(path, choice, content or b""))
        # Real histories have merges that committed their conflict markers.
        made = self.merge(ours, theirs, Resolved(resolutions, allow_markers=True))
        assert isinstance(made, CleanMerge)
        changed = self.git("diff-tree", "-r", "-z", "--name-only", tree, commit).split(b"\0")
        if set(filter(None, changed)) - set(paths):
            return SKIPPED + "the recorded merge changes other files too"
        recorded = self.git("rev-parse", f"{commit}^{{tree}}").decode().strip()
        return SAME + "resolved, tree" if made.tree.hex() == recorded else "resolved, another tree"

    def _file(self, tree: str, path: bytes) -> bytes | None:
        entry = self.git("--literal-pathspecs", "ls-tree", tree, "--", os.fsdecode(path)).split()
        return self.git("cat-file", "blob", entry[2].decode()) if entry[1:2] == [b"blob"] else None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("path", type=Path)
    parser.add_argument("--merges", type=int, default=300)
    parser.add_argument("--conflicting", action="store_true", help="skip what git merges cleanly")
    parser.add_argument("--git", default="build/clients/git-2.56.0/bin/git", help="2.44 or newer")
    arguments = parser.parse_args()
    counts: collections.Counter[str] = collections.Counter()
    with tempfile.TemporaryDirectory() as scratch:
        replay = Replay(arguments.path.resolve(), arguments.git, Path(scratch))
        merges = replay.git("rev-list", "--parents", "--min-parents=2", "--max-parents=2", "HEAD")
        left = arguments.merges
        for commit, ours, theirs in map(str.split, merges.decode().splitlines()):
            gits = replay.merge_of_git(ours, theirs)
            if arguments.conflicting and not gits[1]:
                continue
            try:
                verdicts = replay.verdicts(commit, ours, theirs, gits)
            except QuorepoError as error:
                verdicts = [f"refused: {error}"]
            counts.update(verdicts)
            for verdict in verdicts:
                if not verdict.startswith((SAME, SKIPPED)):
                    print(commit, verdict, flush=True)
            if not (left := left - 1):
                break
    for verdict, count in sorted(counts.items()):
        print(f"{count:6} {verdict}")
    return any(not verdict.startswith((SAME, SKIPPED)) for verdict in counts)


if __name__ == "__main__":
    sys.exit(main())
