"""A node that missed ten minutes of 100 pushes a second catches up from the log, with defaults."""

import asyncio
import hashlib
import os
import time

import pytest
from bench.task_site import OwnPack
from prometheus_client.parser import text_string_to_metric_families
from support.demo import Demo
from support.git import clone, git, refs_of
from support.state.state_log import command, transaction
from support.waiting import eventually

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.core_client.client import Core
from quorepo.storage.disk.layout import GroupLayout

pytestmark = [pytest.mark.system, pytest.mark.slow]

STORAGE = 1
ABSENCE_S, PUSHES = 600, 60_000
REPOSITORIES = 2000  # so many that none has enough packs for a merge


def metric(demo, node, name):
    return sum(
        sample.value
        for family in text_string_to_metric_families(demo.metrics(node))
        for sample in family.samples
        if sample.name == f"quorepo_{name}" and sample.labels.get("group", "1") == "1"
    )


def small_push(number):
    own = OwnPack.make("1" * 40, "2" * 40, number)
    pack = log_pb2.PackAddition(
        digest=hashlib.sha256(own.pack).digest(),
        index_digest=hashlib.sha256(own.idx).digest(),
        pack_bytes=len(own.pack),
        index_bytes=len(own.idx),
        object_count=1,
        encoding=log_pb2.PACK_ENCODING_INLINE,
        pack=own.pack,
        index=own.idx,
    )
    update = log_pb2.RefUpdate(name=b"refs/heads/main", new_oid=own.oid, any_old=True)
    body = transaction(update, repository_id=f"{number % REPOSITORIES:032x}", packs=[pack])
    return command(body, number + 1, first_seen_ms=int(1000 * time.time()))


async def push_to_core(socket_path, numbers):
    """Proposes what an edge would for each push, which saves the cost of git."""
    core = Core(socket_path)

    async def push():
        for number in numbers:
            await core.propose(STORAGE, small_push(number), 120.0)

    try:
        await asyncio.gather(*(push() for _ in range(100)))
    finally:
        await core.close()


def test_node_down_for_ten_minutes_of_pushes_catches_up_from_a_new_leaders_log(tmp_path, work):
    with Demo(tmp_path / "demo") as demo:
        work.commit("first", {"file": b"first"})
        work.git("push", "-q", demo.url("n1", "real/repo"), "HEAD:refs/heads/main")
        demo.wait_until_whole()
        away = demo.follower(STORAGE)
        others = [name for name in demo.nodes if name != away]
        demo.kill(away)
        for start in range(0, PUSHES, REPOSITORIES):
            numbers = iter(range(start, start + REPOSITORIES))
            asyncio.run(push_to_core(demo.core_socket(others[0]), numbers))
            work.commit("too large for the log", {"file": os.urandom(200_000)})
            work.git("push", "-q", demo.url(others[0], "real/repo"), "HEAD:refs/heads/main")
        old = demo.leader(STORAGE, others[0])
        (new,) = set(others) - {old}
        eventually(  # the gauge is set periodically, after a sync of the new packs
            lambda: metric(demo, new, "raft_catch_up_entries") > PUSHES,
            what="the follower keeps all entries that the absent node lacks",
        )
        goal, size = metric(demo, old, "raft_commit_index"), metric(demo, new, "journal_bytes")

        demo.kill(old)
        began = time.monotonic()
        demo.restart(away)
        url = demo.url(away, "real/repo")
        eventually(
            lambda: (
                git("ls-remote", url, check=False).returncode == 0
                and metric(demo, away, "raft_applied_index") >= goal
            ),
            timeout_s=ABSENCE_S,
            what="it catches up faster than the pushes arrived",
        )
        print(f"caught up in {time.monotonic() - began:.0f} s from {size / 1e6:.0f} MB of journal")
        assert metric(demo, away, "snapshots_total") == 0
        folder = GroupLayout(demo.nodes[away].data_dir, STORAGE).repositories
        assert sum(1 for _ in folder.glob("*/objects/pack/*.pack")) > PUSHES
        assert refs_of(url) == refs_of(demo.url(new, "real/repo"))
        git("fsck", "--strict", cwd=clone(url, tmp_path / "clone"))

        demo.restart(old)
        eventually(
            lambda: metric(demo, new, "raft_first_index") > goal - 50_000,
            timeout_s=120,
            what="the log is compacted again",
        )
