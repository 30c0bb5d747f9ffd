"""How long a quiet tenant waits while other tenants put a heavy load on the same node.

    PYTHONPATH=tests python -m bench.tenants [--seconds 12] [--tenants accounts|minted] [LOAD ...]

One node has the default configuration. The tenants have accounts of their own, or tokens that one
account has minted for them.
"""

import argparse
import asyncio
import contextlib
import dataclasses
import itertools
import random
import shutil
import socket
import statistics
import tempfile
import threading
import time
import uuid
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support.demo import Demo
from support.git import WorkTree, git, use_ref_files
from support.http_backend import backend
from support.waiting import eventually
from support.webhook_receiver import SECRET, receiving

import quorepo
from quorepo import aio, errors
from quorepo.types import FileAction, Signature

_ALLOWED = [
    f"--set={section}.{key}=true"
    for section in ("callbacks", "imports")
    for key in ("allow_http", "allow_private")
]
_WHO = Signature("A U Thor", "author@example.com")
_PROBES = ("push", "clone", "webhook", "mirror")
_BUSY_TENANTS = 2


@dataclasses.dataclass
class Tenant:
    folder: str
    token: str
    client: quorepo.Client  # with that token
    owner: quorepo.Client  # adds its webhooks and mirrors, which no minted token may


class Bench:
    """A node, its tenants, and the servers that it sends to."""

    def __init__(self, stack: contextlib.ExitStack, is_minted: bool, base_port: int | None) -> None:
        self.stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.demo = stack.enter_context(
            Demo(self.folder / "demo", *_ALLOWED, nodes=1, base_port=base_port)
        )
        self._admin = self.client(self.demo.token)
        self._platform = self._account("platform", "tenants/") if is_minted else ""
        self.quiet = self._tenant("quiet")
        self.busy = [self._tenant(f"busy{number}") for number in range(_BUSY_TENANTS)]
        self._prepare_probes()

    def client(self, token: str) -> quorepo.Client:
        client = quorepo.Client(self.demo.nodes["n1"].grpc, token=token, timeout_s=120)
        return self.stack.enter_context(client)

    def url(self, tenant: Tenant, path: str) -> str:
        return self.demo.url("n1", path).replace(f"admin:{self.demo.token}", f"x:{tenant.token}")

    def _account(self, name: str, folder: str) -> str:
        token = self._admin.users.add(name).token
        self._admin.access.grant(name, "admin", folder)
        return token

    def _tenant(self, name: str) -> Tenant:
        folder = f"tenants/{name}/"
        owner = self.client(token := self._platform or self._account(name, folder))
        if self._platform:
            token = owner.access.mint_token(folder, write=True, as_name=name).token
        return Tenant(folder, token, self.client(token), owner)

    def _prepare_probes(self) -> None:
        self._work, path = WorkTree(self.folder / "work"), f"{self.quiet.folder}app"
        self._url, self._arrived = self.url(self.quiet, path), {}
        receiver = self.stack.enter_context(receiving())
        receiver.status = lambda body: self._arrived.setdefault(body["after"], time.time()) and 202
        git("init", "--quiet", "--bare", str(copy := self.folder / "copy.git"))
        git("config", "http.receivepack", "true", cwd=copy)
        use_ref_files(copy)
        self._mirrored = copy / "refs/heads/main"
        self.quiet.client.repositories.create(path, default_branch="main")
        self.quiet.owner.webhooks.add(path, receiver.url, secret=SECRET)
        server = self.stack.enter_context(backend(self.folder))
        self.quiet.owner.mirrors.add(path, server.url(copy.name), "push")
        self.probe()  # starts the processes that an idle node keeps

    def probe(self) -> tuple[float, ...]:
        """The seconds of `_PROBES`. Webhook and mirror count from the push's answer."""
        oid, began = self._work.commit(uuid.uuid4().hex), time.time()
        self._work.git("push", "--quiet", self._url, "main", timeout_s=300)
        pushed, ref = time.time(), self._mirrored
        eventually(lambda: oid in self._arrived, what="the webhook")
        eventually(lambda: ref.exists() and ref.read_text().strip() == oid, what="the mirror")
        cloning = time.time()
        git("clone", "--quiet", self._url, str(clone := self.folder / "clone"), timeout_s=300)
        cloned = time.time()
        shutil.rmtree(clone)
        sent = self._arrived[oid], ref.stat().st_mtime
        return pushed - began, cloned - cloning, *(max(0.0, at - pushed) for at in sent)

    def probes(self, seconds: float) -> list[tuple[float, ...]]:
        """The times of each of `_PROBES`."""
        found, end = [], time.monotonic() + seconds
        while time.monotonic() < end:
            found.append(self.probe())
            time.sleep(random.uniform(0, 0.2))  # out of step with the node's timers
        return list(zip(*found, strict=True))


def _commit(tenant: Tenant, path: str, branch: str, files: dict[str, bytes]) -> None:
    actions = [FileAction("write", name, content) for name, content in files.items()]
    tenant.client.operations.commit_files(path, branch, actions, message="write", author=_WHO)


@contextlib.contextmanager
def _repeating(bench: Bench, call: Callable[[Tenant, aio.Client, str], Awaitable]) -> Iterator:
    """Each busy tenant has three calls under way, each for a new branch."""
    ended, endpoint = threading.Event(), bench.demo.nodes["n1"].grpc

    async def repeat(tenant: Tenant) -> None:
        async with aio.Client(endpoint, token=tenant.token, timeout_s=600) as client:
            while True:
                with contextlib.suppress(errors.MergeConflict):
                    await call(tenant, client, f"refs/heads/{uuid.uuid4().hex}")

    async def until_ended() -> None:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(repeat(tenant)) for tenant in bench.busy * 3]
            await asyncio.to_thread(ended.wait)
            for task in tasks:
                task.cancel()

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(asyncio.run, until_ended())
        try:
            yield
        finally:
            ended.set()
    running.result()


def merges(bench: Bench) -> contextlib.AbstractContextManager:
    """Of 30 files with 30,000 lines, which both sides have reordered."""
    lines = [b"entry %d\n" % number for number in range(30_000)]
    for tenant in bench.busy:
        tenant.client.repositories.create(path := f"{tenant.folder}merged", default_branch="main")
        for branch in ("main", "left", "right"):
            _commit(
                tenant, path, branch, {f"{k}": b"%d\n" % k + b"".join(lines) for k in range(30)}
            )
            random.shuffle(lines)
    return _repeating(
        bench,
        lambda tenant, client, ref: client.operations.merge(
            f"{tenant.folder}merged", "left", "right", author=_WHO, to_ref=ref
        ),
    )


def patches(bench: Bench) -> contextlib.AbstractContextManager:
    """Of 41 MB, which add 100 files."""
    lines = b"".join(b"+entry %d\n" % number for number in range(100_000, 129_300))
    head = b"diff --git a/%d b/%d\nnew file mode 100644\n--- /dev/null\n+++ b/%d\n"
    patch = b"".join(head % (k, k, k) + b"@@ -0,0 +1,29300 @@\n" + lines for k in range(100))
    for tenant in bench.busy:
        tenant.client.repositories.create(path := f"{tenant.folder}patched", default_branch="main")
        _commit(tenant, path, "main", {"README": b"x"})
    return _repeating(
        bench,
        lambda tenant, client, ref: client.operations.apply_patch(
            f"{tenant.folder}patched", "main", patch, message="patch", author=_WHO, to_ref=ref
        ),
    )


def _silent_server(stack: contextlib.ExitStack) -> str:
    """The URL of a server that takes connections and never answers."""
    server = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=4096))
    return f"http://127.0.0.1:{server.getsockname()[1]}"


@contextlib.contextmanager
def webhooks(bench: Bench) -> Iterator[None]:
    """200 webhooks to four silent servers, and a push into each of 32 repositories below them."""
    with contextlib.ExitStack() as stack:
        servers = itertools.cycle([_silent_server(stack) for _ in range(4)])
        for tenant in bench.busy:
            folders = [f"{tenant.folder}hooked/{'sub/' * depth}" for depth in range(4)]
            for number, folder in enumerate(folders * (50 // _BUSY_TENANTS)):
                added = tenant.owner.webhooks.add(
                    folder, f"{next(servers)}/{number}", secret=SECRET
                )
                stack.callback(tenant.owner.webhooks.remove, folder, added.id)
            for number in range(32):
                tenant.client.repositories.create(path := f"{folders[-1]}{number}")
                _commit(tenant, path, "main", {"README": b"x"})
        yield


@contextlib.contextmanager
def mirrors(bench: Bench) -> Iterator[None]:
    """24 push mirrors to four silent servers."""
    with contextlib.ExitStack() as stack:
        servers = itertools.cycle([_silent_server(stack) for _ in range(4)])
        for tenant in bench.busy:
            for number in range(24 // _BUSY_TENANTS):
                tenant.client.repositories.create(path := f"{tenant.folder}mirrored{number}")
                tenant.owner.mirrors.add(path, url := f"{next(servers)}/{path}.git", "push")
                stack.callback(tenant.owner.mirrors.remove, path, url)
        yield


_LOADS = {load.__name__: load for load in (merges, patches, webhooks, mirrors)}


def _report(name: str, times: list[tuple[float, ...]]) -> None:
    cells = (f"{statistics.median(each):.2f} / {max(each):.2f}" for each in times)
    print(f"| {name} | {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("loads", nargs="*", metavar="LOAD", help=", ".join(_LOADS))
    parser.add_argument("--seconds", type=float, default=12, help="of probes beside each load")
    parser.add_argument("--tenants", choices=("accounts", "minted"))
    parser.add_argument("--base-port", type=int)
    options = parser.parse_args()
    if unknown := set(options.loads) - _LOADS.keys():
        parser.error(f"no such load: {', '.join(sorted(unknown))}")
    print(f"| seconds, median / most | {' | '.join(_PROBES)} |\n{'|---' * 5}|")
    for kind in [options.tenants] if options.tenants else ("accounts", "minted"):
        with contextlib.ExitStack() as stack:
            bench = Bench(stack, kind == "minted", options.base_port)
            _report(f"{kind}: idle", bench.probes(options.seconds / 2))
            for name in options.loads or _LOADS:
                with _LOADS[name](bench):
                    _report(f"{kind}: {name}", bench.probes(options.seconds))


if __name__ == "__main__":
    main()
