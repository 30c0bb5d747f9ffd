"""Weeks of pushes, force pushes and forks under a size limit or a quota.

Dead data goes in the documented time, live data stays, and content of about half the limit is
accepted once maintenance has run. The test owns the clocks, and runs each job's step itself.
"""

import random
import time
from unittest import mock

import pytest
from support import fake_core
from support.git import clone, git
from support.grpc_api import serving_api
from support.maintenance import shrink_full_repositories

DAY_S = 30  # all days must fit into the time for which the client's request ids are valid
GRACE_DAYS = 14
# A merge makes a pack up to a quarter of the grace period younger, and prunes are daily.
DUE_DAYS = GRACE_DAYS * 1.25 + 1
FILE_BYTES, DUMP_BYTES, DUMPS_MAX, LIMIT = 200_000, 100_000, 2, 850_000
APP = "limited/app"


@pytest.fixture
def api(tmp_path):
    storage = {
        "prune_grace_s": GRACE_DAYS * DAY_S,
        "prune_interval_s": DAY_S,
        "dead_fraction_max": 0.01,
        "consolidation_interval_s": 0.001,  # no repack waits for the pushes to pause
    }
    with serving_api(tmp_path / "node/data", storage=storage) as api:
        yield api


class Project:
    """One limited repository, its users, and what they expect of it."""

    def __init__(self, server, client, work, chance, *, sends_deltas):
        self.server = server
        self.client = client
        self.work = work
        self.chance = chance
        self.sends_deltas = sends_deltas
        self.data = chance.randbytes(FILE_BYTES)
        self.dead_since = {}  # the day, by blob id
        self.pruned_count = 0
        self.tips = {}  # by path
        self.day = 0

        # Packs are grouped by age at fixed times, so each run starts at the same place among them.
        grace_s = GRACE_DAYS * DAY_S
        self.start_s = (int(time.time()) // grace_s + 1) * grace_s

    def now_ms(self):
        return 1000 * (self.start_s + self.day * DAY_S)

    def push(self):
        options = () if self.sends_deltas else ("-c", "pack.window=0")
        arguments = *options, "push", "--force", self.server.url(APP), "main"
        for _ in range(3):
            pushed = self.work.git(*arguments, check=False)
            shrink_full_repositories(self.server)
            if "prohibited by rule" not in pushed.stderr:
                break
        assert pushed.returncode == 0, f"day {self.day}: {pushed.stderr}"
        self.tips[APP] = self.work.head()

    def edit(self):
        self.data += self.chance.randbytes(20)
        self.work.commit("edit", {"data": self.data})
        self.push()

    def force_push(self):
        if len(self.dead_since) >= (DUMPS_MAX if self.sends_deltas else 1):
            return
        self.work.commit("mistake", {"dump": self.chance.randbytes(DUMP_BYTES)})
        dump = self.work.git("rev-parse", "HEAD:dump").stdout.strip()
        self.push()

        self.work.git("reset", "--hard", "HEAD~")
        self.push()
        self.dead_since[bytes.fromhex(dump)] = self.day

    def fork(self):
        path = f"elsewhere/fork{len(self.tips)}"
        self.client.repositories.fork(APP, path)
        self.tips[path] = self.tips[APP]

    def next_day(self):
        self.day += 1
        self.client.repositories.create(f"clock/day{self.day}")  # ages count in log time

        maintenance = self.server.edge.maintenance.consolidation
        self.server.do(maintenance._due.changed())
        self.server.do(maintenance._search())
        while maintenance._due.to_repack:
            self.server.do(maintenance._repack_next())

    def check_dead_data(self):
        # Whole copies of a file fill the limit, so that packs of different ages must be merged.
        due_days = DUE_DAYS if self.sends_deltas else DUE_DAYS + GRACE_DAYS
        stored = self.server.do(self.server.edge.replica.reads.open(APP)).packs
        for oid, since in list(self.dead_since.items()):
            if oid in stored:
                assert self.day - since <= due_days, f"dead since day {since}"
            else:
                assert self.day - since >= GRACE_DAYS
                del self.dead_since[oid]
                self.pruned_count += 1

    def check_live_data(self, folder):
        for path, tip in self.tips.items():
            copy = clone(self.server.url(path), folder / path)
            assert git("rev-parse", "HEAD", cwd=copy).stdout.strip() == tip


SLOW_RUNS = [
    pytest.param(seed, 6, option, sends_deltas, marks=pytest.mark.slow)
    for seed in range(3)
    for option in ("max_repository_bytes", "max_total_bytes")
    for sends_deltas in (True, False)
]


@pytest.mark.parametrize(
    ("seed", "weeks", "option", "sends_deltas"),
    [(3, 3, "max_repository_bytes", True), *SLOW_RUNS],
)
def test_weeks_of_pushes_and_prunes_succeed_under_a_size_limit(
    api, client, work, tmp_path, monkeypatch, seed, weeks, option, sends_deltas
):
    chance = random.Random(seed)
    project = Project(api.under_test, client, work, chance, sends_deltas=sends_deltas)
    monkeypatch.setattr(fake_core, "time", mock.Mock(time_ns=lambda: project.now_ms() * 10**6))
    monkeypatch.setattr(type(api.under_test.edge.base.clock), "now_ms", lambda _: project.now_ms())
    client.rules.set("limited/", "*", **{option: LIMIT})
    project.edit()
    project.force_push()

    actions = project.edit, project.force_push, project.fork
    for _ in range(7 * weeks):
        for action in chance.choices(actions, weights=(10, 2, 1), k=chance.randrange(3)):
            action()
        project.next_day()
        project.check_dead_data()

    assert project.pruned_count
    project.check_live_data(tmp_path / "clones")
