"""Sequences of shallow and partial fetches give what git's own server gives, at about its cost.

Before each fetch the client's repository is copied, and the copy fetches from `git http-backend`.
"""

import dataclasses
import random
import shutil
from pathlib import Path

import pytest
from support.git import ENVIRONMENT, git, use_ref_files
from support.http_backend import backend
from support.other_clients import installed

START_S = 1_700_000_000
BRANCHES = ("b0", "b1", "b2")
ASSET_BYTES = 60_000  # in every commit; far above the tolerance
COMMITS = 30


@dataclasses.dataclass
class Outcome:
    error: str
    commits: set[str] = dataclasses.field(repr=False)
    pack_bytes: int
    requests: int


class Pair:
    """One history on both servers, and a client."""

    def __init__(self, folder: Path, ours: str, theirs: str, version: int) -> None:
        self.folder, self.client, self.source = folder, folder / "client", folder / "source"
        self._ours, self._theirs, self._version = ours, theirs, version
        self._commits: set[str] = set()
        for repository in (self.source, self.client):
            git("init", "--quiet", "--bare", "--initial-branch=b0", str(repository))
        for option in ("allowFilter", "allowAnySHA1InWant"):
            git("config", f"uploadpack.{option}", "true", cwd=self.source)
        git("remote", "add", "origin", "server:", cwd=self.client)

    def publish(self, commits: list[tuple[str, list[int]]]) -> None:
        """Commits are (branch, numbers of the parents), a second apart. Each changes one file."""
        stream = b""
        for number, (branch, parents) in enumerate(commits):
            chance = random.Random(number)
            stream += b"commit refs/heads/%b\nmark :%d\n" % (branch.encode(), number + 1)
            stream += b"committer C <c@x> %d +0000\ndata 0\n" % (START_S + number)
            for place, parent in enumerate(parents):
                stream += b"%b :%d\n" % (b"merge" if place else b"from", parent + 1)
            name, size = (f"d{number % 3}/f{number % 4}", 100) if parents else ("big", ASSET_BYTES)
            stream += f"M 644 inline {name}\ndata {size}\n".encode() + chance.randbytes(size)
        git("fast-import", "--quiet", "--force", cwd=self.source, stdin=stream)
        git("push", "--quiet", "--mirror", self._ours, cwd=self.source)

    def fetch(self, *arguments: str) -> Outcome:
        """Fetches from both servers, and compares."""
        copy, before = self.folder / "copy", self._commits
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(self.client, copy)
        theirs = self._fetch(copy, self._theirs, arguments)
        ours = self._fetch(self.client, self._ours, arguments)
        self._commits = ours.commits
        print(arguments, ours, theirs)
        if ours.error or theirs.error:
            assert theirs.error, ours.error
            return ours
        deepens = any(one.startswith("--deepen") for one in arguments)
        # Protocol 0 sets the boundary before it knows the client's other branches.
        assert theirs.commits - ours.commits <= (before if deepens and not self._version else set())
        # On purpose, --deepen extends every end, and a limit by date or ref takes less away.
        assert deepens or ours.commits - theirs.commits <= before
        if ours.commits == theirs.commits:
            assert ours.pack_bytes <= theirs.pack_bytes * 1.2 + 5000
            assert ours.requests <= theirs.requests + 1
        return ours

    def _fetch(self, client: Path, url: str, arguments: tuple[str, ...]) -> Outcome:
        pack, trace = self.folder / "pack", self.folder / "trace"
        pack.write_bytes(b"")
        trace.write_bytes(b"")
        traces = {"GIT_TRACE_PACKFILE": str(pack), "GIT_TRACE_CURL": str(trace)}
        options = ["-c", f"protocol.version={self._version}", "-c", f"url.{url}.insteadOf=server:"]
        done = git(
            *options, "fetch", "--quiet", "origin", *arguments,
            cwd=client, environment=traces | {"GIT_TRACE_CURL_NO_DATA": "1"}, check=False,
        )  # fmt: skip
        # This fails for a missing object, unless a filter has promised it.
        walk = ("rev-list", "--all", "--objects", "--no-object-names", "--exclude-promisor-objects")
        git(*walk, cwd=client)
        commits = set(git("rev-list", "--all", cwd=client).stdout.split())
        requests = trace.read_bytes().count(b"Send header: POST")
        return Outcome(
            done.stderr if done.returncode else "", commits, pack.stat().st_size, requests
        )


@pytest.fixture(params=[0, 2], ids=["v0", "v2"])
def pair(request, server, path, tmp_path, monkeypatch):
    program = installed("git-2.56.0/bin/git")
    monkeypatch.setitem(ENVIRONMENT, "PATH", f"{program.parent}:{ENVIRONMENT['PATH']}")
    with backend(tmp_path) as theirs:
        yield Pair(tmp_path, server.url(path), theirs.url("source"), request.param)


def random_history(chance: random.Random) -> list[tuple[str, list[int]]]:
    commits: list[tuple[str, list[int]]] = [("b0", [])]
    tips = dict.fromkeys(BRANCHES, 0)
    for number in range(1, COMMITS):
        branch = BRANCHES[number % 3] if number <= 3 else chance.choice(BRANCHES)
        merged = [chance.choice(list(tips.values()))] * (chance.random() < 0.3)
        commits.append((branch, list(dict.fromkeys([tips[branch], *merged]))))
        tips[branch] = number
    return commits


def random_fetch(chance: random.Random, is_first: bool, count: int) -> list[str]:
    """Returns a limit and some branches. `--no-tags` stands for no limit."""
    limits = [
        "--depth=1",
        f"--depth={chance.choice([1, 2, 4, 50])}",
        f"--shallow-since=@{START_S + chance.randrange(count)}",
        f"--shallow-exclude={chance.choice(BRANCHES)}",
    ]
    if not is_first:
        limits += [*["--no-tags"] * 3, "--unshallow", *(f"--deepen={n}" for n in (1, 1, 3))]
    return [chance.choice(limits), *chance.sample(BRANCHES, chance.choice([1, 1, 2]))]


SEEDS = 30


@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=[pytest.mark.slow] * (n != 15)) for n in range(SEEDS)]
)
def test_random_shallow_fetches_match_gits_server_in_result_and_cost(pair, seed):
    chance = random.Random(seed)
    history, count = random_history(chance), COMMITS - 10
    filters = chance.choice(
        [[], [], ["--filter=blob:none"], ["--filter=blob:limit=100k"], ["--filter=tree:0"]]
    )
    pair.publish(history[:count])
    for step in range(7):
        if step in (2, 4):
            count += 5
            pair.publish(history[:count])
        pair.fetch(*filters, *random_fetch(chance, step == 0, count))


@pytest.mark.parametrize("options", [[], ["--depth=50"]])
def test_a_shallow_checkout_does_not_get_its_files_again(pair, options):
    pair.publish([("b0", []), ("b1", [0]), ("b0", [0])])
    pair.fetch("--depth=1", "b1")
    fetched = pair.fetch(*options, "b0")
    assert fetched.pack_bytes < 1000
    assert fetched.requests <= 2


@pytest.mark.parametrize("limit", [f"--shallow-since=@{START_S + 2}", "--shallow-exclude=b2"])
def test_a_history_that_ends_at_a_merge_can_be_deepened(pair, limit):
    """git's own server also names the end of the merged branch, which it never sends."""
    pair.publish([("b0", []), ("b2", [0]), ("b1", [0]), ("b1", [2]), ("b0", [1, 3]), ("b0", [4])])
    assert len(pair.fetch(limit, "b0").commits) == 2
    assert len(pair.fetch("--unshallow", "b0").commits) == 6


@pytest.mark.parametrize("pair", [2], indirect=True)
def test_deepening_one_branch_keeps_the_clients_commits_on_other_branches(pair):
    """The client names b1 only after its first 16 haves."""
    newer = [("b0", [3]), *(("b0", [number]) for number in range(4, 24))]
    pair.publish([("b1", []), ("b1", [0]), ("b2", [1]), ("b0", [0]), *newer])
    pair.fetch("b1")
    pair.fetch("--depth=1", "b2")
    before = pair.fetch("--depth=20", "b0").commits
    after = pair.fetch("--deepen=1", "b0").commits
    assert (before <= after, len(after - before)) == (True, 1)


@pytest.mark.slow
@pytest.mark.parametrize("pair", [0], indirect=True)
@pytest.mark.parametrize(("release", "branch"), [("2.12.2", "b0"), ("2.56.0", "b2")])
def test_protocol_v0_deepen_drops_the_same_commits_as_gits_server(
    pair, release, branch, monkeypatch
):
    """The boundary comes before the haves. A newer git deepens only the fetched branches."""
    pair.publish([("b1", []), ("b1", [0]), ("b2", [1]), ("b0", []), ("b0", [3])])
    pair.fetch("b1")
    before = pair.fetch("--depth=1", "b0", "b2").commits
    copy = shutil.copytree(pair.client, pair.folder / "other")
    after = pair.fetch("--deepen=1", branch).commits
    use_ref_files(copy)
    use_ref_files(pair.source)
    program = installed(f"git-{release}/bin/git")
    monkeypatch.setitem(ENVIRONMENT, "PATH", f"{program.parent}:{ENVIRONMENT['PATH']}")
    git("-c", "protocol.version=0", "fetch", "--deepen=1", pair.source.as_uri(), branch, cwd=copy)
    theirs = set(git("rev-list", "--all", cwd=copy).stdout.split())
    assert before - after == before - theirs != set()
