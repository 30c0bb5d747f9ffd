"""One replica's disk, state and log without threads, and the product's sweep of it."""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from prometheus_client import CollectorRegistry
from simulation.state import WatchedStore

from quorepo.cluster.core_metrics import ClusterMetrics
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.sweep import Retention, Sweeper
from quorepo.cluster.raft.entries import encode_entry
from quorepo.cluster.raft.group_log import GroupLog
from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.raft.votes import VoteFile
from quorepo.cluster.state.tombstone_watch import TombstoneWatch
from quorepo.internal.v1.archive_pb2 import Safeguards
from quorepo.storage.disk.layout import GroupLayout, fsync_dir, fsync_file
from support.state.prepared_states import create_state
from support.state.state_log import Log

GROUP = 1
RETIRED_S = 1000.0
QUARANTINE_S = 100.0


def stage_pack(
    layout: GroupLayout, digest: bytes, pack: bytes = b"pretended", index: bytes = b"pretended"
) -> None:
    """A pack arrives in quarantine, durably."""
    for path, data in zip(layout.quarantine_paths(digest), (pack, index), strict=True):
        temporary = path.with_suffix(".new")
        temporary.write_bytes(data)
        fsync_file(temporary)
        temporary.rename(path)
    fsync_dir(layout.quarantine)


class SweptReplica:
    """Stands in for the Raft host as far as the sweep asks."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.layout = GroupLayout(folder, GROUP)
        create_state(self.layout)
        self.log = Log(GROUP)
        self.log.noop()  # the founding entry, which is in every journal
        self.wanted: frozenset[bytes] = frozenset()
        self.pause = None
        self.writes_base: Callable[[int], bool] = lambda group: False
        self.waits: dict[Any, Any] = {}
        self.later_s = 0.0
        self.safeguards = Safeguards()
        self.member_needs: int | None = None
        self.is_pinned = False  # a snapshot or the backup needs the whole log
        self.before_last_look: Callable[[], None] = lambda: None
        VoteFile(folder / "vote").store(1, None)
        self.start()

    def start(self) -> None:
        """A process, on what the disk has."""
        self.journal = Journal.open(self.folder / "journal")
        votes = VoteFile(self.folder / "vote")
        self.replica_log = GroupLog(self.journal, GROUP, votes)
        self.store = cast(WatchedStore, WatchedStore.open(self.layout))
        self.stores = {GROUP: self.store}
        self.held = DurablePacks()
        self.tombstones = TombstoneWatch()

    def close(self) -> None:
        self.store.close()
        self.journal.close()

    def write(self, kind: int, entry: Entry) -> None:
        """An entry of `log` comes into the journal; not applied yet."""
        data = encode_entry(kind, entry.time_ms, entry.data)
        self.replica_log.append(data, entry.index, 1)
        self.journal.sync()

    def wait(self, seconds: float) -> None:
        """Both clocks go on: the one of files, and log time."""
        self.later_s += seconds
        self.log.now_ms += int(1000 * seconds)

    # ---- sweeping

    def extents(self) -> Future[Any]:
        first_index = self.journal.first_index(GROUP)
        return self.run_on(GROUP, lambda raft: {GROUP: SimpleNamespace(first_index=first_index)})

    def run_on(self, group: int, action: Callable[[Any], Any]) -> Future[Any]:
        done: Future[Any] = Future()
        if getattr(action, "__name__", "") == "<lambda>":
            self.before_last_look()
        done.set_result(action(SimpleNamespace(group=group, log=self.replica_log)))
        return done

    async def _cut_log(self, group: int, index: int) -> None:
        if not self.is_pinned and index > self.replica_log.first_index:
            self.store.sync()
            self.replica_log.drop_prefix(index, index)

    async def _settled_index(self, group: int) -> int:
        return 0 if self.is_pinned else self.store.sync()

    def new_sweeper(self, *, on=True, **replaced) -> Sweeper:
        """`replaced` has other arguments for the sweeper. Use it in one event loop only."""
        arguments: dict[str, Any] = {
            "host": self,
            "layouts": {GROUP: self.layout},
            "stores": self.stores,
            "locks": {GROUP: asyncio.Lock()},
            "held": self.held,
            "wanted": lambda group: self.wanted,
            "retention": Retention(sweep=on, retired_s=RETIRED_S, quarantine_s=QUARANTINE_S),
            "metrics": ClusterMetrics(CollectorRegistry()),
            "cut_log": self._cut_log,
            "sent": lambda group: frozenset(),
            "pause_left_s": lambda: self.pause.left_s() if self.pause else 0,
            "writes_base": lambda group: self.writes_base(group),
            "settled_index": self._settled_index,
            "safeguards": lambda: self.safeguards,
            "member_pin": lambda extent: self.member_needs,
            "clock": lambda: time.time() + self.later_s,
        }
        return Sweeper(**arguments | replaced)

    def sweep(self, *, on=True, merged=None, replaced_s_max=None) -> int:
        """How many files and folders were removed. `merged` has the arguments of `sweep_merged`."""

        async def run() -> int:
            sweeper = self.sweeper = self.new_sweeper(on=on)
            sweeper._tombstones, sweeper._waits = {GROUP: self.tombstones}, self.waits
            if merged:
                return (await sweeper.sweep_merged(GROUP, *merged))[0]
            removed = await sweeper.sweep(GROUP, replaced_s_max)
            self.waits = sweeper._waits
            return removed

        return asyncio.run(run())
