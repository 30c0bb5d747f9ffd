"""A repository of Linux's shape, with the default configuration, next to `git http-backend`.

    PYTHONPATH=tests python -m bench.monorepo DIR MILLIONS [STEP...] [--nodes 3] [--without-git]

DIR keeps the data and the rows, so a later run goes on with the steps that are left. During each
step a small repository gets a push every two seconds. git gets bitmaps and a commit-graph in the
step `tables`, in which the node makes its own tables.
"""

import argparse
import functools
import hashlib
import itertools
import json
import shutil
import signal
import sys
import threading
import time
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import support.git
from support.demo import Demo, free_base_port
from support.repositories.packing import PackWriter, git_bytes, object_id

import quorepo
from bench.background import underived
from bench.git_peer import CAREFUL
from bench.histories import lines_of
from bench.linux_like import generate
from bench.raw_fetch import (
    PATIENCE_S,
    Target,
    anonymous_bytes,
    cpu_seconds,
    family,
    fetch_request,
    measure,
)
from bench.streaming_peer import StreamingPeer
from quorepo.storage.packs.packfile import BLOB

_PATH = "bench/linux"
_NOBODY = "0" * 40
git = functools.partial(support.git.git, timeout_s=PATIENCE_S)
_HEAD = """\
| step | s | git, s | CPU, s | git's CPU, s | largest process, MiB | slowest small push, s | elections |
|---|---|---|---|---|---|---|---|"""  # noqa: E501


def _checked_count(answer):
    """The number of objects in a kept answer, whose pack must have the right hash."""
    hasher, head, rest = hashlib.sha1(), b"", b""
    with answer.open("rb") as file:
        while size := int(file.read(4), 16):
            if (line := file.read(max(0, size - 4))).startswith(b"\1"):
                head, rest = head + line[1 : 13 - len(head)], rest + line[1:]
                hasher.update(rest[:-20])
                rest = rest[-20:]
    answer.unlink()
    assert rest == hasher.digest()
    return int.from_bytes(head[8:])


def _wait_until(condition):
    ends = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < ends
        time.sleep(1)


class Steps:
    """Each public method is a step, and returns its row."""

    def __init__(self, root, demo, peer, refs, has_git):
        self._root, self._demo, self._refs = root, demo, refs
        self._ours, self._repository = self._on_node("linux"), root / "peer/linux.git"
        theirs = Target("git", peer.url("linux.git"), lambda: cpu_seconds([peer.pid], own=False))
        self._theirs = theirs if has_git else None
        self._main, self._last = refs["refs/heads/main"], max(self._demo.nodes)

    def _on_node(self, name):
        """Returns a repository at n1, with the CPU of the nodes that run now."""
        pids = [node.pid for node in self._demo.nodes.values()]
        url = self._demo.url("n1", f"bench/{name}")
        return Target("quorepo", url, lambda: sum(cpu_seconds(family(pid)) for pid in pids))

    def _terms(self):
        return sum(group["term"] for group in self._demo.status(timeout_s=120)["groups"])

    def _watch(self, ended):
        small, largest, slowest = self._on_node("small"), 0, 0.0
        while True:
            content, writer, began = uuid.uuid4().bytes, PackWriter(), time.monotonic()
            writer.whole(BLOB, content)
            update = _NOBODY, object_id(BLOB, content).hex(), f"refs/tags/{content.hex()}"
            small.push([update], writer.finish())
            slowest, is_last = max(slowest, time.monotonic() - began), ended.wait(2)
            pids = [pid for node in self._demo.nodes.values() for pid in family(node.pid)]
            largest = max(largest, *(anonymous_bytes([pid]) for pid in pids))
            if is_last:
                return f"{largest / 2**20:,.0f}", f"{slowest:.2f}"

    def _row(self, work, with_git=False):
        peer = with_git and self._theirs  # first, because a node works on after its answer
        theirs = peer and measure(peer, lambda: work(peer))
        terms, ended, ours = self._terms(), threading.Event(), self._on_node("linux")
        with ThreadPoolExecutor() as threads:
            watch = threads.submit(self._watch, ended)
            try:
                own = measure(ours, lambda: work(ours))
            finally:
                ended.set()
        elections, samples = self._terms() - terms, (own, theirs)
        times = [one and getattr(one, unit) for unit in ("wall_s", "cpu_s") for one in samples]
        return [*(f"{one:,.2f}" if one else "" for one in times), *watch.result(), str(elections)]

    def _fetch(self, *request, excess=1.0):
        body, answer, counts = fetch_request(*request), self._root / "answer", []
        row = self._row(lambda target: target.post(body), with_git=True)
        for target in filter(None, (self._ours, self._theirs)):
            target.post(body, answer)
            counts.append(_checked_count(answer))
        assert 0 < counts[-1] <= counts[0] <= excess * counts[-1], counts
        return row

    def _command(self, *words):
        def run(_):
            said = self._demo.cli(*words, "--timeout", str(PATIENCE_S), timeout_s=PATIENCE_S)
            print(said.stdout, file=sys.stderr)

        return self._row(run)

    def _wait_for_tables(self):
        git("ls-remote", self._ours.url)
        _wait_until(lambda: not underived(self._demo.nodes["n1"].data_dir))

    def push(self):
        git("init", "--quiet", "--bare", "--initial-branch=main", str(self._repository))
        for key, value in {**CAREFUL, "uploadpack.allowFilter": "true"}.items():
            git("config", key, value, cwd=self._repository)
        updates = [(_NOBODY, oid, name) for name, oid in self._refs.items()]
        return self._row(lambda to: to.push(updates, self._root / "source.pack"), with_git=True)

    def tables(self):
        row = self._row(lambda _: self._wait_for_tables())
        if self._theirs:
            for words in ("commit-graph write --reachable", "multi-pack-index write --bitmap"):
                git(*words.split(), cwd=self._repository)
        return row

    def clone(self):
        return self._fetch(self._refs.values())

    def blobless(self):
        return self._fetch(self._refs.values(), (), "filter blob:none")

    def shallow(self):
        return self._fetch([self._main], (), "deepen 1")

    def fetch(self):
        return self._fetch([self._main], [self._refs["refs/heads/yesterday"]], excess=1.1)

    def refetch(self):
        """Run it after `fetch`: the answer is new, but the worker has verified its tables."""
        wants = [self._main, self._refs["refs/heads/topic"]]
        return self._fetch(wants, [self._refs["refs/heads/yesterday"]], excess=1.1)

    def commit(self):
        work = self._root / "work.git"
        shutil.rmtree(work, ignore_errors=True)
        git("clone", "--bare", "--depth=1", "--filter=blob:none", self._ours.url, str(work))

        def run(words, stdin=b""):
            return git_bytes(*words.split(), cwd=work, stdin=stdin)

        blob = run("hash-object -w --stdin", b"new\n")
        tree = run("mktree --missing", run("ls-tree main") + b"100644 blob %s\tnew\n" % blob[:40])
        commit = run(f"commit-tree -p main -m new {tree.decode()}")
        pack = run("pack-objects --stdout", commit + tree + blob)
        update = self._main, commit.decode().strip(), "refs/heads/main"
        return self._row(lambda target: target.push([update], pack), with_git=True)

    def merge(self):
        author = quorepo.types.Signature("Ada", "ada@example.org")
        with quorepo.Client(self._demo.nodes["n1"].grpc, token=self._demo.token) as client:
            client.operations.create_branch(_PATH, "merged", "main")
            row = self._row(
                lambda _: client.operations.merge(_PATH, "merged", "topic", author=author)
            )
        git("push", self._ours.url, ":refs/heads/merged", cwd=self._root / "work.git")
        return row

    def browse(self):
        self._demo.cli("access", "grant", "@anyone", "read", _PATH)
        files = lines_of(self._root / "work.git", "ls-tree", "-r", "--name-only", "main")
        file = max(files, key=len)
        pages = ["", "commits/main", *(f"{one}/main/{file}" for one in ("commits", "blame"))]
        urls = [f"{self._demo.nodes['n1'].http}/{_PATH}.git/{page}" for page in pages]
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        return self._row(lambda _: [direct.open(url, timeout=PATIENCE_S).read() for url in urls])

    def replace(self):
        demo, last = self._demo, self._last
        assert last != "n1", "needs three nodes"
        demo.kill(last)
        shutil.rmtree(demo.nodes[last].data_dir)
        for group in (0, 1):  # the kill itself may cause elections
            demo.leader(group)
        demo.restart(last)
        url = demo.url(last, _PATH)
        row = self._row(lambda _: _wait_until(lambda: git("ls-remote", url, check=False).stdout))
        demo.wait_until_whole()
        return row

    def optimize(self):
        row = self._command("repo", "optimize", _PATH)
        self._wait_for_tables()  # or the next step would pay for them
        return row

    def prune(self):
        git("push", self._ours.url, ":refs/heads/topic", cwd=self._root / "work.git")
        return self._command("repo", "prune", "--grace", "0", _PATH)

    def backup(self):
        return self._command("backup", "now", "--base")

    def imported(self):
        assert self._theirs, "imports from git's server"
        return self._command("repo", "import", f"{_PATH}-imported", self._theirs.url)


def main():
    """The command line."""
    steps = [name for name in vars(Steps) if not name.startswith("_")]
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("folder", type=lambda text: Path(text).resolve())
    parser.add_argument("millions", type=float)
    parser.add_argument("steps", nargs="*", metavar="STEP", help=" ".join(steps))
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--without-git", action="store_true")
    asked = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    root, notes = asked.folder, asked.folder / "notes.json"
    (root / "peer").mkdir(parents=True, exist_ok=True)
    if not notes.exists():
        refs = generate(root / "source.pack", asked.millions * 1e6)
        notes.write_text(json.dumps({"refs": refs, "port": free_base_port(3), "rows": {}}))
    kept = json.loads(notes.read_text())
    left = asked.steps or [step for step in steps if step not in kept["rows"]]
    print(_HEAD)
    # Only its own step has a backup, which would otherwise copy each pack beside the other steps.
    for is_backup, group in itertools.groupby(left, "backup".__eq__):
        options = ["--set", f"backup.url={(root / 'archive').as_uri()}"] * is_backup
        options += ["--set", "imports.allow_http=true", "--set", "imports.allow_private=true"]
        demo = Demo(root / "demo", *options, nodes=asked.nodes, base_port=kept["port"])
        with demo, StreamingPeer(root / "peer") as peer:
            run = Steps(root, demo, peer, kept["refs"], not asked.without_git)
            for step in group:
                kept["rows"][step] = row = getattr(run, step)()
                notes.write_text(json.dumps(kept))
                print("|", " | ".join([step, *row]), "|", flush=True)


if __name__ == "__main__":
    main()
