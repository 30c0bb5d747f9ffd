"""How soon a webhook follows the answer to a push, and how many log entries its cursor takes.

    PYTHONPATH=tests python -m bench.webhooks [--seconds 30]

One client pushes to three nodes of this machine, one push after the other.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from pathlib import Path
from typing import Any

from support.demo import Demo
from support.git import WorkTree
from support.webhook_receiver import SECRET, receiving

_ALLOWED = ("--set", "callbacks.allow_http=true", "--set", "callbacks.allow_private=true")


def _directory_index(demo: Demo) -> int:
    return int(max(each["applied_index"] for each in demo.status()["groups"][0]["replicas"]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=30)
    seconds = parser.parse_args().seconds
    answered: dict[str, float] = {}
    arrived: dict[str, float] = {}

    def take(body: dict[str, Any]) -> int:
        arrived.setdefault(body["ref"], time.monotonic())
        return 202

    with (
        tempfile.TemporaryDirectory() as folder,
        Demo(Path(folder, "demo"), *_ALLOWED) as demo,
        receiving() as receiver,
    ):
        receiver.status, work = take, WorkTree(Path(folder, "work"))
        (secret := Path(folder, "secret")).write_text(SECRET)
        demo.cli("webhook", "add", "/", receiver.url, "--secret-file", str(secret))
        work.git("commit", "--quiet", "--allow-empty", "--message", "first")
        work.git("push", "--quiet", demo.url("n1", "app"), "HEAD:refs/heads/main")
        receiver.wait(1)
        first, end = _directory_index(demo), time.monotonic() + seconds
        while time.monotonic() < end:
            ref = f"refs/heads/b{len(answered)}"
            work.git("push", "--quiet", demo.url(f"n{len(answered) % 3 + 1}", "app"), f"HEAD:{ref}")
            answered[ref] = time.monotonic()
        receiver.wait(len(answered) + 1)
        entries = _directory_index(demo) - first
    soon = sum(arrived[ref] - at <= 0.2 for ref, at in answered.items())
    print(f"{len(answered)} deliveries, {soon / len(answered):.1%} within 200 ms")
    print(f"{entries / len(answered):.3f} log entries for each delivery")


if __name__ == "__main__":
    main()
