"""Waits until this node belongs to a cluster, and builds the command that registers it."""

import asyncio
from collections.abc import Coroutine
from typing import Any, Protocol

from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.cluster.members.formation import FormationPlan
from quorepo.cluster.proposals import new_command
from quorepo.cluster.state.levels import Registration, Wait
from quorepo.internal.v1 import log_pb2, peer_pb2


class NodeDetails(Protocol):
    """The addresses and the version that a node registers with the cluster."""

    @property
    def http_url(self) -> str: ...
    @property
    def grpc_address(self) -> str: ...
    @property
    def metrics_url(self) -> str: ...
    @property
    def version(self) -> str:
        """The release of quorepo that this node runs."""
        ...

    @property
    def formation(self) -> FormationPlan:
        """The settings that say how this node founds or joins its cluster."""
        ...


async def wait_until_formed(forming: Coroutine[Any, Any, object], stopping: asyncio.Event) -> bool:
    """Runs `forming`, which founds or joins a cluster; returns False if `stopping` is set before it
    finishes.
    """
    task = asyncio.create_task(forming)
    stopped = asyncio.create_task(stopping.wait())
    await asyncio.wait({task, stopped}, return_when=asyncio.FIRST_COMPLETED)
    stopped.cancel()
    if not task.done():
        task.cancel()
        await asyncio.wait({task})
        return False
    task.result()
    return True


def level_wait_at_startup(
    identity: NodeIdentity, boot: peer_pb2.BootRecord, *, holds: bool
) -> Wait:
    """Returns whether a starting node asks the cluster to postpone raising its feature level: not
    at all, because it has just started, or because it is configured to (`holds`).
    """
    founders = identity.founding.replicas if identity.founding else ()
    is_founder = any(one.replica_id == identity.replica_id for one in founders)
    if is_founder and not any(group.term for group in boot.groups):
        return Wait.NONE  # a new cluster has no release to go back to
    return Wait.HELD if holds else Wait.STARTING


def registration(
    identity: NodeIdentity, peer_address: str, reached: NodeDetails, wait: Wait
) -> log_pb2.Command:
    """Builds the command that registers this node. Its request id is new, so the latest wins."""
    return new_command(
        f"node:{identity.node}",
        register_node=log_pb2.RegisterNode(
            name=identity.node,
            replica_id=identity.replica_id,
            peer_address=peer_address,
            http_url=reached.http_url,
            grpc_address=reached.grpc_address,
            metrics_url=reached.metrics_url,
            version=Registration(reached.version, reached.formation.level, wait).encode(),
        ),
    )
