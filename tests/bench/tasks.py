"""A task platform on a small and on a large site: fork, mint a token, push, merge, delete.

    PYTHONPATH=tests python -m bench.tasks rate [SIZE...] [--seconds 30] [--rounds 2] [--keep DIR]
    PYTHONPATH=tests python -m bench.tasks cluster [SIZE]
    PYTHONPATH=tests python -m bench.tasks template --template CLONE [--seconds 30] [--rounds 2]

`rate` runs one node for each size, in turns. `cluster` measures a failover, a join and the first
backup on three nodes. Half of a site's repositories are deleted. A million take 32 GB of disk.

The template has one commit. With `--template`, it has the history of a clone's HEAD and 30 later
pushes. `rate` then forks that one, and `template` compares the two.
"""

import argparse
import asyncio
import collections
import contextlib
import http.client
import multiprocessing
import statistics
import tempfile
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

from support import raw_http
from support.demo import Demo, free_base_port
from support.git import WorkTree, git, refs_of
from support.nodes.membership import add_command, readyz, start_newcomer, wait_until_waiting
from support.waiting import eventually
from support.webhook_receiver import SECRET, receiving

from bench import failover
from bench.raw_fetch import anonymous_bytes, cpu_seconds, family
from bench.task_site import MODELS, TASK_REF, TENANTS, OwnPack, path_of, prefill, state_file
from quorepo import Client, types
from quorepo.cluster.core_calls import CoreCalls
from quorepo.internal.v1 import core_pb2

_TEMPLATE = "templates/app"
_REAL_TEMPLATE = "templates/real"
_LATER_PUSHES = 30
_AGENTS = 8
_HOUR_S = 3600
_AUTHOR = types.Signature("Platform", "platform@example.com")
_ALLOWED = ("--set", "callbacks.allow_http=true", "--set", "callbacks.allow_private=true")


class Platform:
    """Runs tasks as a user who administers the folders of all tenants."""

    def __init__(self, demo: Demo, client: Client, template: str = _TEMPLATE) -> None:
        self._template = template
        self._address, self._client = urlsplit(demo.nodes["n1"].http).netloc, client
        head = client.commits.get(template)
        self.tree, self.parent = head.tree_oid, head.oid

    def begin(self, path: str, number: int) -> None:
        """Forks and pushes. The requests are git's, but its processes would take most CPU."""
        self._client.repositories.fork(self._template, path)
        token = self._client.access.mint_token(path, write=True).token
        own = OwnPack.make(self.tree, self.parent, number)
        body = raw_http.commands(f"{raw_http.ZERO} {own.oid.hex()} {TASK_REF}") + own.pack
        headers = {"Authorization": f"Bearer {token}", "Content-Type": raw_http.PUSH_TYPE}
        with contextlib.closing(http.client.HTTPConnection(self._address)) as link:
            link.request("GET", f"/{path}.git/info/refs?service=git-receive-pack", None, headers)
            assert self.parent.encode() in link.getresponse().read()
            link.request("POST", f"/{path}.git/git-receive-pack", body, headers)
            report = raw_http.Answer(link.getresponse()).report()
        assert report == ["unpack ok", f"ok {TASK_REF}"], report

    def run(self, seconds: float) -> int:
        """Returns how many tasks the agents have finished."""
        end_s = time.monotonic() + seconds

        def agent(_: int) -> int:
            done = 0
            while time.monotonic() < end_s:
                name = uuid.uuid4()
                path = f"tasks/t{name.int % TENANTS}/{name}"
                self.begin(path, name.int)
                self._client.operations.merge(
                    path, "main", "task", mode="merge-commit", message="Done", author=_AUTHOR
                )
                self._client.repositories.delete(path)
                done += 1
            return done

        with ThreadPoolExecutor(_AGENTS) as pool:
            return sum(pool.map(agent, range(_AGENTS)))


def _client(demo: Demo, token: str = "") -> Client:
    return Client(demo.nodes["n1"].grpc, token=token or demo.token, timeout_s=120)


@contextlib.contextmanager
def _site(folder: Path, size: int, nodes: int) -> Iterator[Demo]:
    """Yields a prefilled cluster whose nodes were killed. An existing one is reused."""
    folder.mkdir(exist_ok=True)
    record = folder / "port"
    port = int(record.read_text()) if record.exists() else free_base_port(nodes + 1)
    with Demo(folder / "demo", *_ALLOWED, nodes=nodes, base_port=port) as demo:
        demo.wait_until_whole()
        models = None if record.exists() else _make_models(demo, folder)
        with contextlib.ExitStack() as stack:  # all at once, so that no election adds an entry
            for name in demo.nodes:
                stack.enter_context(contextlib.suppress(ProcessLookupError))
                stack.enter_context(demo.frozen(name))
            for name in demo.nodes:
                demo.kill(name)
        if models:
            began_s = time.monotonic()
            for node in demo.nodes.values():
                prefill(node.data_dir, size, *models)
            record.write_text(str(port))
            print(f"prefilled {size:,} in {time.monotonic() - began_s:.0f} s", flush=True)
        yield demo


def _make_models(demo: Demo, folder: Path) -> tuple[list[str], str, str]:
    work = WorkTree(folder / "template")
    work.commit("The template")
    work.git("push", demo.url("n1", _TEMPLATE), "HEAD:refs/heads/main")
    with _client(demo) as admin:
        admin.users.add("platform")
        admin.access.grant("platform", "admin", "tasks/")
        admin.access.grant("platform", "read", _TEMPLATE)
        for scope in ("tasks/", *(f"tasks/t{tenant}/" for tenant in range(TENANTS))):
            quota = ("--max-total-bytes=1TB", "--max-repositories=10000000")
            demo.cli("access", "rule", "set", scope, "*", *quota)
        platform = Platform(demo, admin)
        for path in MODELS:
            platform.begin(path, 0)
        ids = [admin.repositories.get(path).repository_id for path in MODELS]
        admin.repositories.delete(MODELS[1])
    demo.cli("cluster", "verify")  # waits until all replicas have applied everything
    return ids, platform.tree, platform.parent


@contextlib.contextmanager
def _template(demo: Demo, clone: Path | None) -> Iterator[str]:
    """Yields the path of a template with the clone's history, or else of the one-commit one."""
    if clone is None:
        yield _TEMPLATE
        return

    git("-C", str(clone), "push", demo.url("n1", _REAL_TEMPLATE), "HEAD:refs/heads/main")
    with _client(demo) as admin, contextlib.ExitStack() as stack:
        stack.callback(admin.repositories.delete, _REAL_TEMPLATE)
        admin.access.grant("platform", "read", _REAL_TEMPLATE)
        for number in range(_LATER_PUSHES):
            change = types.FileAction("write", "later.txt", b"%d\n" % number)
            admin.operations.commit_files(
                _REAL_TEMPLATE, "main", [change], message="Later", author=_AUTHOR
            )

        def has_tables() -> bool:
            return "\nquorepo_packs_to_derive 0" in demo.metrics("n1")

        eventually(has_tables, timeout_s=_HOUR_S, what="the template's tables are built")
        yield _REAL_TEMPLATE


def _start(demo: Demo, **environment: str) -> float:
    """Starts the killed nodes, and returns the seconds until all are ready."""

    def are_ready() -> bool:
        with contextlib.suppress(OSError):
            return all(readyz(demo, name)[0] == 200 for name in demo.nodes)
        return False

    began_s = time.monotonic()
    for name in demo.nodes:
        demo.restart(name, **environment)
    eventually(are_ready, timeout_s=_HOUR_S, what="all nodes are ready")
    return time.monotonic() - began_s


def _longest_stalls(address: str, core_socket: Path, flag: Path) -> list[float]:
    """Returns the slowest answers of the edge and the core to probes that need only their loops.
    Probes as long as the file `flag` exists."""
    link = http.client.HTTPConnection(address)

    def ask_edge() -> None:
        link.request("GET", "/healthz")
        link.getresponse().read()

    async def longest(probe) -> float:
        worst_s = 0.0
        while flag.exists():
            began_s = time.monotonic()
            await probe()
            worst_s = max(worst_s, time.monotonic() - began_s)
            await asyncio.sleep(0.025)
        return worst_s

    async def both() -> list[float]:
        core, nothing = CoreCalls(core_socket), core_pb2.CoreReadIndexRequest(timeout_ms=60_000)
        await core.connected()
        return await asyncio.gather(
            longest(lambda: asyncio.to_thread(ask_edge)), longest(lambda: core.call(nothing, 60))
        )

    return asyncio.run(both())


def _round(demo: Demo, seconds: float, clone: Path | None) -> dict[str, float]:
    ready_s, node = _start(demo), demo.nodes["n1"]
    with contextlib.ExitStack() as stack:
        token = stack.enter_context(_client(demo)).users.create_token("platform").token
        client = stack.enter_context(_client(demo, token))
        receiver = stack.enter_context(receiving())
        hook = client.webhooks.add("tasks/", receiver.url, secret=SECRET, events=["push"])
        stack.callback(client.webhooks.remove, "tasks/", hook.id)
        prober = stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
        flag = demo.directory.parent / "probing"
        probe = _longest_stalls, urlsplit(node.http).netloc, demo.core_socket("n1"), flag
        flag.touch()
        stack.callback(flag.unlink, missing_ok=True)
        stalls = prober.submit(*probe)
        platform, began_s = Platform(demo, client), time.monotonic()
        platform.begin(f"tasks/t0/{uuid.uuid4()}", 1)
        first_s = time.monotonic() - began_s

        platform = Platform(demo, client, stack.enter_context(_template(demo, clone)))
        warming = platform.run(5)
        began_s, cpu_s = time.monotonic(), cpu_seconds(family(node.pid))
        done = platform.run(seconds)
        took_s, cpu_s = time.monotonic() - began_s, cpu_seconds(family(node.pid)) - cpu_s
        receiver.wait(1 + 2 * (warming + done))  # each push and each merge
        flag.unlink()
        figures = {
            "tasks a second": done / took_s,
            "the node's CPU for a task, ms": 1000 * cpu_s / done,
            "ready after `kill -9`, s": ready_s,
            "the first fork and push after that, s": first_s,
            "state, MB": sum(state_file(node.data_dir, g).stat().st_size for g in (0, 1)) / 1e6,
        }
        for kind, stall_s in zip(("edge", "core"), stalls.result(), strict=True):
            figures[f"{kind}: memory, MiB"] = anonymous_bytes([demo.child_pid("n1", kind)]) / 2**20
            figures[f"{kind}: longest stall, ms"] = 1000 * stall_s
    _check_clone(demo, "n1")
    demo.kill("n1")
    return figures


def _check_clone(demo: Demo, name: str) -> None:
    url = demo.url(name, path_of(2))
    assert TASK_REF in refs_of(url)
    with tempfile.TemporaryDirectory() as folder:
        git("clone", "--config", "transfer.fsckObjects=true", url, folder)


def rate(root: Path, sizes: list[int], seconds: float, rounds: int, clone: Path | None) -> None:
    """Prints the mean of the rounds, and the longest of their stalls."""
    with contextlib.ExitStack() as stack:
        demos = [stack.enter_context(_site(root / str(size), size, 1)) for size in sizes]
        results = [[_round(demo, seconds, clone) for demo in demos] for _ in range(rounds)]
    print("| repositories |", *(f"{size:,} |" for size in sizes))
    for row in results[0][0]:
        merge = max if "longest" in row else statistics.mean
        cells = (merge(one[row] for one in column) for column in zip(*results, strict=True))
        print(f"| {row} |", *(f"{cell:,.1f} |" for cell in cells))


def _cpu_by_process(demo: Demo) -> dict[str, float]:
    used = {kind: cpu_seconds([demo.child_pid("n1", kind)]) for kind in ("edge", "core")}
    return {**used, "all processes": cpu_seconds(family(demo.nodes["n1"].pid))}


def compare_templates(root: Path, clone: Path, seconds: float, rounds: int) -> None:
    """Prints a task's CPU time with each template. They take turns on one node."""
    with contextlib.ExitStack() as stack:
        demo = stack.enter_context(Demo(root / "templates", nodes=1))
        demo.wait_until_whole()
        _make_models(demo, root)
        token = stack.enter_context(_client(demo)).users.create_token("platform").token
        client = stack.enter_context(_client(demo, token))
        real = Platform(demo, client, stack.enter_context(_template(demo, clone)))
        real.run(5)

        totals = {Platform(demo, client): collections.Counter(), real: collections.Counter()}
        for _ in range(rounds):
            for platform, total in totals.items():
                total.subtract(_cpu_by_process(demo))
                total["tasks"] += platform.run(seconds)
                total.update(_cpu_by_process(demo))

    print("| CPU for a task, ms | one commit | real template |")
    for kind in ("edge", "core", "all processes"):
        cells = (1000 * total[kind] / total["tasks"] for total in totals.values())
        print(f"| {kind} |", *(f"{cell:.1f} |" for cell in cells))


@contextlib.contextmanager
def _measured(demo: Demo, what: str) -> Iterator[None]:
    def cpu_s() -> dict[str, float]:
        return {name: cpu_seconds(family(node.pid)) for name, node in demo.nodes.items()}

    began_s, before = time.monotonic(), cpu_s()
    yield
    used = ", ".join(f"{name} {after - before[name]:.0f} s" for name, after in cpu_s().items())
    print(f"{what}: {time.monotonic() - began_s:.0f} s; CPU: {used}", flush=True)


def cluster(root: Path, size: int) -> None:
    """Prints the times of three failovers, a join and the first backup."""
    with _site(root / f"cluster-{size}", size, 3) as demo:
        print(f"three nodes are ready in {_start(demo):.1f} s", flush=True)
        work = WorkTree(demo.directory.parent / "work")
        gaps = [failover.one_run(demo, work, number) for number in range(3)]
        print("from a killed leader to the next push, s:", *(f"{gap:.2f}" for gap in gaps))
        start_newcomer(demo, "n4")
        wait_until_waiting(demo, "n4", "n1")
        with _measured(demo, "n4 joins and votes"):
            demo.cli(*add_command(demo, "n4"), timeout_s=_HOUR_S)
            _check_clone(demo, "n4")
        demo.cli("node", "remove", "n4", "--yes")
        for name in demo.nodes:
            demo.kill(name)
        del demo.nodes["n4"]
        _start(demo, QUOREPO_BACKUP__URL=(demo.directory.parent / "archive").as_uri())
        with _measured(demo, "the first backup"):
            demo.cli("backup", "now", f"--timeout={_HOUR_S}", timeout_s=_HOUR_S)


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=["rate", "cluster", "template"])
    parser.add_argument("sizes", nargs="*", type=int, metavar="SIZE")
    parser.add_argument("--seconds", type=float, default=30, help="of each round")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--keep", type=Path, help="a folder for the sites; `rate` reuses them")
    parser.add_argument("--template", type=Path, metavar="CLONE", help="a local repository")
    given = parser.parse_args()
    if given.part == "template" and not given.template:
        parser.error("`template` needs --template")

    with tempfile.TemporaryDirectory(prefix="quorepo-bench-") as scratch:
        root = (given.keep or Path(scratch)).absolute()
        root.mkdir(exist_ok=True)
        if given.part == "rate":
            sizes = given.sizes or [10_000, 1_000_000]
            rate(root, sizes, given.seconds, given.rounds, given.template)
        elif given.part == "template":
            compare_templates(Path(scratch), given.template, given.seconds, given.rounds)
        else:
            for size in given.sizes or [100_000]:
                cluster(root, size)


if __name__ == "__main__":
    main()
