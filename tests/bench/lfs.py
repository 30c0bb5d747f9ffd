"""Git LFS next to Gitea, with the real git-lfs: one large file, and many small ones.

PYTHONPATH=tests .venv/bin/python -m bench.lfs [--large-mib 1024] [--files 2000] [--turns 3]
"""

from __future__ import annotations

import argparse
import os
import shutil
import statistics
import tempfile
import time
from pathlib import Path

from support.demo import Demo
from support.git import WorkTree
from support.git_lfs import LfsTree
from support.gitea import Gitea

_MIB = 1024 * 1024
_PATIENCE_S = 3600.0


def _filled(path: Path, files: int, size: int) -> LfsTree:
    """New bytes each time, because both servers could skip work for a file that they have."""
    work = LfsTree(path)
    for number in range(files):
        with (path / f"{number}.bin").open("wb") as file:
            for start in range(0, size, _MIB):
                file.write(os.urandom(min(_MIB, size - start)))
    work.git("add", "--all", timeout_s=_PATIENCE_S)
    work.git("commit", "--quiet", "--message=files")
    return work


def _seconds(work: LfsTree, *arguments: str) -> float:
    os.sync()  # Gitea does not sync, and its writes must not fall into the next measurement
    began = time.monotonic()
    work.git(*arguments, timeout_s=_PATIENCE_S)
    return time.monotonic() - began


def _there_and_back(work: LfsTree, up: str, down: str) -> dict[str, float]:
    """Times the transfers alone: neither git's push nor a checkout. git-lfs checks every hash."""
    first = WorkTree(work.path.with_name("first"))
    first.commit("creates the repository")
    first.git("push", up, "main:first")
    upload = _seconds(work, "lfs", "push", up, "main")
    work.git("push", "--no-verify", up, "main")
    clone = LfsTree(work.path.with_name("clone"))
    clone.git("remote", "add", "origin", down)
    clone.git("fetch", "origin")
    download = _seconds(clone, "lfs", "fetch", "origin", "origin/main")
    assert _held(clone) == _held(work), "the download is incomplete"
    for tree in (first, clone):
        shutil.rmtree(tree.path)
    return {"upload": upload, "download": download}


def _held(work: LfsTree) -> set[str]:
    return {file.name for file in (work.path / ".git/lfs/objects").glob("*/*/*")}


def _compare(folder: Path, label: str, files: int, size: int, turns: int) -> None:
    ours, theirs = [], []
    with Demo(folder / "demo") as demo, Gitea(folder / "gitea") as gitea:
        for turn in range(turns):
            work, name = _filled(folder / "work", files, size), f"turn-{turn}"
            up, down = (demo.url(node, name) for node in (demo.leader(1), demo.follower(1)))
            ours.append(_there_and_back(work, up, down))
            theirs.append(_there_and_back(work, gitea.url(name), gitea.url(name)))
            shutil.rmtree(work.path)
    for job in ("upload", "download"):
        our_s, their_s = (statistics.median(one[job] for one in side) for side in (ours, theirs))
        ratio = our_s / their_s
        print(f"| {label} | {job} | {our_s:.2f} | {their_s:.2f} | {ratio:.2f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--large-mib", type=int, default=1024, help="0: no large file")
    parser.add_argument("--files", type=int, default=2000, help="of 100 KB; 0: none")
    parser.add_argument("--turns", type=int, default=3)
    options = parser.parse_args()
    print("| files | job | s | Gitea, s | ratio |\n|---|---|---|---|---|")
    for label, files, size in (
        (f"one of {options.large_mib:,} MiB", 1, options.large_mib * _MIB),
        (f"{options.files:,} of 100 KB", options.files, 100_000),
    ):
        if files and size:
            with tempfile.TemporaryDirectory() as folder:
                _compare(Path(folder), label, files, size, options.turns)


if __name__ == "__main__":
    main()
