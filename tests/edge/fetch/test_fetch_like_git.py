"""Fetch requests that no client would think of: what is said before the pack is what git says.

The same random bytes go to this server and to `git upload-pack` over a clone of the repository.
What may differ: once git is ready it acknowledges also commits that it does not have; this server
tells as soon as it looks that a depth leaves nothing, git only when it sends; both are free to be
ready early or late; git since 2.52 acknowledges no parent of what it acknowledged; for
`deepen-not`, git also names ends that it never sends. What `deepen-relative` means for other depths
differs between versions of git: see test_deepening.py.
"""

import random
import re
import subprocess
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.edge import EdgeUnderTest, edge_config, running_edge
from support.git import ENVIRONMENT, git
from support.raw_http import FETCH_TYPE, packet, packets, request
from support.repositories.histories import random_repository

_REQUESTS = 150
_WHOLE = "deepen 2147483647"  # all versions of git agree on what is relative to that
_NOTHING_LEFT = b"no commits selected for shallow requests"
_FAILED = {"an error"}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EdgeUnderTest]:
    with running_edge(edge_config(tmp_path_factory.mktemp("like-git") / "data")) as server:
        yield server


class Asker:
    """Random requests for one repository."""

    def __init__(self, repository: Path, seed: int) -> None:
        self.random = random.Random(seed)
        history = git("rev-list", "--all", "--parents", cwd=repository).stdout.splitlines()
        self.parents = {oid: parents for oid, *parents in map(str.split, history)}
        self.commits = list(self.parents)
        listed = git("for-each-ref", "--format=%(objectname) %(refname)", cwd=repository).stdout
        self.refs = [tuple(line.split()) for line in listed.splitlines()]
        tips = [oid for oid, _ in self.refs]
        peeled = git("rev-parse", *(f"{oid}^{{}}" for oid in tips), cwd=repository).stdout.split()
        self.peeled = dict(zip(tips, peeled, strict=True))

    def some(self, *words: str) -> list[str]:
        return [word for word in words if self.random.random() < 0.5]

    def haves(self) -> list[str]:
        count = self.random.choice([0, 1, 2, 5, 40])
        known = self.random.sample(self.commits, min(count, len(self.commits)))
        return [
            oid if self.random.random() < 0.6 else f"{self.random.getrandbits(160):040x}"
            for oid in known
        ]

    def depth(self) -> list[str]:
        """Where the client's history ends, and where it shall."""
        chance = self.random
        lines = [
            f"shallow {oid}" for oid in chance.sample(self.commits, chance.choice([0, 0, 1, 2]))
        ]
        kind = chance.choice(["", "", f"deepen {chance.randint(1, 6)}", _WHOLE, "not"])
        if kind == "not":
            kind = f"deepen-not {chance.choice(self.refs)[1]}"
        return [*lines, *([kind] if kind else [])]

    def version_0(self) -> tuple[bytes, bool]:
        """A request, and whether its client is done."""
        chance, depth = self.random, self.depth()
        features = self.some("thin-pack", "ofs-delta", "no-progress", "include-tag")
        if _WHOLE in depth:
            features += self.some("deepen-relative")
        features.append(chance.choice(["multi_ack_detailed", "multi_ack"]))
        features += chance.choice([["side-band-64k"], ["side-band"], []])
        wants = [oid for oid, _ in chance.sample(self.refs, 2)]
        lines = [f"want {wants[0]} {' '.join(features)}", f"want {wants[1]}", *depth]
        done = chance.random() < 0.5
        haves = [f"have {oid}" for oid in self.haves()]
        body = b"".join(packet(line.encode() + b"\n") for line in lines) + b"0000"
        body += b"".join(packet(line.encode() + b"\n") for line in haves)
        return body + (packet(b"done\n") if done else b"0000"), done

    def version_2(self) -> tuple[bytes, bool]:
        """The same."""
        chance, depth = self.random, self.depth()
        lines = self.some("thin-pack", "ofs-delta", "include-tag", "wait-for-done", "sideband-all")
        if _WHOLE in depth:
            lines += self.some("deepen-relative")
        for oid, name in chance.sample(self.refs, 2):
            lines.append(f"want {oid}" if chance.random() < 0.7 else f"want-ref {name}")
        done = chance.random() < 0.5
        lines += [*depth, *(f"have {oid}" for oid in self.haves()), *(["done"] if done else [])]
        head = packet(b"command=fetch") + packet(b"object-format=sha1") + b"0001"
        return head + b"".join(packet(line.encode() + b"\n") for line in lines) + b"0000", done

    def implied(self, body: bytes) -> set[str]:
        """What git leaves out of version 2 since 2.52: acknowledgements of parents of others."""
        haves = {oid.decode() for oid in re.findall(rb"have ([0-9a-f]{40})", body)}
        return {f"ACK {p}" for oid in haves for p in self.parents.get(oid, ()) if p in haves}

    def unsent_ends(self, body: bytes, said: set[str]) -> set[str]:
        """The `shallow` lines of an answer whose commits lie behind other ends."""
        asked = [line.split()[:2] for line in re.findall(r"(?:want|shallow).*", body.decode())]
        told = [line.split()[:2] for line in said if line.startswith(("shallow ", "unshallow "))]
        ends = {oid for word, oid in asked + told if word == "shallow"}
        opened = {oid for word, oid in told if word == "unshallow"}
        tips = {name: oid for oid, name in self.refs}
        wants = [tips.get(name, name) for word, name in asked if word.startswith("want")]
        pending, reached = [*map(self.peeled.get, wants), *opened], set()
        while pending:
            if (oid := pending.pop()) in self.parents and oid not in reached:
                reached.add(oid)
                pending += self.parents[oid] if oid not in ends - opened else []
        return {f"shallow {oid}" for oid in ends - reached}

    def said(self, answer: bytes, *, done: bool) -> set[str]:
        """The lines before the pack, whether in bands or not."""
        found: set[str] = set()
        while answer and not answer.startswith(b"PACK"):
            length = max(4, int(answer[:4], 16))
            line, answer = answer[4:length], answer[length:]
            if line[:1] == b"\2" or line == b"\1":
                continue
            if line[:1] == b"\3" or line.startswith(b"ERR "):
                return _FAILED
            text = line.removeprefix(b"\1").rstrip(b"\n")
            if text.startswith(b"PACK"):
                break
            found.add(text.decode())
        else:
            found |= {"a pack"} if answer else set()
        ready = {line for line in found if line.endswith("ready")}
        unknown = {
            line
            for line in found
            if line.endswith(" continue") and line.split()[1] not in self.commits
        }
        found -= ready | unknown
        return found | ({"ready"} if ready and not done else set())


@pytest.mark.parametrize("version", [0, 2])
@pytest.mark.parametrize("seed", [1, 2])
def test_negotiation_responses_match_git_upload_pack(
    server: EdgeUnderTest, tmp_path: Path, seed: int, version: int
) -> None:
    source = random_repository(tmp_path / "source", seed, 40, "sha1")
    path = f"like-git-{seed}-{version}"
    git("push", "--quiet", "--mirror", server.url(path), cwd=source)
    for option in ("allowReachableSHA1InWant", "allowRefInWant", "allowSidebandAll"):
        git("config", f"uploadpack.{option}", "true", cwd=source)
    asker = Asker(source, seed)
    environment = {**ENVIRONMENT, "GIT_PROTOCOL": f"version={version}"}
    headers = {"Content-Type": FETCH_TYPE, "Git-Protocol": f"version={version}"}
    compared = 0
    for _ in range(_REQUESTS):
        body, done = asker.version_2() if version else asker.version_0()
        answer = request(server, "POST", f"/{path}/git-upload-pack", body, headers)
        assert answer.status == 200
        if _NOTHING_LEFT in answer.body:
            continue
        theirs = subprocess.run(
            ["git", "upload-pack", "--stateless-rpc", str(source)],
            input=body, env=environment, capture_output=True, check=False,
        )  # fmt: skip
        assert theirs.returncode == 0, (body, theirs.stderr)
        ours, expected = (asker.said(a, done=done) for a in (answer.body, theirs.stdout))
        if "ready" in ours ^ expected:
            continue
        if "acknowledgments" in expected:
            expected |= asker.implied(body)
        if b"deepen-not" in body:
            expected -= asker.unsent_ends(body, expected)
        assert ours == expected, body
        compared += 1
    assert compared > _REQUESTS * 0.7


def sent(repository: Path, answer: bytes) -> set[str]:
    """The ids in the pack of an answer of version 2; the deltas in it may build on `repository`."""
    _, found, packfile = answer.partition(b"packfile\n")
    assert found, answer[:500]
    pieces = [piece for piece in packets(packfile) if piece is not None]
    pack = repository / f"{uuid.uuid4().hex}.pack"
    pack.write_bytes(b"".join(piece[1:] for piece in pieces if piece[:1] == b"\1"))
    git("index-pack", str(pack), cwd=repository)
    index = pack.with_suffix(".idx")
    listed = subprocess.run(
        ["git", "show-index", "--object-format=sha1"],
        input=index.read_bytes(),
        capture_output=True,
        check=True,
    )
    index.unlink()
    pack.unlink()
    return {line.split()[1].decode() for line in listed.stdout.splitlines()}


def held_by(repository: Path, lines: list[str]) -> set[str]:
    """What a client has that says these `have` and `shallow` lines."""
    ends = [line.split()[1] for line in lines if line.startswith("shallow ")]
    haves = [line.split()[1] for line in lines if line.startswith("have ")]
    history = ["rev-list", "--objects", *haves, *(f"^{oid}^@" for oid in ends)]
    listed = git(*history, cwd=repository).stdout.splitlines() if haves else []
    for oid in [*ends, *haves]:
        listed += git("rev-list", "--objects", "--no-walk", oid, cwd=repository).stdout.splitlines()
    return {line.split()[0] for line in listed}


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_shallow_fetch_sends_every_object_that_git_sends_unless_the_client_has_it(
    server: EdgeUnderTest, tmp_path: Path, seed: int
) -> None:
    """For clients whose history ends somewhere, and shall end elsewhere."""
    source = random_repository(tmp_path / "source", seed, 40, "sha1")
    path = f"sends-like-git-{seed}"
    git("push", "--quiet", "--mirror", server.url(path), cwd=source)
    for option in ("allowReachableSHA1InWant", "allowFilter"):
        git("config", f"uploadpack.{option}", "true", cwd=source)
    asker = Asker(source, seed)
    headers = {"Content-Type": FETCH_TYPE, "Git-Protocol": "version=2"}
    filters = ["blob:none", "blob:limit=20", "tree:1", "object:type=tree"]
    ours_total = theirs_total = 0
    for _ in range(60):
        chance, lines = asker.random, asker.depth()
        if _WHOLE in lines:
            lines += asker.some("deepen-relative")
        lines += [f"want {oid}" for oid, _ in chance.sample(asker.refs, 2)]
        lines += [f"have {oid}" for oid in chance.sample(asker.commits, chance.choice([0, 1, 3]))]
        if chance.random() < 0.4:
            lines.append(f"filter {chance.choice(filters)}")
        body = packet(b"command=fetch") + packet(b"object-format=sha1") + b"0001"
        body += b"".join(packet(line.encode()) for line in [*lines, "done"]) + b"0000"
        answer = request(server, "POST", f"/{path}/git-upload-pack", body, headers).body
        if _NOTHING_LEFT in answer:
            continue
        theirs = subprocess.run(
            ["git", "upload-pack", "--stateless-rpc", str(source)],
            input=body, env={**ENVIRONMENT, "GIT_PROTOCOL": "version=2"},
            capture_output=True, check=True,
        )  # fmt: skip
        ours, expected = sent(source, answer), sent(source, theirs.stdout)
        assert expected - ours <= held_by(source, lines), lines
        ours_total += len(ours)
        theirs_total += len(expected)
    assert ours_total < theirs_total * 1.1
