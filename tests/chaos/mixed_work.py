"""Everything that users do to repositories, while all kinds of faults hit the nodes.

    PYTHONPATH=tests python -m chaos.mixed_work [--seed N] [--seconds 120] [--owners 3] [--backup]
        [--libraries]

Owners create, push to, commit to, fork, rename, delete, undelete, optimize and prune repositories
of their own, through git and the API. Nodes are killed, restarted and emptied meanwhile, with logs
that are cut every few entries and a sweep that never rests. Each answer is compared with what it
must be; at the end every node is asked for everything, and git's fsck looks at all disks. Watchers
that know nothing but the cluster's events have the same refs then. With --backup, moments of the
run are restored from the archive, and compared with what the nodes had at those moments.
With --libraries, four git libraries push too, and every node must have what they saw acknowledged.
With QUOREPO_WORKERS__FRONTS=2 the nodes have fronts, which are killed too.
"""

import argparse
import os
import random
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support import fronts, node_logs
from support.backup.chronicle import Chronicle
from support.demo import Demo
from support.git import refs_of
from support.load.owner import check_everywhere, employ
from support.load.pusher import LibraryPusher
from support.load.watching import Watcher, check_watchers
from support.nodes.mishaps import Mishaps
from support.nodes.replicas import check_replicas
from support.other_clients import BY_NAME

# Of the nodes' environment.
EAGER = {
    "QUOREPO_RAFT__COMPACTION_ENTRIES_MIN": "30",
    "QUOREPO_RAFT__TRAILING_ENTRIES": "5",
    "QUOREPO_STORAGE__SWEEP_INTERVAL_S": "0.5",
    "QUOREPO_STORAGE__RETIRED_RETENTION_S": "1.0",
    "QUOREPO_STORAGE__CONSOLIDATION_INTERVAL_S": "2.0",
    "QUOREPO_STORAGE__PACKS_MAX": "5",
}
# A node may be asked to import from another one.
IMPORTS = {"QUOREPO_IMPORTS__ALLOW_HTTP": "true", "QUOREPO_IMPORTS__ALLOW_PRIVATE": "true"}
LIBRARIES = ("dulwich", "libgit2", "go-git", "isomorphic-git")


def work(
    folder: Path,
    seed: int,
    seconds: float,
    owners: int,
    *,
    backup: bool = False,
    libraries: bool = False,
) -> None:
    """Raises what went wrong."""
    chronicle = Chronicle(folder, random.Random(seed))
    environment = EAGER | IMPORTS | (chronicle.environment if backup else {})
    with mock.patch.dict(os.environ, environment), Demo(folder / "demo") as demo:
        mishaps = Mishaps(demo, seed)
        names = list(demo.nodes)
        watchers = [Watcher(demo, names), Watcher(demo, names[::-1], forgetful=True)]
        for watcher in watchers:
            watcher.start()
        pushers = [LibraryPusher(demo, BY_NAME[name], folder) for name in LIBRARIES if libraries]
        for pusher in pushers:
            pusher.start()
        people = employ(demo, owners, seed, folder)
        chance = random.Random(seed)
        started = time.monotonic()
        while time.monotonic() < started + seconds and not any(p.failure for p in people):
            chronicle.watch(demo, chance.uniform(0, 6))  # the load between two mishaps
            if fronts.wanted():  # each time, so that a short run has it too
                print(f"{time.monotonic() - started:6.1f} s  {mishaps.kill_front()}", flush=True)
            print(f"{time.monotonic() - started:6.1f} s  {mishaps.happen()}", flush=True)
        for person in people:
            person.finish()
        demo.wait_until_whole()
        check_libraries(demo, pushers)
        check_everywhere(demo, people)
        check_watchers(demo, watchers)
        watched = watchers[0].refs()
        for person in people:
            for path, owned in person.owned.items():
                assert watched[owned.repository_id] == owned.refs, path
                if owned.refs:
                    check_replicas(demo, path, "n1")
        demo.cli("cluster", "verify")
        assert not (alarms := node_logs.take_alarms()), alarms
        if backup:
            chronicle.check(demo, moments=int(seconds))


def check_libraries(demo: Demo, pushers: list[LibraryPusher]) -> None:
    """Stops the pushers. Every node has their acknowledged pushes, and none of the refused ones."""
    for pusher in pushers:
        pusher.wait_for(1)  # it has outlived the faults
        pusher.finish()
    for pusher in pushers:
        print(
            f"{pusher.path}: {len(pusher.acknowledged)} pushes acknowledged, "
            f"{len(pusher.refused)} refused, {len(pusher.unknown)} failed otherwise"
        )
        for name in demo.nodes:
            pusher.check(refs_of(demo.url(name, pusher.path)))


def parser_of(description: str | None) -> argparse.ArgumentParser:
    """With what every such run can be told."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--seconds", type=float, default=120)
    parser.add_argument("--owners", type=int, default=3)
    return parser


def main() -> int:
    """The command line."""
    parser = parser_of(__doc__)
    parser.add_argument("--keep", type=Path, help="a folder for the nodes, that stays")
    parser.add_argument("--backup", action="store_true", help="keep an archive, and restore it")
    parser.add_argument("--libraries", action="store_true", help="needs `make clients`")
    arguments = parser.parse_args()
    print(f"seed {arguments.seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="quorepo-chaos-") as name:
        folder = arguments.keep or Path(name)
        folder.mkdir(parents=True, exist_ok=True)
        work(
            folder,
            arguments.seed,
            arguments.seconds,
            arguments.owners,
            backup=arguments.backup,
            libraries=arguments.libraries,
        )
    return 0


if __name__ == "__main__":
    sys.exit(main())
