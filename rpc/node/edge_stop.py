"""Shuts down the edge gracefully, so that no write fails for clients behind a load balancer.

1. The node says that it is not ready and hands over its leaderships, but serves as before, because
   a balancer needs time to notice (`node.stop_delay_s`).
2. It takes no more connections, and its running writes finish (`node.stop_timeout_s`).
3. It stops the jobs that write, refuses all new work and ends its streams. Running reads get a few
   seconds.

The fronts take each step with the edge.
"""

import asyncio
import contextlib
import dataclasses
import logging
from typing import TYPE_CHECKING

from aiohttp import web

from quorepo.rpc.edge.audit.auditor import AuditedRequest
from quorepo.rpc.edge.core_client.client import CORE_TIMEOUT_S
from quorepo.rpc.edge.fronts.servers import READS_GRACE_S
from quorepo.rpc.edge.grpc.transport.grpc_server import GrpcServer
from quorepo.rpc.edge.http.http_server import stop_listening
from quorepo.rpc.node.edge_wiring import Edge
from quorepo.storage.errors import QuorepoError
from quorepo.storage.processes.logs import fields

if TYPE_CHECKING:  # a node without listen.ssh does not load that library
    from quorepo.rpc.edge.ssh.ssh_server import SshServer

log = logging.getLogger(__name__)

_GRPC_GRACE_S = 2.0
_POLL_INTERVAL_S = 0.05


@dataclasses.dataclass(eq=False, repr=False)
class EdgeStop:
    """Shuts down the edge process's HTTP, gRPC and SSH servers, and lets running writes finish."""

    edge: Edge
    http: web.AppRunner
    grpc: GrpcServer
    ssh: SshServer | None

    async def finish_writes(self, failed: asyncio.Event) -> None:
        """Begins the edge's graceful shutdown: fails the readiness probe, transfers Raft
        leadership, stops listening, and waits for running writes.

        These are steps 1 and 2. An edge that has `failed` must not continue, so it skips what
        remains of them.
        """
        node = self.edge.config.node
        await self.edge.health.readiness.leave()
        if failed.is_set() or not (node.stop_delay_s or self._writes()):
            return
        async with asyncio.TaskGroup() as group:
            handing_over = group.create_task(self._hand_over())
            await _wait(failed, node.stop_delay_s)
            await self.edge.fronts.stop("stop_listening")
            await stop_listening(self.http)
            self.grpc.stop_listening()
            if self.ssh is not None:
                self.ssh.stop_listening()
            await self._wait_for_writes(failed, node.stop_timeout_s)
            handing_over.cancel()

    async def close(self) -> None:
        """Stops the edge's servers, and gives the remaining requests a short grace time.

        This is step 3 of the shutdown.
        """
        self.edge.base.job_runner.begin_stop()
        self.edge.base.stopping.set()

        async def stop_api() -> None:
            await self.grpc.stop(_GRPC_GRACE_S)
            await self.edge.imports.running.close()

        async with asyncio.TaskGroup() as group:
            group.create_task(self.http.cleanup())
            group.create_task(self.edge.fronts.stop("close"))
            group.create_task(stop_api())
            if self.ssh is not None:
                group.create_task(self.ssh.stop(READS_GRACE_S))
            group.create_task(self.edge.base.tasks.drain(READS_GRACE_S))
        await self.edge.fronts.stop("flush")  # only now have their gRPC calls ended

    async def _wait_for_writes(self, failed: asyncio.Event, timeout_s: float) -> None:
        now = asyncio.get_running_loop().time
        deadline = now() + timeout_s
        log.info("edge stopped accepting connections", extra=fields(writes=self._writes()))
        while (writes := self._writes()) and not failed.is_set():
            if now() >= deadline:
                log.warning("writes outlast node.stop_timeout_s", extra=fields(writes=writes))
                return
            await _wait(failed, _POLL_INTERVAL_S)

    def _writes(self) -> int:
        contexts = (
            ctx for ctx in self.edge.access.guard.contexts if isinstance(ctx, AuditedRequest)
        )
        running = sum(ctx.is_change or ctx.fills_cache for ctx in contexts)
        return running + len(self.edge.ssh_commands.lfs_uploads)

    async def _hand_over(self) -> None:
        """Transfers this node's leaderships early, so that a SIGKILL costs no election.

        The core tries again when it stops.
        """
        core = self.edge.base.core
        try:
            status = await core.status(CORE_TIMEOUT_S, this_node_only=True)
            for led in (group.group for group in status.groups if group.role == "leader"):
                answer = await core.transfer_leader(led, "", CORE_TIMEOUT_S)
                log_fields = fields(group=led, to=answer.to_node, problem=answer.problem)
                log.info("leadership transfer attempted before shutdown", extra=log_fields)
        except QuorepoError as error:
            log.info(
                "could not transfer leadership before shutdown", extra=fields(error=str(error))
            )


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(event.wait(), timeout_s)
