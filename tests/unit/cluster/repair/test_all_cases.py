"""Three voters in every combination of troubles: the real decisions, on a model of their states.

The voters act until nothing changes. Then the operator takes health's step, and so on.
"""

import dataclasses
import itertools

import pytest

from quorepo.cluster.peer.clients import PeerAddress
from quorepo.cluster.repair.next_steps import Action, next_step
from quorepo.cluster.repair.verdicts import Peer, compare, healthy_peers, is_majority
from quorepo.cluster.state.sums.tables import SUMS_VERSION
from quorepo.internal.v1.core_pb2 import CoreState, CoreStatus

VOTERS = "abc"
RIGHT = "right"
KINDS = ("sound", "damaged", "outvoted", "unconfirmed", "unconfirmed and wrong", "bug", "behind")


@dataclasses.dataclass
class Node:
    name: str
    rows: str = RIGHT
    is_up: bool = True
    is_behind: bool = False  # further than the log reaches
    has_raft: bool = True
    outvoted_by: list = dataclasses.field(default_factory=list)
    flags: dict = dataclasses.field(default_factory=dict)  # of its report

    @classmethod
    def of(cls, name, kind, is_up):
        node = cls(name, is_up=is_up, is_behind=kind == "behind")
        node.flags["confirmed"] = not kind.startswith("unconfirmed")
        if kind in ("damaged", "outvoted", "unconfirmed and wrong", "bug"):
            node.rows = f"wrong on {name}"
        if kind in ("damaged", "outvoted"):
            node.flags["damage"] = kind
        if kind == "outvoted":
            node.outvoted_by = [one for one in VOTERS if one != name]
            node.has_raft = False
        return node

    @property
    def is_trusted(self):
        """Whether it has the right rows now, and a majority has confirmed them."""
        return self.rows == RIGHT and self.flags.get("confirmed") and not self.is_behind

    def report(self):
        index = 1 if self.is_behind else 9
        totals = {index: self.rows.encode()}
        return CoreState(
            group=1, sums_version=SUMS_VERSION, applied_index=index, totals=totals, **self.flags
        )

    def copy_from(self, source):
        self.rows, self.flags = source.rows, {"confirmed": source.flags.get("confirmed")}
        self.flags["copied"] = self.has_raft = True
        self.is_behind, self.outvoted_by = False, []


def reports(nodes):
    return {node.name: node.report() for node in nodes.values() if node.is_up}


def repair(node, nodes):
    peers = [
        Peer(PeerAddress(name, ""), CoreStatus(node=name, condition={"states": [state]}))
        for name, state in reports(nodes).items()
        if not nodes[name].is_behind
    ]
    if sources := healthy_peers(peers, 1, node.outvoted_by):
        source = nodes[sources[0].node]
        assert source.flags["confirmed"]
        assert not source.flags.get("damage")
        node.copy_from(source)


def catch_up(node, nodes):
    running = [one for one in nodes.values() if one.is_up and one.has_raft]
    current = [one for one in running if not one.is_behind]
    if not current or not is_majority((one.name for one in running), VOTERS):
        return

    leader = min(current, key=lambda one: bool(one.flags.get("damage")))
    if leader.flags.get("damage") or leader.flags.get("differs_from"):
        node.flags["snapshot_error"] = "refused"
    else:
        node.copy_from(leader)


def follow_comparison(node, nodes):
    found = compare(node.name, reports(nodes), VOTERS)
    node.flags["differs_from"] = found.opponents
    if found.outvoted_by:
        assert not node.is_trusted, "a sound state was outvoted"
        node.flags["damage"], node.outvoted_by = "outvoted", found.outvoted_by
    elif found.is_confirmed:
        node.flags.update(confirmed=True, copied=False, accepted=False)


def settle(nodes):
    before = None
    while before != (before := repr(nodes)):
        for node in (one for one in nodes.values() if one.is_up):
            if node.flags.get("damage"):
                repair(node, nodes)
            elif node.is_behind:
                catch_up(node, nodes)
            else:
                follow_comparison(node, nodes)


def take(step, nodes):
    named = [nodes[name] for name in step.nodes]
    if step.action == Action.START:
        for node in named:
            node.is_up = True
    elif step.action == Action.CHOOSE:
        trusted = min(named, key=lambda one: one.rows != RIGHT)
        for node in (one for one in named if one.rows != trusted.rows):
            node.rows, node.flags, node.has_raft = "", {"damage": "missing"}, False
    elif step.action == Action.ACCEPT:
        assert not any(one.is_trusted for one in nodes.values()), "a sound state was given up"
        assert named[0].rows, "a state that was moved aside cannot be accepted"
        named[0].flags, named[0].has_raft, named[0].outvoted_by = {"accepted": True}, True, []
    else:
        pytest.fail(f"nothing changes, but the step is {step}")


def is_troubled(node):
    return node.is_up and (node.flags.get("damage") or node.flags.get("differs_from"))


@pytest.mark.parametrize("first", KINDS)
def test_every_mix_of_faults_is_repairable_and_no_good_state_is_replaced_by_a_worse_one(first):
    for others, are_up in itertools.product(
        itertools.product(KINDS, repeat=2), itertools.product([True, False], repeat=3)
    ):
        kinds = first, *others
        if {*kinds} <= {"behind", "outvoted"}:
            continue  # who would have committed the last entries, or formed the majority?
        print(kinds, are_up)
        nodes = {one[0]: Node.of(*one) for one in zip(VOTERS, kinds, are_up, strict=True)}

        for _ in range(5):
            settle(nodes)
            if any(map(is_troubled, nodes.values())):
                take(next_step(reports(nodes), VOTERS), nodes)
            else:
                for node in nodes.values():
                    node.is_up = True

        assert not any(is_troubled(node) or node.is_behind for node in nodes.values())
        assert all(node.flags["confirmed"] for node in nodes.values())
        [rows] = {node.rows for node in nodes.values()}
        assert rows == RIGHT or "sound" not in kinds
