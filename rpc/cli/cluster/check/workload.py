"""Generates the load of `quorepo cluster check`: pushes and fetches at every tested address.

Each listener has its own tasks, so none can stall another.
"""

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Callable, Sequence

from quorepo.rpc.cli.cluster.check import protocol
from quorepo.rpc.cli.cluster.check.ledger import Branch, Outage, RequestStats, StaleReads
from quorepo.rpc.cli.cluster.check.listeners import Connector, Listener
from quorepo.rpc.cli.cluster.check.protocol import Refused, RequestFailed, WrongData
from quorepo.rpc.cli.common.output import note

_INTERVAL_S = 1.0  # between two pushes through one listener, and between two reads
_QUICK_PUSHES = 3
_SMALL_BYTES = 64
_LARGE_TIMEOUT_S = 600.0
_PROGRESS_INTERVAL_S = 2.0
_POLL_S = 0.1


class Probe:
    """A test client that pushes commits of one size to one server address, and fetches from it."""

    def __init__(
        self, connector: Connector, listener: Listener, branch: Branch, size_bytes: int
    ) -> None:
        self.listener, self.branch, self.size_bytes = listener, branch, size_bytes
        self.pushes, self.reads, self.stale, self.wrong_reads = (
            RequestStats(),
            RequestStats(),
            StaleReads(),
            0,
        )
        self._connector = connector
        self._request = b""  # pushes the branch's last commit
        self._fetched: Counter[Branch] = Counter()

    async def push(self, timeout_s: float, on_acknowledged: Callable[[], None]) -> None:
        """Pushes a new commit to this test client's branch, or retries the previous commit if its
        push is not known to have succeeded.
        """
        branch, was_sent = self.branch, False
        self._prepare()
        floor, began_s = branch.floor, time.monotonic()
        self.pushes.waiting_since_s = min(self.pushes.waiting_since_s, began_s)
        try:
            connection = self._connector.connect(self.listener, "git-receive-pack", timeout_s)
            async with connection as (refs, send):
                # git takes a push's old value from these refs, so stale ones would fail its push.
                tip = branch.observe(protocol.parse_refs(refs))
                self.stale.record({branch: floor}, {branch: tip})
                self._prepare()  # a push with an unknown outcome may have arrived
                was_sent = True
                protocol.check_report(await send(self._request), branch.ref)
        except RequestFailed as error:
            self.pushes.fail(str(error), is_unknown=was_sent and not isinstance(error, Refused))
        else:
            self._request = b""
            branch.acknowledge(len(branch) - 1)
            on_acknowledged()
            self.pushes.succeed(time.monotonic() - began_s)

    def _prepare(self) -> None:
        if self.branch.floor == len(self.branch) - 1:
            parent = self.branch.oid(self.branch.floor)
            oid, self._request = protocol.make_push(self.branch.ref, parent, self.size_bytes)
            self.branch.append(oid)

    async def read(self, branches: Sequence[Branch], timeout_s: float, stats: RequestStats) -> None:
        """Lists the refs at this probe's server address, and fetches and verifies the commits of
        `branches` that it has not fetched before.
        """
        floors, began_s = {one: one.floor for one in branches}, time.monotonic()
        try:
            connection = self._connector.connect(self.listener, "git-upload-pack", timeout_s)
            async with connection as (advertisement, send):
                refs = protocol.parse_refs(advertisement)
                tips = {one: one.observe(refs) for one in branches}
                self.stale.record(floors, tips)
                fetched_before = self._fetched
                if new := [one for one in branches if tips[one] > fetched_before[one]]:
                    request = protocol.make_fetch(
                        [one.oid(tips[one]) for one in new],
                        {one.oid(fetched_before[one]) for one in new},
                    )
                    commits = {
                        one.oid(n + 1) for one in new for n in range(fetched_before[one], tips[one])
                    }
                    await asyncio.to_thread(protocol.check_pack, await send(request), commits)
                    self._fetched |= Counter(tips)
        except RequestFailed as error:
            if isinstance(error, WrongData):
                self.wrong_reads += 1
            stats.fail(str(error) if stats is self.reads else f"{self.listener}: {error}")
        else:
            stats.succeed(time.monotonic() - began_s)


class Workload:
    """The pushes and fetches of one run of `quorepo cluster check`.

    Without a duration, each listener gets a few pushes, or stops at a failure.
    """

    def __init__(
        self,
        connector: Connector,
        listeners: Sequence[Listener],
        large_bytes: dict[Listener, int],
        root: bytes,
        *,
        duration_s: float | None,
        timeout_s: float,
    ) -> None:
        self.probes = [
            Probe(connector, one, Branch(f"check-{number}", root), _SMALL_BYTES)
            for number, one in enumerate(listeners)
        ]
        self.large = [
            Probe(connector, one, Branch(f"large-{number}", root), size_bytes)
            for number, (one, size_bytes) in enumerate(large_bytes.items())
        ]
        self.outage = Outage([one.pushes for one in self.probes])
        places: dict[str, list[RequestStats]] = {}
        for one in self.probes:
            places.setdefault(one.listener.node or one.listener.address, []).append(one.pushes)
        self.outages = {place: Outage(pushes) for place, pushes in places.items()}
        self.duration_s, self._timeout_s = duration_s, timeout_s
        self._acknowledged = asyncio.Event()
        self._is_writing = True

    async def run(self, is_interrupted: Callable[[], bool]) -> None:
        """Runs the test pushes and fetches until they are done, or `is_interrupted` is true."""
        work = asyncio.create_task(self._work())
        while not work.done():
            if is_interrupted() and not work.cancelling():
                work.cancel()
            await asyncio.wait([work], timeout=_POLL_S)
        if not work.cancelled():
            work.result()

    async def _work(self) -> None:
        large_s = max(self._timeout_s, _LARGE_TIMEOUT_S)
        for large in self.large:  # first and alone, so that it distorts no latency or outage
            note(f"pushing {large.size_bytes:,} bytes through {large.listener}")
            await large.push(large_s, lambda: None)
            for one in self.probes:
                if large.pushes.ok and one.listener.protocol == "http":
                    note(f"fetching them through {one.listener}")
                    await one.read([large.branch], large_s, large.reads)
        began_s = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            progress = tasks.create_task(self._show_progress(began_s))
            for one in self.probes:
                tasks.create_task(self._keep_reading(one))
            try:
                await asyncio.wait(
                    [tasks.create_task(self._keep_pushing(one, began_s)) for one in self.probes]
                )
            finally:
                self._is_writing = False
                self._after_push()
                progress.cancel()

    async def _keep_pushing(self, probe: Probe, began_s: float) -> None:
        next_s = began_s + _INTERVAL_S * self.probes.index(probe) / len(self.probes)
        is_done = False
        while not is_done:
            await asyncio.sleep(next_s - time.monotonic())
            next_s = time.monotonic() + _INTERVAL_S
            await probe.push(self._timeout_s, self._after_push)
            if self.duration_s is None:
                is_done = probe.pushes.is_failing or probe.pushes.ok == _QUICK_PUSHES
            else:
                is_done = max(next_s, time.monotonic()) >= began_s + self.duration_s

    def _after_push(self) -> None:
        for outage in (self.outage, *self.outages.values()):
            outage.update(time.monotonic())
        self._acknowledged.set()
        self._acknowledged.clear()

    async def _keep_reading(self, probe: Probe) -> None:
        while True:
            if self._is_writing:  # a read is most likely to be stale right after a push
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_INTERVAL_S):
                        await self._acknowledged.wait()
            is_last, next_s = not self._is_writing, time.monotonic() + _INTERVAL_S
            await probe.read([one.branch for one in self.probes], self._timeout_s, probe.reads)
            if is_last or (self.duration_s is None and probe.reads.is_failing):
                return
            await asyncio.sleep(next_s - time.monotonic())

    async def _show_progress(self, began_s: float) -> None:
        while self.duration_s is not None:
            await asyncio.sleep(_PROGRESS_INTERVAL_S)
            now_s, pushes = time.monotonic(), [one.pushes for one in self.probes]
            line = (
                f"{min(now_s - began_s, self.duration_s):.0f} of {self.duration_s:.0f} s: "
                f"{sum(one.ok for one in pushes)} pushes acknowledged, "
                f"{sum(one.failed for one in pushes)} failed, "
                f"{sum(one.unknown for one in pushes)} unknown, "
                f"{sum(one.stale.count() for one in self.probes)} stale reads"
            )
            stuck = [
                str(one.listener)
                for one in self.probes
                if one.pushes.is_failing or now_s - one.pushes.waiting_since_s > _INTERVAL_S
            ]
            note(f"{line}; waiting for {', '.join(stuck)}" if stuck else line)
