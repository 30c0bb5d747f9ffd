"""The repair of a damaged state on a simulated node, as far as it concerns Raft.

The product's own are the reluctance to lead, the staging, `prepare_for_repair`, the switch and
`finish_interrupted`. Their order is imitated from cluster/repair/switch.py. No row is really
damaged, and the snapshot is any peer's, however old: the switch alone must keep Raft's promises.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, cast

from support.every_failpoint import at_every_failpoint

from quorepo.cluster.packs.inline_packs import restore_written_packs
from quorepo.cluster.raft.group_log import prepare_for_repair
from quorepo.cluster.raft.votes import VoteFile
from quorepo.cluster.state.generations import current_generation
from quorepo.storage.disk.inventory import packs_anywhere
from simulation.events import SimulatedCrash, Violation
from simulation.packs import PackFiles
from simulation.snapshots import Staged

if TYPE_CHECKING:
    from simulation.cluster import Cluster
    from simulation.node import Node


@dataclasses.dataclass(slots=True)
class Damage:
    """Stands for `damage.json`, which outlives the process."""

    generation: int | None
    halts_apply: bool
    opens: bool  # otherwise the node starts no Raft until it has a snapshot
    is_staged: bool = False


class Repairs:
    """The damaged states of one node, over all its lives."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.damaged: dict[int, Damage] = {}

    def mark(self, group: int, *, halts_apply: bool, opens: bool = True) -> None:
        """Marks a running node's state as damaged."""
        generation = current_generation(self._node.states[group].layout())
        self.damaged[group] = Damage(generation, halts_apply, opens)
        self.set_reluctance()
        if not opens:
            self._node.end(power=True)

    def set_reluctance(self) -> None:
        for group in self.damaged:
            self._node.raft(group).elections.is_reluctant = True

    def halts(self, group: int) -> bool:
        return group in self.damaged and self.damaged[group].halts_apply

    @property
    def prevents_start(self) -> bool:
        return any(not one.opens and not one.is_staged for one in self.damaged.values())

    def repair_later(self, group: int) -> None:
        """Stages a snapshot after a while, and restarts the node after another."""
        self._node.events.after(self._delay_s(), functools.partial(self._stage, group))

    def _delay_s(self) -> float:
        node = self._node
        return node.rng.random() * (0.3 if node.world.healed else node.rng.choice((0.05, 1, 4)))

    def _stage(self, group: int) -> None:
        node = self._node
        peers = [
            peer
            for peer in node.world.alive()
            if group not in peer.repairs.damaged and peer.states[group].applied_index
        ]
        if not peers:
            self.repair_later(group)
            return

        source = node.rng.choice(peers).snapshots
        assert source is not None
        manifest, content = source.copy_now(group)
        layout = node.states[group].layout()
        Staged(layout, manifest).discard()  # or it would resume a torn part of the same snapshot
        staged = Staged.begin(layout, manifest)
        staged.write([content])
        staged.verify()

        self.damaged[group].is_staged = True
        node.events.after(self._delay_s(), functools.partial(self._restart, self.damaged[group]))

    def _restart(self, damage: Damage) -> None:
        node = self._node
        if node.life and damage.is_staged:
            node.end(power=node.rng.random() < 0.5)
        node.world.restart(node)

    @contextlib.contextmanager
    def crashing_start(self) -> Iterator[None]:
        """May end a start that switches, at a failpoint or at an operation of the disk."""
        node, rng = self._node, self._node.rng
        switches = any(one.is_staged for one in self.damaged.values())
        if not switches or node.world.healed or rng.random() < 0.4:
            yield
            return

        if rng.random() < 0.3:
            node.disk.crash_soon(rng.randint(1, 30), power=rng.random() < 0.6)

        def hit(name: str) -> None:
            if rng.random() < 0.08:
                node.world.count("repairs: crashes")
                node.events.note(f"{node} crashes at {name}")
                raise SimulatedCrash(power=rng.random() < 0.6)

        with at_every_failpoint(hit):
            yield

    def finish(self) -> None:
        """Installs the staged snapshots at a start, like `finish_repair`."""
        node = self._node
        for group, damage in list(self.damaged.items()):
            if not damage.is_staged:
                continue

            has_switched = damage.generation != current_generation(node.states[group].layout())
            if has_switched or self._switch(group):
                del self.damaged[group]
            else:
                self.repair_later(group)
            damage.is_staged = False

    def _switch(self, group: int) -> bool:
        node, state = self._node, self._node.states[group]
        if (staged := cast(Staged | None, Staged.resume(state.layout()))) is None:
            return False

        index, term = staged.manifest.index, staged.manifest.term
        votes = VoteFile(cast(Path, node.disk.root / "votes" / f"group-{group}.vote"))
        if term > votes.term:
            node.world.count("repairs: snapshots of a newer term")
        if not prepare_for_repair(node.journal, group, votes, index, term):
            node.world.count("repairs: snapshots refused")
            return False

        staged.node, node.packs = node, PackFiles(node)
        layout = node.packs.layouts[group]
        restore_written_packs(layout, node.journal)
        for digest in sorted({pack.digest for pack in staged.packs()} - packs_anywhere(layout)):
            node.packs.stage(group, digest)

        state.close_for_switch()
        staged.activate()
        state.open_switched()
        node.world.rules.note_digest(node, group, index, state.digest())
        is_kept = node.journal.term_at(group, index) == term
        node.world.count("repairs: logs kept" if is_kept else "repairs: logs restarted")
        node.events.note(f"{node} has repaired group {group} at {index}")
        return True


def wait_for_repairs(cluster: Cluster) -> None:
    """After `heal`: waits until all nodes run with sound states."""

    def are_sound() -> bool:
        return all(node.life and not node.repairs.damaged for node in cluster.nodes.values())

    cluster.events.run_until(are_sound, 20.0, "every damaged state is repaired")


def check_last_resort(cluster: Cluster) -> None:
    """Leaves two of three voters, of which the damaged one has the only complete log. It must win
    an election, though late, and then vote and append for its successor."""
    events, group = cluster.events, cluster.groups[-1]
    damaged = cluster.leader(group)
    assert damaged is not None
    behind, absent = (node for node in cluster.nodes.values() if node is not damaged)

    cluster.restarts_nodes = False  # a restart from the time of the faults may still be planned
    behind.end(power=False)
    cluster.last_write(group)
    absent.end(power=False)
    damaged.repairs.mark(group, halts_apply=True)
    damaged.end(power=False)

    began = events.now
    damaged.start()
    behind.start()
    events.run_until(lambda: cluster.leads(group), 20.0, "the only complete log is elected")
    if events.now < began + 2 * cluster.setting.config.election_timeout_s_max:
        raise Violation(f"repairs: {damaged} campaigns before the sound replicas have tried")

    def has_handed_over() -> bool:
        if cluster.leader(group) is damaged and damaged.host is not None:
            damaged.host.transfer_leadership(group, behind.replica_id)
            damaged.wake()
        return cluster.leader(group) is behind and cluster.leads(group)

    events.run_until(has_handed_over, 20.0, "a replica whose apply is halted votes and appends")
    cluster.restarts_nodes = True
    damaged.repairs.repair_later(group)
    events.run_until(lambda: not damaged.repairs.damaged, 20.0, "one sound peer repairs a state")
    cluster.restart(absent)
