"""Questions to the API about one repository that C git answers from a mirror of it, too."""

import random
import re
import time
from collections.abc import Callable
from pathlib import Path

from quorepo import Client, errors
from support.repositories.packing import git_bytes

_PATIENCE_S = 120
_SIMILARITY = re.compile(rb"^(dis)?similarity index .*$", re.MULTILINE)  # git's is of hashes


class ComparedReads:
    """`mirror` has every ref of `repository` as it is, and nobody changes it meanwhile."""

    def __init__(self, client: Client, repository: str, mirror: Path, chance: random.Random):
        self._client, self._repository = client, repository
        self._mirror, self._chance = mirror, chance
        tips = self._lines("for-each-ref", "--format=%(objectname)")
        self._commits = self._lines("rev-list", "--stdin", stdin="\n".join(tips).encode())

    def compare(self, count: int) -> None:
        """Asks `count` times for something."""
        queries: list[Callable[[str, str], None]] = [
            self._log, self._tree, self._files, self._patch, self._common, self._blame,
        ]  # fmt: skip
        for question in self._chance.choices(queries, k=count if self._commits else 0):
            self._ask(question, *self._chance.choices(self._commits, k=2))

    def _ask(self, question: Callable[[str, str], None], one: str, other: str) -> None:
        """A stream ends with its node; then the same question is asked again."""
        state, deadline = self._chance.getstate(), time.monotonic() + _PATIENCE_S
        while True:
            try:
                question(one, other)
            except errors.ApiError as error:
                is_cut = isinstance(error, errors.Unavailable | errors.CutStream)
                if not (is_cut or error.reason == "TRANSPORT") or time.monotonic() >= deadline:
                    raise
                self._chance.setstate(state)
            else:
                return

    def _git(self, *arguments: str, check: bool = True, stdin: bytes = b"") -> bytes:
        return git_bytes(*arguments, cwd=self._mirror, check=check, stdin=stdin)

    def _lines(self, *arguments: str, check: bool = True, stdin: bytes = b"") -> list[str]:
        return self._git(*arguments, check=check, stdin=stdin).decode().splitlines()

    def _log(self, commit: str, other: str) -> None:
        path = self._chance.choice([(), (f"f{self._chance.randrange(9)}",)])
        commits = self._client.commits.list(
            self._repository, commit, exclusions=[other], paths=path, page_size=7
        )
        told = self._lines("rev-list", commit, f"^{other}", "--", *path)
        assert [found.oid for found in commits] == told, f"log {commit} ^{other} {path}"

    def _tree(self, commit: str, _: str) -> None:
        entries = self._client.commits.tree(self._repository, commit, recursive=True, page_size=5)
        ours = [
            b"%06o %s %s\t%s" % (e.mode, e.type.encode(), e.oid.encode(), e.path) for e in entries
        ]
        told = self._git("ls-tree", "-r", "-z", commit)
        assert ours == told.split(b"\0")[:-1], f"tree {commit}"

    def _files(self, commit: str, _: str) -> None:
        paths = self._git("ls-tree", "-r", "-z", "--name-only", commit).split(b"\0")[:-1]
        blobs = self._client.blobs.batch(self._repository, paths, commit)
        for path, blob in zip(paths, blobs, strict=True):
            told = self._git("cat-file", "blob", f"{commit}:{path.decode()}")
            assert blob.data == told, f"{path!r} of {commit}"

    def _patch(self, old: str, new: str) -> None:
        patches = self._client.diffs.patches(self._repository, old, new)
        ours = b"".join(patch.patch for patch in patches)
        told = self._git("diff-tree", "-r", "-p", "-M", "--full-index", old, new)
        assert _SIMILARITY.sub(b"", ours) == _SIMILARITY.sub(b"", told), f"diff {old} {new}"

    def _common(self, one: str, other: str) -> None:
        bases = self._client.refs.merge_bases(self._repository, [one, other])
        assert sorted(bases) == sorted(self._lines("merge-base", "--all", one, other, check=False))
        counts = self._client.commits.count_diverging(self._repository, one, other)
        told = self._git("rev-list", "--left-right", "--count", f"{one}...{other}").split()
        assert [counts.left, counts.right] == list(map(int, told)), f"{one}...{other}"

    def _blame(self, commit: str, _: str) -> None:
        paths = self._lines("ls-tree", "-r", "--name-only", commit)
        if not paths:
            return
        path = self._chance.choice(paths)
        hunks = self._client.commits.blame(self._repository, path, commit)
        ours = [
            (h.commit.oid, h.original_first_line + n) for h in hunks for n in range(h.line_count)
        ]
        told = self._git("blame", "--porcelain", commit, "--", path)
        header = re.compile(rb"^([0-9a-f]{40,64}) (\d+) \d+(?: \d+)?$", re.MULTILINE)
        assert ours == [(oid.decode(), int(line)) for oid, line in header.findall(told)], path
