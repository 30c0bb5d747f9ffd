"""Three nodes without faults and without free CPU: none may be treated as hung or unfit.

    PYTHONPATH=tests python -m chaos.full_load [--seconds 1200] [--burners N]

Clients make small and large pushes, and repack, while other processes burn the remaining CPU time.
Exit status 1 if a process was killed or restarted, a leader handed over, an acknowledged push is
missing, or one kind of work never succeeded. Elections after missed heartbeats are only reported.
"""

import argparse
import collections
import contextlib
import itertools
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support.demo import Demo
from support.git import WorkTree, refs_of
from support.waiting import eventually

_FORBIDDEN = re.compile(
    "killing a hung process|process ended, restarting|worker died|transferring leadership"
)
_BURNER = (
    "from quorepo.storage.processes.process import die_with_parent\n"
    "die_with_parent()\nwhile True: pass"
)
_TIMEOUT_S = 600
_LARGE_PUSHES_MAX = 40  # spread over the run, which bounds its disk space
_PUSHES_PER_REPACK = {"small": 20, "large": 2}


@contextlib.contextmanager
def burning(count: int) -> Iterator[None]:
    """Keeps `count` processes computing during the block."""
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            burner = stack.enter_context(subprocess.Popen([sys.executable, "-c", _BURNER]))
            stack.callback(burner.kill)
        yield


class Client:
    """Pushes new branches through all nodes in turn, and repacks its repositories."""

    def __init__(self, demo: Demo, folder: Path, kind: str, size: int, interval_s: float) -> None:
        self._demo, self._folder = demo, folder
        self._kind, self._size, self._interval_s = kind, size, interval_s
        self._acknowledged: dict[str, dict[str, str]] = collections.defaultdict(dict)
        self.counts: collections.Counter[str] = collections.Counter()

    def run(self, ends_at: float) -> None:
        per_repack = _PUSHES_PER_REPACK[self._kind]
        turns = enumerate(itertools.cycle(self._demo.nodes))
        while (began := time.monotonic()) < ends_at:
            number, node = next(turns)
            path = f"{self._folder.name}-{number // (2 * per_repack)}"
            self._push(node, path, f"refs/heads/b{number}")
            if (number + 1) % per_repack == 0:
                command = ("repo", "optimize", path, f"--timeout={_TIMEOUT_S}s")
                ended = self._demo.cli(*command, node=node, check=False, timeout_s=2 * _TIMEOUT_S)
                self._count("repacks", ended)
            time.sleep(max(0, min(began + self._interval_s, ends_at) - time.monotonic()))

    def lost(self) -> list[str]:
        """Returns the acknowledged branches that the cluster lacks."""
        lost = []
        for path, refs in self._acknowledged.items():
            found = eventually(lambda path=path: refs_of(self._demo.url("n1", path)))
            lost += [f"lost: {path} {ref}" for ref, oid in refs.items() if found.get(ref) != oid]
        return lost

    def _push(self, node: str, path: str, ref: str) -> None:
        tree = WorkTree(self._folder)
        commit = tree.commit(ref, {"file": os.urandom(self._size)})
        url = self._demo.url(node, path)
        ended = tree.git("push", url, f"HEAD:{ref}", check=False, timeout_s=_TIMEOUT_S)
        self._count(f"{self._kind} pushes", ended)
        if ended.returncode == 0:
            self._acknowledged[path][ref] = commit
        shutil.rmtree(self._folder)

    def _count(self, work: str, ended: subprocess.CompletedProcess[str]) -> None:
        self.counts[f"failed {work}" if ended.returncode else work] += 1
        if ended.returncode:
            print(f"one of the {work} failed: {ended.stderr.strip()}", flush=True)


def soak(
    root: Path, seconds: float, burners: int, large_bytes: int, *, is_plain: bool
) -> list[str]:
    """Runs the load, and returns the violations."""
    (root / "archive").mkdir()
    settings = () if is_plain else ("workers.fronts=1", f"backup.url=file://{root}/archive")
    with Demo(root / "demo", *(f"--set={one}" for one in settings)) as demo:
        demo.wait_until_whole()
        starts = {log: log.stat().st_size for log in (root / "demo/logs").iterdir()}
        assert any("msg=leading" in log.read_text() for log in starts), "Raft's log is elsewhere"

        clients = [Client(demo, root / f"small{n}", "small", 3000, 0) for n in range(2)]
        clients += [Client(demo, root / "large", "large", large_bytes, seconds / _LARGE_PUSHES_MAX)]
        ends_at = time.monotonic() + seconds
        with burning(burners), ThreadPoolExecutor(len(clients)) as threads:
            list(threads.map(lambda client: client.run(ends_at), clients))
        load = os.getloadavg()[0]

        lost = [ref for client in clients for ref in client.lost()]
        # Before the stop, at which leaders do hand over.
        logged = "".join(log.read_bytes()[start:].decode() for log, start in starts.items())

    counts = sum((client.counts for client in clients), collections.Counter())
    print(f"{dict(counts)}; elections won: {logged.count('msg=leading')}; load: {load:.0f}")
    idle = [
        f"no {work}" for work in ("small pushes", "large pushes", "repacks") if not counts[work]
    ]
    return [*filter(_FORBIDDEN.search, logged.splitlines()), *lost, *idle]


def main() -> int:
    """The command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    cores = len(os.sched_getaffinity(0))
    parser.add_argument("--seconds", type=float, default=1200)
    parser.add_argument("--burners", type=int, default=2 * cores, help="default: two for each core")
    parser.add_argument("--large-mib", type=int, default=8, help="the size of a large push")
    parser.add_argument("--plain", action="store_true", help="no fronts and no archivers")
    arguments = parser.parse_args()

    root = Path(tempfile.mkdtemp(prefix="quorepo-chaos-"))
    load = (arguments.seconds, arguments.burners, arguments.large_mib * 2**20)
    if violations := soak(root, *load, is_plain=arguments.plain):
        print(*violations, f"the logs are in {root}/demo/logs", sep="\n")
        return 1
    shutil.rmtree(root)
    print("no process was killed, and no leader handed over")
    return 0


if __name__ == "__main__":
    sys.exit(main())
