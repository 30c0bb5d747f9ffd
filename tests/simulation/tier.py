"""The tier of a schedule: its stores, their faults, the operator's expiries, and its rules.

The product's `Expiry` blocks, so it is the caller of the schedule's events: time passes within its
requests. Imitated: the cluster's side of an expiry (tier_releases.py), and a restore, which
registers and then counts on the copies without a mark. cache.py has the side of a node.
"""

import contextlib
import functools
import sqlite3
import types
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, cast

from quorepo.cluster.backup.archive import blob_copies, timelines
from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.tier_store import CLUSTERS, Position, TierStore
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.lookups.tier import has_row, may_release, rows_after, tier_of
from quorepo.cluster.tier import cached_disk, eviction, expiry, loading, uploader
from quorepo.cluster.tier.stores import TierAndArchive
from quorepo.internal.v1 import archive_pb2, log_pb2
from quorepo.storage.errors import QuorepoError, Unavailable
from simulation.bucket import MemoryBucket, SlowBucket
from simulation.cache import CLUSTER, GROUP
from simulation.client import REPOSITORIES
from simulation.events import SimulatedCrash, Violation

if TYPE_CHECKING:
    from simulation.cluster import Cluster
    from simulation.node import Node


class Tier:
    """See the module."""

    def __init__(self, world: Cluster) -> None:
        self._world, self._events, rng = world, world.events, world.rng
        self._rng = rng
        _install(world)
        self._bucket = MemoryBucket(rng)
        self._id = TierStore(cast(Any, self._bucket)).claim(CLUSTER)
        self._bucket.loss_odds = self._bucket.damage_odds = rng.choice((0.0, 0.1))
        self._backup: MemoryBucket | None = None
        if world.setting.membership or rng.random() < 0.5:  # there a last copy may lose its disk
            self._backup = MemoryBucket(rng)
            self._backup.loss_odds = self._bucket.loss_odds
            record = archive_pb2.Timeline(number=1, cluster_id=CLUSTER)
            timelines.claim(Archive(cast(Any, self._backup)), record)
        self._index = 0  # of the newest state that any replica has had
        self._stored: set[bytes] = set()  # its rows
        self._struck: set[bytes] = set()  # whose copies the store has lost or damaged later
        self._lost: set[bytes] = set()
        self._paused: list[log_pb2.Stored] = []
        self._restored: set[str] | None = None  # the copies that a second cluster counts on
        self._expiring: list[bytes] = []
        self._mounts: list[TierStore] = []

    def stores_of_a_life(self) -> TierAndArchive:
        """Some lives begin with an empty mount."""
        is_wrong = not self._world.healed and self._rng.random() < 0.1
        tier = TierStore(cast(Any, MemoryBucket(self._rng) if is_wrong else self._bucket))
        self._mounts.append(tier)
        archive = Archive(cast(Any, self._backup)) if self._backup else None
        section: Any = types.SimpleNamespace(url="memory" if archive else "", key_file=None)
        stores = TierAndArchive(section, section)
        vars(stores).update(tier=tier, _tier=tier, archive=archive, _archive=archive)
        return stores

    # ---- the course of a schedule

    def run(self, seconds: float) -> None:
        """Lets the time pass, with one expiry after the other."""
        events, rng = self._events, self._rng
        end = events.now + seconds
        for action, count in (
            (self._upload, 40),
            (self._evict, 18),
            (self._use, 14),
            (self._strike, rng.choice((0, 8))),
            (self._go_down, rng.choice((0, 2))),
        ):
            for _ in range(count):
                events.after(rng.uniform(2.0, seconds), action)
        while events.now < end:
            events.run(rng.uniform(0.2, 1.5))
            if self._index:
                with contextlib.suppress(QuorepoError):
                    self._expire()
            elif node := self._world.some_node():
                self._world.clients.ask(node, log_pb2.EnableTier(tier_id=self._id))
        self._paused.clear()

    def _upload(self) -> None:
        """A node that has led may still upload."""
        world = self._world
        node = world.leader(GROUP) if self._rng.random() < 0.8 else world.some_node()
        if node and node.cache:
            node.cache.upload()

    def propose_after_a_pause(self, stored: log_pb2.Stored) -> None:
        self._paused.append(stored)
        pause_s = self._rng.random() * self._rng.choice((0.05, 0.05, 12.0))
        self._events.after(pause_s, functools.partial(self._resume, stored))

    def _resume(self, stored: log_pb2.Stored) -> None:
        if stored in self._paused and (node := self._world.some_node()):
            self._paused.remove(stored)
            self._world.clients.ask(node, stored)

    def _evict(self) -> None:
        if (node := self._world.some_node()) and node.cache:
            node.cache.loop.spawn(node.cache.evict(self._rng.choice(REPOSITORIES)))

    def after_eviction(self, node: Node, *, has_cut: bool) -> None:
        """A cut of the log syncs the state, so the power goes more often without one."""

        def cut(life: int) -> None:
            if node.life == life and not self._world.healed:
                node.ended(SimulatedCrash(power=True))

        if self._rng.random() < (0.03 if has_cut else 0.4):
            self._events.after(0.0, functools.partial(cut, node.life))

    def _use(self) -> None:
        if (node := self._world.some_node()) and node.cache:
            seconds = self._rng.uniform(0.01, 2.0)
            node.cache.loop.spawn(node.cache.use(self._rng.choice(REPOSITORIES), seconds))

    def _go_down(self) -> None:
        bucket = self._rng.choice((self._bucket, self._backup or self._bucket))
        bucket.is_down = True
        self._events.after(self._rng.uniform(0.1, 2.0), lambda: setattr(bucket, "is_down", False))

    def _strike(self) -> None:
        """The tier loses or damages a stored pack. Without a backup it only loses one, and only
        while a disk has the pack and nobody evicts: no rule protects from more."""
        alive, sound = self._world.alive(), self._bucket.sound()
        digests = sorted(self._stored - self._struck)
        if not self._backup:
            if any(node.cache and node.cache.is_evicting for node in alive):
                return
            digests = [one for one in digests if any(node.packs.has(one) for node in alive)]
        if not digests:
            return
        self._struck.add(digest := self._rng.choice(digests))
        is_lost = not self._backup or self._rng.random() < 0.5
        self._lost.update([digest] * is_lost)
        for name in (name for name in sound if sound[name] == digest):
            (self._bucket.lose if is_lost else self._bucket.damage)(name)
        self._world.count("tier: copies lost or damaged later")

    # ---- an expiry, and its rivals

    def _expire(self) -> None:
        node = self._world.leader(GROUP)
        if node is None or not node.packs.read(tier_of):
            return
        store = TierStore(cast(Any, SlowBucket(self._bucket, self._before_request)))
        self._expiring = []
        run = expiry.Expiry(store, self._id, expiry.OwnCluster(CLUSTER, self._position, set), 0)
        plan = run.plan(self._rows())
        self._expiring = sorted(plan.files)
        deleted = run.run(plan, self._release)
        self._world.counts["tier: files expired"] += len(deleted)
        self._check_copies()
        for stored in list(self._paused):  # an uploader that saw a deleted copy goes on
            if again := [name for name in stored.names if name in deleted]:
                self._world.clients.push_again(again[0])
                self._events.after(0.3, functools.partial(self._resume, stored))

    def _position(self) -> Position:
        tier = self._replica_at(self._index).packs.read(tier_of)
        return Position(tier.epoch, tier.stored_files)

    def _rows(self) -> Iterator[tuple[bytes, bool]]:
        def read(state: sqlite3.Connection) -> list[tuple[bytes, bool]]:
            now_ms = load_position(state).log_time_ms
            return [
                (name, not (is_stored and may_release(state, name, now_ms, now_ms)))
                for name, is_stored in rows_after(state, b"", 10_000)
            ]

        yield from self._replica_at(self._index).packs.read(read)

    def _release(self, names: Sequence[bytes]) -> list[bytes]:
        command = log_pb2.Release(tier_id=self._id, names=names)
        request = self._world.clients.ask(self._replica_at(0), command)
        for _ in range(30):
            self._events.run(0.05)
            if request.answer is not None and request.answer.HasField("tier"):
                node = self._replica_at(self._world.rules.first_index[GROUP, request.id])
                return node.packs.read(lambda state: [n for n in names if not has_row(state, n)])
        raise Unavailable("the outcome is not known")

    def _replica_at(self, index: int) -> Node:
        nodes = [one for one in self._world.alive() if one.states[GROUP].applied_index >= index]
        if not nodes:
            raise Unavailable("no replica is that far")
        return self._rng.choice(nodes)

    def _before_request(self, request: str) -> None:
        rng = self._rng
        if self._expiring and rng.random() < 0.05:
            self._world.clients.push_again(rng.choice(self._expiring))
            self._events.run(rng.random() * 0.3)
        if self._expiring and self._restored is None and rng.random() < 0.01:
            self._restore()
        self._events.run(rng.random() * 0.02)

    def _restore(self) -> None:
        def forget() -> None:
            self._check_copies()
            self._restored = None
            self._bucket.lose(f"{CLUSTERS}/restored")

        TierStore(cast(Any, self._bucket)).register("restored")
        self._restored = set(self._bucket.sound(marked_too=False))
        self._events.after(2.0, forget)
        self._world.count("tier: restores")

    # ---- the rules

    def lost_copies(self) -> set[bytes]:
        """The stored packs that the tier has lost, and has not got again."""
        return self._lost & self._stored - set(self._bucket.sound().values())

    def note_applied(self, node: Node) -> None:
        """A replica has applied a batch."""
        index, read = node.states[GROUP].applied_index, node.packs.read
        if index <= self._index or not read(tier_of):
            return
        rows = dict(read(lambda state: rows_after(state, b"", 10_000)))
        if any(node.packs.named(one) - rows.keys() for one in REPOSITORIES):
            raise Violation(f"tier: a pack is neither stored nor in the backlog at {index}")
        stored = {name for name, is_stored in rows.items() if is_stored}
        self._world.counts["tier: files stored"] += len(new := stored - self._stored)
        self._index, self._stored = index, stored
        if new:
            self._check_copies()
        if new and node.cache and not self._world.healed:  # before the rows are durable
            node.cache.loop.spawn(node.cache.evict(self._rng.choice(REPOSITORIES)))

    def _check_copies(self) -> None:
        sound = self._bucket.sound()
        if self._stored - self._struck - set(sound.values()):
            raise Violation("tier: a pack counts as stored, and the tier has no sound copy")
        if self._backup and self._stored - set(self._backup.sound().values()):
            raise Violation("tier: a pack counts as stored, and the archive lacks it")
        for name in (self._restored or set()) - sound.keys():
            if not any(digest.hex() in name for digest in self._struck):
                raise Violation("tier: a copy is gone that a restored cluster counts on")

    def heal(self) -> None:
        self._bucket.loss_odds = self._bucket.damage_odds = 0.0
        self._bucket.is_down = (self._backup or self._bucket).is_down = False
        for store in self._mounts:
            store.bucket = cast(Any, self._bucket)

    def check_at_rest(self) -> None:
        """A member can have every pack of every repository, whole."""
        self._check_copies()
        node = self._rng.choice(self._world.members(GROUP))
        assert node.cache is not None
        loads = [node.cache.loop.spawn(node.cache.use(one, 0.0)) for one in REPOSITORIES]
        self._events.run_until(lambda: all(one.done() for one in loads), 15.0, "a load ends")
        self._events.run(0.0)  # a broken rule is raised by a callback of its task
        node.packs.check(GROUP)


def _install(world: Cluster) -> None:
    """Gives the tier's modules the virtual clock, and takes their threads."""
    events = world.events
    clock = types.SimpleNamespace(
        monotonic=lambda: events.now, time=lambda: events.now, time_ns=lambda: 0
    )
    for module in (cached_disk, eviction, loading, uploader):
        vars(module)["time"] = clock
    for module in (blob_copies, expiry):
        vars(module)["parallel_map"] = lambda work, items, width=0: map(work, items)
    vars(eviction)["prepare_listings"] = lambda *_: None  # these packs are no git packs
