"""What a tier costs, and what it saves. Each figure compares two sides that take turns in one run.

    PYTHONPATH=tests python -m bench.tier warm|cold|newcomer|idle [--help]

Each side is a demo of three nodes, and the tier is a folder.
"""

import argparse
import contextlib
import functools
import inspect
import os
import re
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support.demo import Demo
from support.git import WorkTree, git, refs_of
from support.nodes.membership import wipe
from support.waiting import PATIENCE_S, eventually

from bench.newcomer import MIB, timed
from bench.raw_fetch import cpu_seconds, family, pass_by
from bench.tier_rows import copy_repository
from quorepo import Client
from quorepo.cluster.backup.archive.bucket import Bucket

_PATH = "bench/app"
_DOWNLOADS_AT_ONCE = 4


@contextlib.contextmanager
def cluster(folder: Path, *options: str, has_tier: bool = True) -> Iterator[Demo]:
    """The tier is `folder`/tier."""
    folder.mkdir()
    tier = [f"--set=tier.url={(folder / 'tier').as_uri()}"] if has_tier else []
    with Demo(folder / "demo", *tier, *options) as demo:
        if has_tier:
            demo.cli("tier", "enable", "--yes")
        yield demo


def push(demo: Demo, path: str, size_bytes: int, packs: int = 1) -> WorkTree:
    """A new repository whose bytes do not compress."""
    work = WorkTree(Path(tempfile.mkdtemp(dir=demo.directory.parent)))
    work.git("config", "core.compression", "0")
    for number in range(packs):
        work.commit("part", {f"part{number}": os.urandom(size_bytes // packs)})
        work.git("push", "--quiet", demo.url("n1", path), "main", timeout_s=PATIENCE_S)
    return work


def evict(demo: Demo, path: str) -> None:
    with Client(demo.nodes["n1"].grpc, token=demo.token) as client:
        client.tier.evict(path)


def clone_s(demo: Demo, node: str = "n1") -> float:
    with tempfile.TemporaryDirectory(dir=demo.directory.parent) as target:
        words = "clone", "--quiet", "--bare", demo.url(node, _PATH), target
        return timed(lambda: git(*words, timeout_s=PATIENCE_S))


def loads(demo: Demo) -> float:
    return sum(
        map(float, re.findall(r"^quorepo_tier_loads_total\S* (\S+)", demo.metrics("n1"), re.M))
    )


def compare(title: str, turns: int, sides: Mapping[str, Callable[[], float]]) -> None:
    """Prints the median ratio of the first side's seconds to the second's. Turn 0 warms up."""
    seconds: dict[str, list[float]] = {name: [] for name in sides}
    for turn in range(turns + 1):
        for name in list(sides)[:: -1 if turn % 2 else 1]:
            seconds[name].append(sides[name]())
    first, second = (one[1:] for one in seconds.values())
    ratios = [a / b for a, b in zip(first, second, strict=True)]
    each = ", ".join(f"{name} {statistics.median(one[1:]):.3f} s" for name, one in seconds.items())
    print(
        f"{title}: {each}; ratio {statistics.median(ratios):.3f} "
        f"({min(ratios):.2f} to {max(ratios):.2f} in {turns} turns)",
        flush=True,
    )


def warm(root: Path, mib: int = 1, turns: int = 200) -> None:
    """Pushes of one commit and clones of a stored repository, with the tier on and off."""
    with cluster(root / "on") as on, cluster(root / "off", has_tier=False) as off:
        demos = {"on": on, "off": off}
        works = {name: push(demo, _PATH, mib * MIB) for name, demo in demos.items()}
        evict(on, _PATH)  # stores it; the first clone loads it

        def push_s(name: str, leader: str) -> float:
            works[name].commit("small", {"small": os.urandom(1000)})
            url = demos[name].url(leader, _PATH)
            return timed(lambda: works[name].git("push", "--quiet", url, "main"))

        leaders = {name: demo.leader(1) for name, demo in demos.items()}
        clones = {name: functools.partial(clone_s, demos[name], leaders[name]) for name in demos}
        compare("warm clone", turns, clones)
        pushes = {name: functools.partial(push_s, name, leaders[name]) for name in demos}
        compare("push", turns, pushes)


def cold(root: Path, mib: int = 128, turns: int = 6) -> None:
    """A cold clone, next to a plain download of its packs and then a warm clone."""
    # Otherwise the clone's answer would come from a cache, and need no pack.
    uncached = (f"--set=limits.fetch_{one}_bytes_max=0" for one in ("cache", "replies"))
    with cluster(root / "on", *uncached) as demo:
        push(demo, _PATH, mib * MIB, packs=4)
        evict(demo, _PATH)
        bucket = Bucket((root / "on/tier").as_uri())

        def cold_s() -> float:
            evict(demo, _PATH)
            before, seconds = loads(demo), clone_s(demo)
            assert loads(demo) == before + 1
            return seconds

        def download(target: Path) -> None:
            def one(name: str) -> None:
                (target / Path(name).name).write_bytes(bucket.get(name))

            with ThreadPoolExecutor(_DOWNLOADS_AT_ONCE) as pool:
                list(pool.map(one, (piece.name for piece in bucket.listing("packs"))))

        def by_hand_s() -> float:
            before = loads(demo)
            with tempfile.TemporaryDirectory(dir=root) as target:
                seconds = timed(lambda: download(Path(target))) + clone_s(demo)
            assert loads(demo) == before
            return seconds

        compare(f"{mib} MiB", turns, {"cold": cold_s, "download and warm clone": by_hand_s})


def newcomer(root: Path, mib: int = 32, turns: int = 3) -> None:
    """From the start of an empty node to the end of its first clone, with ten times the data."""

    def serves_s(demo: Demo) -> float:
        demo.wait_until_whole()
        demo.kill("n3")
        wipe(demo, "n3")
        began = time.perf_counter()
        demo.restart("n3")
        # `eventually` would pause for up to half a second.
        while git("ls-remote", demo.url("n3", _PATH), check=False).returncode:
            assert time.perf_counter() < began + PATIENCE_S, "the node does not serve"
            pass_by(0.05)
        return time.perf_counter() - began + clone_s(demo, "n3")

    with cluster(root / "large") as large, cluster(root / "small") as small:
        sides = {}
        for demo, count in ((large, 10), (small, 1)):
            push(demo, _PATH, MIB)
            evict(demo, _PATH)
            for number in range(count):
                shutil.rmtree(push(demo, f"bench/r{number}", mib * MIB).path)
                evict(demo, f"bench/r{number}")
            sides[f"{count * mib} MiB"] = functools.partial(serves_s, demo)
        compare("a new node serves", turns, sides)


def archivers_rest(demo: Demo) -> bool:
    pids = [demo.child_pid(name, "archiver") for name in demo.nodes]
    before = cpu_seconds(pids)
    pass_by(3.0)
    return cpu_seconds(pids) - before < 0.15


def idle(root: Path, repositories: int = 100_000, seconds: int = 60) -> None:
    """The CPU of idle nodes whose repositories are 99 % cold, next to nodes with one repository."""
    with cluster(root / "many") as many, cluster(root / "one") as one:
        for demo in (many, one):
            push(demo, _PATH, 1000)
            evict(demo, _PATH)
            for node in demo.nodes:
                clone_s(demo, node)
        refs = refs_of(many.url("n1", _PATH))
        many.stop()
        paths = copy_repository(many, root / "many/tier", repositories, repositories // 100)
        many.start()
        assert refs_of(many.url("n1", paths[0])) == refs_of(many.url("n2", paths[-1])) == refs
        eventually(lambda: archivers_rest(many), what="the end of the new leader's check")
        with Client(many.nodes["n1"].grpc, token=many.token) as client:
            status = client.tier.status()
        assert status.stored_files == repositories - repositories // 100, status
        assert status.backlog_files == status.lost_files == 0, status

        def used_s() -> list[list[float]]:
            return [[cpu_seconds(family(n.pid)) for n in d.nodes.values()] for d in (many, one)]

        before, began = used_s(), time.monotonic()
        pass_by(seconds)
        after, elapsed = used_s(), time.monotonic() - began
    busiest = []
    for count, then, now in zip((repositories, 1), before, after, strict=True):
        shares = [(b - a) / elapsed for a, b in zip(then, now, strict=True)]
        print(f"{count:,} repositories: {', '.join(f'{share:.1%}' for share in shares)} of a core")
        busiest.append(max(shares))
    print(f"the busiest node: {busiest[0]:.1%}; ratio {busiest[0] / busiest[1]:.2f}")


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    commands = parser.add_subparsers(required=True)
    for figure in (warm, cold, newcomer, idle):
        command = commands.add_parser(figure.__name__, help=figure.__doc__.replace("%", "%%"))
        command.set_defaults(figure=figure)
        for option in list(inspect.signature(figure).parameters.values())[1:]:
            told = "default: %(default)s"
            command.add_argument(f"--{option.name}", type=int, default=option.default, help=told)
    options = vars(parser.parse_args())
    with tempfile.TemporaryDirectory(prefix="quorepo-bench-") as name:
        options.pop("figure")(Path(name), **options)


if __name__ == "__main__":
    main()
