"""A repository that grows by pushes of every size, and clients of every kind that follow it.

How a fetch is answered depends on how many packs, objects and bytes there are. Other tests set
those limits to 0; here they are the real ones.
"""

import random
import shutil
import subprocess
from pathlib import Path

from support.git import BARE, ENVIRONMENT, git, refs_in
from support.grpc_api import Api
from support.maintenance import run_maintenance

_BYTES = (0, 10, 300, 3000, 20_000, 100_000, 250_000, 300_000, 600_000)
_CLIENTS_MAX = 4
_QUIETLY = ("-c", "maintenance.auto=false")
_PARTS = ("", "", "--depth=1", "--depth=3", "--filter=blob:none", "--filter=blob:limit=1k",
          "--filter=tree:0", "--single-branch")  # fmt: skip


class Grower:
    """The same seed makes the same choices. `steps` tells what was done, for who looks into it."""

    def __init__(self, api: Api, folder: Path, seed: int) -> None:
        self.steps: list[str] = []
        self._api, self._folder, self._path = api, folder, f"grown/{seed}"
        self._url = api.under_test.url(self._path)
        self._chance = random.Random(seed)
        folder.mkdir(exist_ok=True)
        self._source = folder / "source"
        self._clients: dict[Path, str] = {}  # and which part they began with
        self._commits = 0
        git("init", "--quiet", "--bare", "--initial-branch=main", str(self._source))
        self._grow("main")
        self._push()

    def step(self) -> None:
        """Any next thing. Raises AssertionError: something is not as it is at the source."""
        choices = {self._grow_and_push: 5, self._clone: 6, self._fetch: 4, self._look_after: 1}
        (step,) = self._chance.choices(list(choices), list(choices.values()))
        step()

    # ---- the repository

    def _grow_and_push(self) -> None:
        for _ in range(self._chance.choice([1, 1, 3])):
            self._grow(self._chance.choice(["main", "main", "a", "b/c"]))
        self._push()

    def _grow(self, branch: str) -> None:
        """Few or many commits, with few or many files."""
        chance, stream = self._chance, []
        commits, files = chance.choice([(1, 1), (1, 3), (2, 10), (5, 2), (30, 5), (1, 700)])
        heads = sorted(refs_in(self._source, "refs/heads"))
        for number in range(commits):
            self._commits += 1
            stream.append(b"commit refs/heads/%s\n" % branch.encode())
            stream.append(b"committer C <c@x> %d +0000\ndata 0\n" % (1_700_000_000 + self._commits))
            if number == 0 and heads:
                stream += [b"%s %s^0\n" % (word, chance.choice(heads).encode())
                           for word in (b"from", b"merge")[: chance.choice([1, 1, 2])]]  # fmt: skip
            for _ in range(files):
                name = f"d{chance.randrange(4)}/e{chance.randrange(9)}/f{chance.randrange(99)}"
                size = chance.choice(_BYTES if files < 10 else _BYTES[:3])
                data = chance.randbytes(size // 2)
                data = data.hex().encode() if chance.random() < 0.5 else data
                stream.append(b"M 644 inline %s\ndata %d\n%s\n" % (name.encode(), len(data), data))
        command = ["git", "-c", "fastimport.unpackLimit=0", "fast-import", "--quiet", "--force"]
        subprocess.run(
            command, cwd=self._source, env=ENVIRONMENT | BARE, input=b"".join(stream), check=True
        )
        self.steps.append(f"{branch}: {commits} commits of {files} files")

    def _push(self) -> None:
        git("push", "--quiet", self._url, "+refs/*:refs/*", cwd=self._source)
        self.steps.append("push")

    def _look_after(self) -> None:
        kind = self._chance.choice(["optimize", "prune"])
        run_maintenance(
            self._api, self._path, kind, **({"grace_s": 0.0} if kind == "prune" else {})
        )
        self.steps.append(kind)

    # ---- its clients

    def _clone(self) -> None:
        part = self._chance.choice(_PARTS)
        target = self._folder / f"client{len(self.steps)}"
        self.steps.append(f"{target.name}: clone {part}")
        branches = [] if part == "--single-branch" else ["--no-single-branch"]
        options = [*_QUIETLY, "-c", f"protocol.version={self._chance.choice([0, 2])}"]
        git(*options, "clone", "--quiet", "--bare", *branches, *filter(None, [part]), self._url,
            str(target))  # fmt: skip
        self._check(target, part)
        self._clients[target] = part
        if len(self._clients) > _CLIENTS_MAX:
            shutil.rmtree(oldest := next(iter(self._clients)))
            del self._clients[oldest]

    def _fetch(self) -> None:
        """All or one of the refs, into a clone of any age."""
        if not self._clients:
            return
        target = self._chance.choice(list(self._clients))
        refs = refs_in(self._source)
        wanted = self._chance.choice([sorted(refs), [self._chance.choice(sorted(refs))]])
        more = self._chance.choice([[], ["--deepen=2"], ["--unshallow"]])
        more = more if (target / "shallow").exists() else []
        self.steps.append(f"{target.name}: fetch {more} {wanted}")
        git(*_QUIETLY, "fetch", "--quiet", *more, "origin", *(f"+{ref}:{ref}" for ref in wanted),
            cwd=target)  # fmt: skip
        self._check(target, self._clients[target])
        found = refs_in(target)
        assert {ref: found[ref] for ref in wanted} == {ref: refs[ref] for ref in wanted}

    def _check(self, target: Path, part: str) -> None:
        git("fsck", "--connectivity-only", "--no-dangling", "--no-progress", cwd=target)
        if not part:
            listed = git("rev-list", "--objects", "--all", "--quiet", "--missing=print", cwd=target)
            assert not listed.stdout, f"{target} lacks {listed.stdout[:200]}"
