"""The CPU that clones cost through each listener of one node, and a clone from a cold disk.

    PYTHONPATH=tests python -m bench.listeners [ROW...] [--mib 128] [--large 8] [--small 60]

Needs `make clients` for nginx. Large clones are only drained. Small clones are those of the real
git, with its handshake and all its requests.
"""

import argparse
import os
import random
import ssl
import statistics
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support.demo import Demo
from support.git import WorkTree, git
from support.nginx import running_nginx, shipped_server
from support.other_clients import ten_commits
from support.ssh import make_key, ssh_command, with_key
from support.waiting import eventually

from bench.background import Idleness
from bench.raw_fetch import Target, fetch_request

_MIB = 1 << 20


class Bench:
    """One node with the repositories `large` and `small`, and nginx in front of it."""

    def __init__(self, root, demo, nginx, arguments):
        self.root, self.demo, self.nginx, self.arguments = root, demo, nginx, arguments
        large, noise = WorkTree(root / "large"), random.Random(1)
        large.git("config", "core.compression", "0")
        large.commit("all", {str(n): noise.randbytes(_MIB // 8) for n in range(arguments.mib * 8)})
        small = ten_commits(root / "small")
        for work in (large, small):
            work.git("repack", "-adbq", "--window=0")
            work.git("push", demo.url("n1", work.path.name), "main", timeout_s=600)
        self.large, self.small = (fetch_request([work.head()]) for work in (large, small))

    def row(self, name, base, nginx=None, *, drain=None):
        """Prints MiB and small clones for each CPU second of the server, and of nginx."""
        certificate = (nginx or self.nginx).certificate
        tls = ssl.create_default_context(cafile=certificate) if "https:" in base else None
        target = Target(name, f"{base}large", time.process_time, tls=tls)
        environment = with_key(self.root / "key") | {"GIT_SSL_CAINFO": str(certificate)}
        edge = self.demo.child_pid("n1", "edge")

        def large():
            size = (drain or target.post)(self.large) / _MIB
            assert size > self.arguments.mib
            return size

        def small():
            with tempfile.TemporaryDirectory(dir=self.root) as copy:
                git("clone", "-q", "--bare", f"{base}small", copy, environment=environment)
            return 1

        def used():
            return [_cpu_s(edge), *([_cpu_s(nginx.pid)] if nginx else [])]

        cells = []
        for work, count in ((large, self.arguments.large), (small, self.arguments.small)):
            work()
            eventually(Idleness(edge))
            before = used()
            amount = sum(work() for _ in range(count))
            rates = (amount / (now - then) for now, then in zip(used(), before, strict=True))
            cells.append("; nginx ".join(f"{rate:,.0f}" for rate in rates))
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


def _cpu_s(pid):
    """The time of a process's living threads, in finer steps than those of /proc/PID/stat."""
    threads = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(each.read_text().split()[0]) for each in threads) / 1e9


def plain(bench):
    bench.row("plain", bench.demo.url("n1", ""))


def proxied(bench):
    bench.row("nginx", f"https://admin:{bench.demo.token}@{bench.nginx.address}/", bench.nginx)


def ssh(bench):
    address = f"ssh://git@{bench.demo.status()['nodes'][0]['ssh']}"
    command = [*ssh_command(bench.root / "key", "SetEnv=GIT_PROTOCOL=version=2"), address]

    def drain(body):
        done = subprocess.run(
            [*command, "git-upload-pack '/large'"], input=body, capture_output=True, check=True
        )
        return len(done.stdout)

    bench.row("ssh", f"{address}/", drain=drain)


def cold(bench):
    """Prints how long small fetches take beside a large clone."""
    large, small = (Target(name, bench.demo.url("n1", name), float) for name in ("large", "small"))
    large.post(bench.large)
    small.post(bench.small)
    packs = bench.demo.nodes["n1"].data_dir.glob("groups/*/repositories/*/objects/pack/*.pack")
    edge = bench.demo.child_pid("n1", "edge")
    accounts = Path(f"/proc/{edge}/io"), Path(f"/proc/{edge}/task/{edge}/io")

    def read_mib():
        return [int(io.read_text().split("read_bytes:")[1].split()[0]) / _MIB for io in accounts]

    with max(packs, key=os.path.getsize).open("rb") as pack, ThreadPoolExecutor() as threads:
        for state in ("warm", "cold"):
            before, times = read_mib(), []
            for _ in range(bench.arguments.large):
                if state == "cold":
                    os.posix_fadvise(pack.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                clone = threads.submit(large.post, bench.large)
                while not clone.done():
                    began = time.perf_counter()
                    small.post(bench.small)
                    times.append((time.perf_counter() - began) * 1e3)
                clone.result()
            read, by_loop = (now - then for now, then in zip(read_mib(), before, strict=True))
            print(
                f"{state}: {len(times)} small fetches, median {statistics.median(times):.1f} ms, "
                f"longest {max(times):.0f} ms; {read:.0f} MiB from disk, {by_loop:.0f} by the loop"
            )


def tls(bench):
    bench.demo.kill("n1")
    with open(next(word for word in bench.demo.nodes["n1"].argv if ".toml" in word), "a") as config:
        config.write(f'[http.tls]\ncertificate_file = "{bench.nginx.certificate}"\n')
        config.write(f'key_file = "{bench.nginx.key}"\n')
    bench.demo.restart("n1")
    bench.demo.wait_until_serving("n1")
    bench.row("tls", bench.demo.url("n1", "").replace("http:", "https:"))


# `tls` comes last, because it changes the node's listener.
ROWS = {"plain": plain, "nginx": proxied, "ssh": ssh, "cold": cold, "tls": tls}


def main():
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"default: {' '.join(ROWS)}")
    parser.add_argument("--mib", type=int, default=128, help="of the large repository")
    parser.add_argument("--large", type=int, default=8, help="large clones of a row")
    parser.add_argument("--small", type=int, default=60, help="small clones of a row")
    arguments = parser.parse_args()
    if unknown := set(arguments.rows) - ROWS.keys():
        parser.error(f"no row {min(unknown)!r}; there are: {' '.join(ROWS)}")
    with tempfile.TemporaryDirectory(prefix="quorepo-bench-") as folder:
        root = Path(folder)
        make_key(root / "key")
        with (
            Demo(root / "demo", "--ssh-key", f"{root}/key.pub", nodes=1) as demo,
            running_nginx(root, shipped_server(demo.nodes["n1"].http.split("//")[1])) as nginx,
        ):
            bench = Bench(root, demo, nginx, arguments)
            for name, row in ROWS.items():
                if name in (arguments.rows or ROWS):
                    row(bench)


if __name__ == "__main__":
    main()
