"""Maintenance of one edge over a core without Raft: on demand, and all the time."""

import asyncio
import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from quorepo.rpc.edge.maintenance.pack_switch import MaintenanceOutcome
from support.edge import EdgeUnderTest, edge_config, running_edge
from support.git import WorkTree
from support.grpc_api import Api


def push_many(api: Api, work: WorkTree, path: str, count: int) -> list[str]:
    """One push per commit."""
    heads = []
    for number in range(count):
        heads.append(work.commit(f"{number}", {"file.txt": "x\n" * 200 + f"{number}\n"}))
        work.git("push", "--quiet", api.under_test.url(path), "HEAD:refs/heads/main")
    return heads


def run_maintenance(api: Api, path: str, kind: str, **arguments: Any) -> MaintenanceOutcome:
    edge = api.under_test.edge

    async def work() -> MaintenanceOutcome:
        method: Any = (
            edge.maintenance.consolidation.optimize
            if kind == "optimize"
            else edge.maintenance.consolidation.prune
        )
        outcome: MaintenanceOutcome = await method(
            path, edge.base.origins.new("admin"), **arguments
        )
        return outcome

    return api.under_test.do(work())


async def optimize_elsewhere(api: Api, path: str) -> None:
    """As another node does it, once."""
    api.under_test.core.before_replacement = None
    edge = api.under_test.edge
    lock, edge.maintenance.pack_switch.lock = edge.maintenance.pack_switch.lock, asyncio.Lock()
    try:
        await edge.maintenance.consolidation.optimize(
            path, edge.base.origins.new("other"), incremental=True
        )
    finally:
        edge.maintenance.pack_switch.lock = lock


@contextlib.contextmanager
def looked_after(folder: Path, **storage: Any) -> Iterator[EdgeUnderTest]:
    """A leader that looks for what to consolidate all the time."""
    config = edge_config(folder / "data", storage={"consolidation_interval_s": 0.05, **storage})
    with (
        running_edge(config) as server,
        server.running(*server.edge.maintenance.consolidation.jobs()),
    ):
        yield server


def packs_of(server: EdgeUnderTest, path: str = "r") -> list[bytes]:
    digests: list[bytes] = server.do(server.edge.replica.reads.open(path)).pack_digests
    return digests


def shrink_job(server: EdgeUnderTest):
    [job] = (
        job
        for job in server.edge.maintenance.consolidation.jobs()
        if job.name == "full repositories"
    )
    return job


def shrink_full_repositories(server: EdgeUnderTest) -> None:
    """Runs the merges that writes under a size limit or quota have asked for."""
    while server.edge.checks.rule_checker.full:
        server.do(shrink_job(server).step())
