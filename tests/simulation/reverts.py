"""A machine that a hypervisor reverts to a snapshot, together with its memory.

The node restarts on the snapshot's disk, and gets back what its Raft groups held in memory, such as
the leadership. The revert waits until all other nodes have the node's whole log and term. So every
majority has the evidence, and no invariant may fail, whichever faults follow.
"""

import copy
import functools
from typing import TYPE_CHECKING

from simulation.events import Violation
from simulation.state import MemoryState

if TYPE_CHECKING:
    from simulation.cluster import Cluster
    from simulation.node import Node

GROUP = 1
_ENGINE_FIELDS = ("leader", "commit_index", "no_op_index", "match_index", "next_index", "heard_at")
_LEDGER_FIELDS = ("durable", "changes", "_unsynced")


class Revert:
    """Takes one snapshot of a node during a schedule, and later reverts the node to it."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._rng = cluster.rng

    def plan(self) -> None:
        self._cluster.events.after(self._rng.uniform(2.0, 9.0), self._save)

    def _save(self) -> None:
        cluster = self._cluster
        leader = cluster.leader(GROUP)
        if cluster.healed:
            return
        if leader is None or not self._is_on_all_others(leader):
            cluster.events.after(0.05, self._save)
            return

        node = leader if self._rng.random() < 0.7 else self._rng.choice(cluster.alive())
        raft, state = node.raft(GROUP), node.states[GROUP]
        assert isinstance(state, MemoryState)
        self._node = node
        self._disk = copy.deepcopy(node.disk, {id(node.rng): node.rng})
        self._state = state.save()
        self._ledger = {name: copy.deepcopy(getattr(node, name)) for name in _LEDGER_FIELDS}
        self._role = raft.engine.state
        self._engine = {name: copy.copy(getattr(raft.engine, name)) for name in _ENGINE_FIELDS}
        self._parts = {
            (part, name): copy.deepcopy(value)
            for part in ("replication", "promises", "reverts", "log_time")
            for name, value in vars(getattr(raft, part)).items()
            if isinstance(value, dict | int)
        }

        self._ask(node, 0.0, 0.1)
        cluster.events.after(self._rng.choice((0.2, 0.6, 3.0)), self._revert)

    def _is_on_all_others(self, node: Node) -> bool:
        """Whether all nodes run, follow one leader, and have all that `node` has."""
        nodes = self._cluster.nodes.values()
        if not all(one.life for one in nodes):
            return False
        engines = [one.raft(GROUP).engine for one in nodes]
        if len({(engine.leader, engine.current_term) for engine in engines}) > 1:
            return False
        log = node.raft(GROUP).log
        has_log = all(one.durable[GROUP].get(log.last_index) == log.last_term for one in nodes)
        return has_log and engines[0].leader is not None

    def _revert(self) -> None:
        cluster, node = self._cluster, self._node
        if cluster.healed:
            return
        if not self._is_on_all_others(node):
            cluster.events.after(0.02, self._revert)
            return

        node.end(power=False)
        self._restore(node)
        role = "leader" if node.raft(GROUP).engine.is_leader else "follower"
        cluster.count(f"fault revert of a {role}")
        cluster.events.note(f"{node} is reverted as a {role}")
        self._tempt(node)

    def _restore(self, node: Node) -> None:
        node.is_reverted = True
        node.disk = self._disk
        node.disk.repair()
        node.disk.sync_s = 0.0
        state = node.states[GROUP]
        assert isinstance(state, MemoryState)
        state.load(self._state)
        vars(node).update(self._ledger)
        node.start()
        if not node.life:
            raise Violation(f"{node} does not start on its snapshot")

        raft = node.raft(GROUP)
        for name, value in self._engine.items():
            setattr(raft.engine, name, value)
        raft.engine.heard_at = dict.fromkeys(raft.engine.heard_at, raft.engine.now)
        raft.engine.set_state(self._role)
        for (part, name), value in self._parts.items():
            setattr(getattr(raft, part), name, value)

    def _tempt(self, node: Node) -> None:
        """Lets the node's log grow before it meets a peer, and sometimes lets it campaign first."""
        cluster, rng = self._cluster, self._rng
        config = cluster.setting.config
        others = [other for other in cluster.nodes.values() if other is not node]
        away_s = rng.choice((0.0, 0.3, config.leader_fallback_timeout_s + 0.5))

        # The others cannot elect meanwhile. If they are reluctant, they campaign late.
        for one in cluster.nodes:
            for other in sorted(cluster.nodes.keys() - {one}):
                cluster.network.block((one, other))
        cluster.events.after(away_s, cluster.network.heal)
        if rng.random() < 0.6:
            for other in others:
                other.raft(GROUP).elections.is_reluctant = True

        for _ in range(rng.choice((0, 1, 3, 12))):
            self._ask(node, 0.0, 0.1)
        self._ask(node, away_s, away_s + 0.3)
        if rng.random() < 0.2:  # then it does not even remember that it led
            cluster.events.after(away_s * 0.9, functools.partial(self._restart, node))

    def _ask(self, node: Node, earliest_s: float, latest_s: float) -> None:
        """Sends a read and some writes to the node."""

        def ask() -> None:
            if node.life and not self._cluster.healed:
                self._cluster.read(node, GROUP, 3.0)
                for _ in range(3):
                    self._cluster.clients.request(node)

        self._cluster.events.after(self._rng.uniform(earliest_s, latest_s), ask)

    def _restart(self, node: Node) -> None:
        if node.life:
            node.end(power=False)
            self._cluster.restart(node)
