"""A stall of the leader's disk moves the leader, and a stall of all disks does not."""

import asyncio
import itertools
import math
import random
import threading

import pytest
from support.link_model import Model, names

from quorepo.cluster.disk import disk_probe
from quorepo.cluster.disk.disk_probe import DiskProbe
from quorepo.internal.v1 import core_pb2

TICK_S = 0.25
STALL_AT = 10
OVERDUE_S = 3


class Disks:
    """Runs real probes and placements on a virtual clock. n1 leads at first.

    `sync_s(node, now)` says how long a sync takes that begins now.
    """

    def __init__(self, tmp_path, sync_s, seed, voters=3):
        self.model = Model(names(voters))
        self.model.leaders = {0: "n1", 1: "n1"}
        self.now = 0.0
        self.first_stalled_at = {}  # when each node's first slow probe began
        self._sync_s = sync_s
        chance = random.Random(seed)
        self._probes = {
            node: DiskProbe(tmp_path, oldest_pack_write_s=float, monotonic=lambda: self.now)
            for node in self.model.nodes
        }
        self._writes = {}  # by node: when the running one began, and when it ends
        self._due = {node: chance.randrange(8) * TICK_S for node in self.model.nodes}
        pairs = itertools.permutations(self.model.nodes, 2)
        self._poll_phases = {pair: chance.randrange(8) for pair in pairs}

    def run(self, seconds, *, handovers_work=True):
        model = self.model
        for tick in range(1, int(seconds / TICK_S)):
            self.now = tick * TICK_S
            for node in model.nodes:
                self._probe(node)
                self._report(node)
            for (node, peer), phase in self._poll_phases.items():
                if tick % 8 == phase:
                    model.poll(node, peer, self.now)

            for node in model.nodes if tick % 2 else ():
                if model.step(node, 1, self.now) and not handovers_work:
                    model.leaders[1] = node
        return [move[0] for move in model.moves]

    def _probe(self, node):
        probe = self._probes[node]
        if node in self._writes:
            probe._note_tick(self._writes[node][0])
        elif self.now >= self._due[node]:
            sync_s = self._sync_s(node, self.now)
            self._writes[node] = self.now, self.now + sync_s
            if sync_s > OVERDUE_S:
                self.first_stalled_at.setdefault(node, self.now)

        if node in self._writes and self.now >= self._writes[node][1]:
            began_at, _ = self._writes.pop(node)
            probe._note_end(began_at)
            self._due[node] = self.now + (1 if self.now > began_at else 2)

    def _report(self, node):
        self.model.report(node, self.now)
        condition = self.model.reports[node].condition
        condition.write_stalled_ms = int(self._probes[node].stalled_s() * 1000)
        self._probes[node].describe(condition)


@pytest.mark.parametrize("sync_s", [3.1, 3.5, 9, 20, math.inf])
def test_stall_of_all_disks_causes_no_handover(tmp_path, sync_s):
    for seed in range(4):
        chance = random.Random(seed)
        begins = {node: STALL_AT + chance.uniform(0, 1.5) for node in names(3)}

        def takes(node, now, begins=begins, chance=chance):
            if not begins[node] <= now < 40:
                return 0
            return min(sync_s * chance.uniform(0.8, 1.2), 44 - now)

        assert not Disks(tmp_path, takes, seed).run(60), f"seed {seed}"


@pytest.mark.parametrize("sync_s", [3.5, 9, math.inf])
def test_stall_of_only_the_leaders_disk_causes_a_handover_within_seconds(tmp_path, sync_s):
    for seed in range(5):
        disks = Disks(tmp_path, stall_of(["n1"], sync_s), seed)
        (moved_at,) = disks.run(25)
        assert moved_at <= disks.first_stalled_at["n1"] + OVERDUE_S + 5, f"seed {seed}"


def stall_of(nodes, sync_s=math.inf):
    return lambda node, now: sync_s if node in nodes and now >= STALL_AT else 0


@pytest.mark.parametrize(("voters", "stalled", "moves"), [(3, 2, 0), (5, 2, 1), (5, 3, 0)])
def test_a_handover_needs_a_majority_that_can_vote(tmp_path, voters, stalled, moves):
    disks = Disks(tmp_path, stall_of(names(stalled)), 0, voters)
    assert len(disks.run(40)) == moves
    assert disks.model.leaders[1] not in names(stalled) or not moves


def test_a_leader_whose_disk_stays_stalled_after_the_others_recover_hands_over(tmp_path):
    def takes(node, now):
        return stall_of(["n1"])(node, now) or (20 - now if STALL_AT <= now < 20 else 0)

    (moved_at,) = Disks(tmp_path, takes, 0).run(50)
    assert 20 < moved_at < 40


def test_a_handover_that_failed_is_not_repeated_at_once(tmp_path):
    attempts = Disks(tmp_path, stall_of(["n1"], 3.5), 0).run(120, handovers_work=False)
    assert 2 <= len(attempts) <= 6


def test_handovers_back_off_if_the_disk_of_each_new_leader_stalls(tmp_path):
    disks = Disks(tmp_path, lambda *when: stall_of([disks.model.leaders[1]], 3.5)(*when), 0)
    moves = disks.run(120)
    assert len(moves) >= 2
    assert min(later - earlier for earlier, later in itertools.pairwise(moves)) >= 20


async def test_disk_probe_reports_a_hung_write_but_not_a_suspended_machine(tmp_path, monkeypatch):
    now, released = 0.0, threading.Event()
    probe = DiskProbe(tmp_path, oldest_pack_write_s=float, monotonic=lambda: now)
    monkeypatch.setattr(probe, "_write", lambda: released.wait() and 0.0)

    def told():
        probe.describe(condition := core_pb2.CoreCondition())
        return bool(probe.stalled_s()), bool(condition.stall_age_ms)

    running = asyncio.create_task(probe.probe())
    try:
        await asyncio.sleep(0)
        now += 100
        assert told() == (False, False)

        monkeypatch.setattr(disk_probe, "_OVERDUE_S", 2 * TICK_S)
        while not probe.stalled_s():
            await asyncio.sleep(TICK_S / 5)
        assert told() == (True, True)
    finally:
        released.set()
        await running

    assert told() == (False, True), "the stall lasts until a write is quick"
    monkeypatch.setattr(disk_probe, "_OVERDUE_S", math.inf)
    await probe.probe()
    assert told() == (False, False)
