"""One replica's packs on a real disk, through pushes, forks, deletions, replacements, sweeps, and
the end of its process at any failpoint.

`run(seed)` is one history, the same every time. The product's own are the state, the journal, what
apply does to files, the start of a node and the sweep; there are no threads. Owns the rules, and
how far a power cut takes the state back; what it leaves of packs is `forgetful_folder.py`'s.
"""

import contextlib
import random
import shutil
import sqlite3
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

from simulation.packs import ahead, make_pack
from simulation.state import scratch_folder

from quorepo.cluster.apply import ApplyThread
from quorepo.cluster.packs import inline_packs
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.gate import inline_packs_of, pack_needs
from quorepo.cluster.packs.pack_files import sweep_temporary
from quorepo.cluster.raft.entries import COMMAND
from quorepo.cluster.state.machine.lookups.pack_table import live_packs
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.inventory import repository_ids, repository_packs
from quorepo.storage.disk.layout import GroupLayout, pack_copies
from support.every_failpoint import at_every_failpoint
from support.forgetful_folder import ForgetfulFolder
from support.state.state_log import Body, transaction, update
from support.state.swept_replica import GROUP, QUARANTINE_S, RETIRED_S, SweptReplica, stage_pack

_STEPS = 120


class _Killed(BaseException):
    """Nothing of the process runs any more."""


class _Replica(SweptReplica):
    """One process after the other on one disk."""

    def __init__(self, folder: Path, disk: ForgetfulFolder, rng: random.Random) -> None:
        self.rng = rng
        self.disk = disk
        self.packs: dict[bytes, log_pb2.PackAddition] = {}
        self.repositories = ["a" * 32, "b" * 32]
        self.deleted = self.repositories[0]
        self.swept_ms = 0  # the latest log time of a sweep
        super().__init__(folder)

    # ---- a process

    def start(self) -> None:
        """In the order of opening.py and core.py."""
        super().start()
        # A checkpoint would make commits durable unseen.
        self.store._connection.execute("PRAGMA wal_autocheckpoint=0")
        self.store.synced = self._note_synced
        self._note_synced()
        sweep_temporary(self.layout)
        coming = inline_packs.restore_packs(self.layout, self.store, self.journal)
        self.held = DurablePacks.scan({GROUP: self.layout})
        for digest in coming:
            self.held.expect(GROUP, digest)
        thread = ApplyThread(
            {GROUP: self.store},
            {GROUP: self.layout},
            _never,
            cast(Any, self),
            self.held,
            on_change=lambda: None,
            on_difference=lambda *_: None,
        )
        thread.resume(GROUP)
        self.actions = thread._actions[GROUP]
        self.check()

    def _note_synced(self) -> None:
        self.durable_bytes = self.store.wal_bytes()

    def pack_stored(self, size_bytes: int) -> None:
        """In place of the metrics."""

    def end(self, *, power: bool) -> None:
        state = self.store.path.read_bytes()
        wal = self.store.wal.read_bytes() if self.store.wal.exists() else b""
        self.close()
        if power:
            wal = wal[: self.rng.choice((self.durable_bytes, len(wal)))]
            self.disk.lose_power()
        self.store.path.write_bytes(state)  # closing wrote all into it
        self.store.wal.write_bytes(wal)

    def work(self, action: Callable[[], object]) -> None:
        """Something that the process does; it may end at any failpoint of it, and of the starts
        after that."""
        while True:
            left = self.rng.choice((1, 2, 3, 4, 6, 9, 15)) if self.rng.random() < 0.15 else 0
            try:
                with _killed_after(left):
                    action()
                return
            except _Killed as killed:
                # A cursor in these frames would keep the closed connection alive, and with it
                # SQLite's index of a WAL that `end` may cut. A real kill leaves none.
                traceback.clear_frames(killed.__traceback__)
                self.end(power=self.rng.random() < 0.5)
                action = self.start

    # ---- what happens

    def append(self, body: Body) -> None:
        """An entry comes into the log, as the gate lets it."""
        entry = self.log.command(body)
        command = log_pb2.Command.FromString(entry.data)
        for need in pack_needs(command):
            if not self.held.has(GROUP, need.digest, need.repository_id):
                stage_pack(self.layout, need.digest, *self._bytes(need.digest))
                self.held.add(GROUP, need.digest)
        for pack in inline_packs_of(command):
            self.held.expect(GROUP, pack.digest)
        self.write(COMMAND, entry)

    def apply(self, count: int) -> None:
        applied = self.store.applied_index
        self.store.apply_batch(self.log.entries[applied : applied + count], self.actions)
        self.check()

    def cut_log(self) -> None:
        index = min(self.store.sync(), self.replica_log.last_index - self.rng.choice((0, 2, 10)))
        if index > self.replica_log.first_index:
            self.replica_log.drop_prefix(index, index)

    def sweep(self, *, on: bool = True) -> int:
        self.swept_ms = max(self.swept_ms, self.store.log_time_ms)
        removed = super().sweep(on=on)
        self.check()
        return removed

    # ---- the rules

    def check(self) -> None:
        """Every pack that can be read, now or after `undelete`, is in its place; what the node
        says to have is somewhere, and so is what entries ahead of the state need."""
        with self.store._reading("checking") as connection:
            purged_ms = dict(
                connection.execute(
                    "SELECT repository_id, coalesce(purge_ms, 0) FROM repositories"
                    " WHERE deleted_ms IS NOT NULL"
                )
            )
            for place in live_packs(connection):
                purge_ms = purged_ms.get(place.repository_id)
                if purge_ms is not None and purge_ms <= self.swept_ms:
                    continue  # the state went back behind the sweep, and will come there again
                where = (
                    self.layout.pack_paths if purge_ms is None else self.layout.deleted_pack_paths
                )
                paths = where(place.repository_id, place.digest)
                found = tuple(path.read_bytes() for path in paths)
                assert found == self._bytes(place.digest), paths
            self._check_tidy(connection)
        for digest in self.held.digests(GROUP):
            assert self._anywhere(digest), f"held, and nowhere: {digest.hex()}"
        for entry in self.log.entries[self.store.applied_index :]:
            if entry.kind == "command":
                for need in pack_needs(log_pb2.Command.FromString(entry.data)):
                    expected = self.held.is_expected(GROUP, need.digest)
                    assert expected or self._anywhere(need.digest), f"needed: {need.digest.hex()}"

    def _check_tidy(self, connection: sqlite3.Connection) -> None:
        """What was deleted or replaced is aside, where the sweep looks."""
        for repository_id in repository_ids(self.layout):
            row = connection.execute(
                "SELECT deleted_ms FROM repositories WHERE repository_id = ?", (repository_id,)
            ).fetchone()
            assert row is None or row[0] is None, f"deleted, and in force: {repository_id}"
        removed = set(connection.execute("SELECT repository_id, digest FROM removed_packs"))
        removed -= set(connection.execute("SELECT repository_id, digest FROM packs"))
        assert not removed & set(repository_packs(self.layout)), "a replaced pack is in force"

    def _anywhere(self, digest: bytes) -> bool:
        """Pack and index; a process that ended between their moves left them in two folders."""
        aside = self.layout.retired_pack_paths(digest), self.layout.quarantine_paths(digest)
        places = [*aside, *pack_copies(self.layout, digest)]
        return all(any(path.exists() for path in files) for files in zip(*places, strict=True))

    # ---- commands

    def command(self, number: int) -> Body:
        rng, last = self.rng, self.repositories[-3:]
        repository_id = rng.choice(rng.choice((self.repositories, last, last)))
        kind = rng.random()
        if kind < 0.08:
            retention_ms = rng.choice((0, 5_000, 3_600_000))
            self.deleted = repository_id
            return log_pb2.DeleteRepository(repository_id=repository_id, retention_ms=retention_ms)
        if kind < 0.2:
            return log_pb2.UndeleteRepository(
                repository_id=rng.choice((self.deleted, repository_id))
            )
        if kind < 0.3:
            self.repositories.append(f"{number:032}")
            return log_pb2.ForkRepository(
                repository_id=self.repositories[-1], source_id=repository_id
            )
        if kind > 0.93:
            return log_pb2.EmptyTombstones(repository_ids=self.repositories)
        counter, epoch, packs = self._seen(repository_id)
        if kind < 0.5 and packs:
            added = [ahead(self._new_pack(number))]
            removed = rng.sample(packs, rng.randint(1, len(packs)))
            if rng.random() < 0.3:
                return log_pb2.Prune(
                    repository_id=repository_id, prune_epoch=epoch, computed_from=counter,
                    object_format=log_pb2.OBJECT_FORMAT_SHA1, removed=removed,
                    added=rng.choice(([], added)), unreachable_before_ms=self.log.now_ms,
                )  # fmt: skip
            return log_pb2.ReplacePacks(
                repository_id=repository_id, prune_epoch=epoch, removed=removed, added=added,
                object_format=log_pb2.OBJECT_FORMAT_SHA1,
            )  # fmt: skip
        return transaction(
            update(f"refs/heads/b{number}", number),
            repository_id=repository_id,
            packs=[self._pushed(number)] if rng.random() < 0.8 else [],
            prune_epoch=epoch,
        )

    def _seen(self, repository_id: str) -> tuple[int, int, list[bytes]]:
        """Counter, prune epoch and packs of a repository as the state has them."""
        with self.store._reading("looking at") as connection:
            row = connection.execute(
                "SELECT counter, prune_epoch FROM repositories WHERE repository_id = ?",
                (repository_id,),
            ).fetchone()
            packs = connection.execute(
                "SELECT digest FROM packs WHERE repository_id = ? ORDER BY digest",
                (repository_id,),
            )
            return *(row or (0, 0)), [digest for (digest,) in packs]

    def _new_pack(self, number: int) -> log_pb2.PackAddition:
        pack = make_pack(number, self.rng)
        self.packs[pack.digest] = pack
        return pack

    def _pushed(self, number: int) -> log_pb2.PackAddition:
        """A new one, or one of the last; in its entry, or ahead of it."""
        if self.packs and self.rng.random() < 0.5:
            pack = self.rng.choice(list(self.packs.values())[-3:])
        else:
            pack = self._new_pack(number)
        return pack if self.rng.random() < 0.5 else ahead(pack)

    def _bytes(self, digest: bytes) -> tuple[bytes, bytes]:
        pack = self.packs[digest]
        return pack.pack, pack.index


def _killed_after(failpoints_left: int) -> contextlib.AbstractContextManager[None]:
    """Ends what runs in it at the nth failpoint; 0: does not."""

    def hit(name: str) -> None:
        nonlocal failpoints_left
        failpoints_left -= 1
        if failpoints_left == 0:
            raise _Killed(name)

    return at_every_failpoint(hit)


def _never(error: BaseException) -> None:
    raise AssertionError("no thread is started here") from error


def run(seed: int) -> None:
    """One history; raises AssertionError or whatever the product raises when a rule is broken."""
    rng = random.Random(seed)
    folder = scratch_folder()
    try:
        aside = folder / "aside"
        aside.mkdir()
        with ForgetfulFolder(GroupLayout(folder, GROUP).state_dir, aside, rng) as disk:
            replica = _Replica(folder, disk, rng)
            for number in range(1, _STEPS + 1):
                _step(replica, number)
            replica.apply(_STEPS)
            for repository_id in replica.repositories:
                replica.append(log_pb2.UndeleteRepository(repository_id=repository_id))
            replica.apply(_STEPS)
            replica.end(power=False)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _step(replica: _Replica, number: int) -> None:
    rng = replica.rng
    replica.append(replica.command(number))
    if rng.random() < 0.6:
        count = rng.choice((1, 2, _STEPS))
        replica.work(lambda: replica.apply(count))
    if rng.random() < 0.2:
        replica.work(lambda: inline_packs.sync_packs_now(replica.layout, replica.store))
    if rng.random() < 0.1:
        replica.work(replica.cut_log)
    if rng.random() < 0.15:
        replica.wait(rng.choice((10.0, 2 * QUARANTINE_S, 2 * RETIRED_S)))
    if rng.random() < 0.15:
        replica.work(replica.sweep)
