"""A cache with 10,000 idle repositories costs each node almost nothing. Prints its figures."""

import contextlib
import itertools
import sqlite3
import time

import msgspec
import pytest
from support.demo import Demo
from support.repositories.large_shapes import cpu_s
from support.waiting import eventually

from quorepo import Client
from quorepo.cluster.state.machine.schema.policy_kinds import MIRROR, MIRROR_STATE
from quorepo.cluster.state.sums.head import drop_sums
from quorepo.rpc.features.mirrors.records import State, inheriting_record
from quorepo.storage.disk.layout import GroupLayout
from quorepo.types import MirrorFolder

pytestmark = pytest.mark.slow

ALLOWED = ("--set", "imports.allow_http=true", "--set", "imports.allow_private=true")
NUMBERS = itertools.count()


def prefill(data_dir, source, now_ms):
    """Gives a stopped node the rows of empty cached repositories."""
    with contextlib.ExitStack() as stack:
        files = (next(GroupLayout(data_dir, n).state_dir.glob("*.sqlite3")) for n in (0, 1))
        directory, storage = (
            stack.enter_context(contextlib.closing(sqlite3.connect(file))) for file in files
        )
        drop_sums(directory)
        drop_sums(storage)
        _, *model = storage.execute("SELECT * FROM repositories ORDER BY created_ms").fetchone()
        insert = f"INSERT INTO repositories VALUES (?{', ?' * len(model)})"
        for number in range(10_000):
            key = f"{number:032x}"
            storage.execute(insert, (key, *model))
            directory.execute("INSERT INTO paths VALUES (?, ?, 1, 0)", (f"cache/{number}", key))
            for kind, record in {
                MIRROR: inheriting_record(f"{source}{number}.git", key),
                MIRROR_STATE: State(success_ms=now_ms, read_ms=now_ms, kept=(), is_partial=True),
            }.items():
                row = kind, key, msgspec.json.encode(record)
                directory.execute("INSERT INTO policies VALUES (?, ?, 'pull', ?)", row)
        directory.commit()
        storage.commit()


def loads(demo, seconds, work=lambda: None):
    """Returns the CPU of each node for each second, in which it does `work` four times."""
    before = {node.pid: cpu_s(node.pid) for node in demo.nodes.values()}
    began, done = time.monotonic(), 0
    while (done := done + 1) <= 4 * seconds:
        work()
        time.sleep(max(0, began + done / 4 - time.monotonic()))
    return [(cpu_s(pid) - old) / seconds for pid, old in before.items()]


def measure(demo, client):
    """Returns the loads at rest and with creations."""
    client.cluster.transfer_leader("n1")
    eventually(lambda: max(loads(demo, 3)) < 0.06, timeout_s=120, what="the end of the start")
    found = (
        loads(demo, 30),
        loads(demo, 30, lambda: client.repositories.create(f"r{next(NUMBERS)}")),
    )
    print("share of a core at rest, and creating:", [[f"{n:.1%}" for n in one] for one in found])
    return found


def test_ten_thousand_idle_mirrors_add_almost_no_load(tmp_path):
    with (
        Demo(tmp_path / "demo", *ALLOWED) as demo,
        Client(demo.nodes["n1"].grpc, token=demo.token, timeout_s=120) as client,
    ):
        demo.wait_until_whole()
        source = f"{demo.nodes['n1'].http}/never-called/"
        client.mirrors.add("cache/", source, "pull", folder=MirrorFolder(on_demand=True))
        without, few = measure(demo, client)
        now_ms = int(time.time() * 1000)
        for name, node in demo.nodes.items():
            demo.kill(name)
            prefill(node.data_dir, source, now_ms)
        demo.make_whole()
        resting, many = measure(demo, client)
        [mirror] = client.mirrors.list("cache/9999")
        assert not mirror.status.waits
        assert max(resting) - min(without) < 0.05
        assert sum(many) - sum(resting) <= 1.2 * (sum(few) - sum(without))
