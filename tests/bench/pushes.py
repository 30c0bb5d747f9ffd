"""Measures the CPU of pushes of a real history: one node next to `git receive-pack`.

    PYTHONPATH=tests python -m bench.pushes [--release] PATH

Both get the same requests, each after an advertisement, and neither repacks. They get them again
under rules against large files and against rewriting `main`; git checks the sizes in a hook. The
branch that HEAD names needs about 1,000 commits.
"""

import argparse
import random
import resource
import signal
import sys
import tempfile
import time
from pathlib import Path

from released.mixed import MixedDemo
from released.program import OURS, RELEASES, provide
from support.repositories.packing import git_bytes

from bench.background import settle
from bench.histories import behind, lines_of
from bench.raw_fetch import Target, exact_cpu_seconds, packet

_ZERO = "0" * 40
_MAIN = "refs/heads/main"
_UNREPORTED = "warm-up"
_FILE_BYTES_MAX = 100_000_000
_CONFIG = """[core]
fsync = all
[receive]
autogc = false
fsckObjects = true
[receive "fsck"]
zeroPaddedFilemode = ignore
"""
_HOOK = f"""#!/bin/sh
cut -d' ' -f2 | git rev-list --objects --no-object-names --stdin --not --all |
  git cat-file --buffer --batch-check='%(objectsize)' | awk '$1 > {_FILE_BYTES_MAX} {{ exit 1 }}'
"""


def _push(client, old, new, ref=_MAIN, known=_ZERO):
    """Returns a ref update, and the thin pack that git sends for it."""
    revisions = f"{new}\n" + "".join(f"^{oid}\n" for oid in (old, known) if oid != _ZERO)
    command = "pack-objects", "--revs", "--thin", "--delta-base-offset", "--stdout"
    pack = git_bytes(*command, "--no-use-bitmap-index", cwd=client, stdin=revisions.encode())
    return (old, new, ref), pack


def _commit_with_file(client, model, parent, content):
    """Commits the tree of `model` with one more file."""
    blob = git_bytes("hash-object", "-w", "--stdin", cwd=client, stdin=content).strip()
    entries = git_bytes("ls-tree", model, cwd=client) + b"100644 blob %b\tadded.csv\n" % blob
    tree = git_bytes("mktree", cwd=client, stdin=entries).decode().strip()
    return lines_of(client, "commit-tree", tree, "-p", parent, "-m", f"Like {model}")[0]


def prepare(client):
    """Returns the name and the pushes of each row, in the order of their arrival."""
    line = lines_of(client, "rev-list", "--first-parent", "HEAD")
    rows = []
    at = 10  # the newer commits become the branch that is rebased
    base = line[at]
    for commits, count in (500, 1), (20, 8), (1, 40):
        pushes = []
        for _ in range(count):
            old = at + behind(client, line[at:], commits, spare=8)
            pushes.insert(0, _push(client, line[old], line[at]))
            at = old
        rows.insert(0, (f"{commits} commits" if commits > 1 else "1 commit", pushes))
    rows.insert(0, ("the first", [_push(client, _ZERO, line[at])]))

    pushes, old = [], _ZERO
    for number in range(9):
        tip = base
        for model in reversed(line[:10]):
            tip = _commit_with_file(client, model, tip, b"%d\n" % number)
        pushes.append(_push(client, old, tip, "refs/heads/topic", base))
        old = tip
    rows += [(_UNREPORTED, pushes[:1]), ("a rebase of 10 commits", pushes[1:])]

    chance = random.Random(1)
    record = b"%07d,2024-01-01,station-%03d,%05.1f,valid\n"
    table = [record % (n, chance.randrange(300), chance.gauss(50, 9)) for n in range(470_000)]
    pushes, old = [], base
    for _ in range(6):
        table[chance.randrange(len(table))] = b"corrected\n"
        tip = _commit_with_file(client, base, old, b"".join(table))
        pushes.append(_push(client, old, tip))
        old = tip
    return [*rows, (_UNREPORTED, pushes[:2]), ("one line of a generated 20 MB file", pushes[2:])]


def node_seconds(url, pid, pushes):
    """Returns a node's CPU up to the last answer, without what it uses when idle."""
    node = Target("quorepo", url, lambda: exact_cpu_seconds(pid))
    idle = settle(pid)
    before_s, began = exact_cpu_seconds(pid), time.monotonic()
    for update, pack in pushes:
        node.advertisement(service="git-receive-pack")
        node.push([update], pack)
    return exact_cpu_seconds(pid) - before_s - idle * (time.monotonic() - began)


def git_seconds(peer, pushes, has_rules):
    """Returns the CPU of `git receive-pack`. The first push creates the repository."""
    is_new = not peer.exists()
    if is_new:
        git_bytes("init", "--bare", "--object-format=sha1", str(peer), cwd=peer.parent)
        with (peer / "config").open("a") as config:
            config.write(_CONFIG)
        if has_rules:
            (peer / "hooks").mkdir(exist_ok=True)
            (peer / "hooks/pre-receive").write_text(_HOOK)
            (peer / "hooks/pre-receive").chmod(0o755)
    used_s = -sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    for update, pack in pushes:
        protection = f"receive.denyNonFastForwards={has_rules and _MAIN in update}"
        command = "-c", protection, "receive-pack", "--stateless-rpc", "."
        git_bytes(*command, "--advertise-refs", cwd=peer)
        request = packet(" ".join(update) + "\0report-status") + b"0000" + pack
        report = git_bytes(*command, cwd=peer, stdin=request)
        assert b"ok refs/" in report, report
    used_s += sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    if is_new:
        git_bytes("commit-graph", "write", "--reachable", cwd=peer)
    return used_s


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("path", type=Path)
    parser.add_argument("--release", action="store_true", help="measure the last release instead")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    with tempfile.TemporaryDirectory(prefix="quorepo-bench-") as name:
        root = Path(name)
        options = "--bare", "--shared", "--single-branch", "--no-tags"
        git_bytes("clone", *options, str(arguments.path.resolve()), "client", cwd=root)
        rows = prepare(root / "client")
        program = provide(RELEASES[-1], root) if arguments.release else OURS
        print("| push | CPU: ratio | under rules |")
        with MixedDemo(root / "demo", program, "--set=storage.consolidate=false", nodes=1) as demo:
            with demo.client("n1") as client:
                client.rules.set("ruled/", "main", no_force=True)
                client.rules.set("ruled/", "*", max_file_bytes=_FILE_BYTES_MAX)
            for row, pushes in rows:
                cells = []
                for folder in ("plain", "ruled"):
                    git_s = git_seconds(root / folder, pushes, folder == "ruled")
                    url = demo.url("n1", f"{folder}/app")
                    our_s = node_seconds(url, demo.nodes["n1"].pid, pushes)
                    cells.append(f"{our_s / len(pushes) * 1e3:,.0f} ms: {our_s / git_s:.1f}")
                if row != _UNREPORTED:
                    print("", row, *cells, "", sep=" | ", flush=True)


if __name__ == "__main__":
    main()
