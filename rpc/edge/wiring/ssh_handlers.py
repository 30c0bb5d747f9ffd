"""Builds the SSH server and the handlers of its commands, for the edge and for each front."""

from typing import TYPE_CHECKING

from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.ssh.algorithms import offered_algorithms
from quorepo.rpc.edge.ssh.commands import Serve, SshCommands
from quorepo.rpc.edge.ssh.lfs_session import LfsCommands
from quorepo.rpc.edge.ssh.ssh_session import GitCommands
from quorepo.rpc.edge.wiring.access import AccessParts
from quorepo.rpc.edge.wiring.base import BaseParts, ReplicaParts
from quorepo.rpc.edge.wiring.read_path import ContentParts, FetchParts, LfsParts
from quorepo.rpc.edge.writes.push import Pushes

if TYPE_CHECKING:  # `new_ssh_server` loads it
    from quorepo.rpc.edge.ssh.ssh_server import SshServer


def ssh_handlers(
    config: NodeConfig,
    base: BaseParts,
    replica: ReplicaParts,
    access: AccessParts,
    content: ContentParts,
    fetch: FetchParts,
    lfs: LfsParts,
    pushes: Pushes | None,
) -> SshCommands:
    """Creates the handlers of the commands of git and git-lfs. A front has no `pushes`."""
    commands = GitCommands(
        fetches=fetch.fetches,
        guard=access.guard,
        history=content.history,
        pushes=pushes,
        reads=replica.reads,
        stale_reads=replica.stale_reads,
        metrics=base.metrics,
        advertise=config.advertise,
        api=config.api,
        limits=config.limits,
    )
    lfs_commands = LfsCommands(
        offers_transfer=config.listen.lfs_over_ssh,
        auditor=access.auditor,
        files=lfs.files,
        guard=access.guard,
        locks=lfs.locks,
        logins=access.logins,
        tokens=access.lfs_tokens,
        metrics=base.metrics,
        advertise=config.advertise,
        limits=config.limits,
    )
    return SshCommands(
        auditor=access.auditor,
        git_commands=commands,
        lfs_commands=lfs_commands,
        logins=access.logins,
        refused_logins=access.refused_logins,
        failures=base.failures,
        metrics=base.metrics,
    )


def new_ssh_server(
    config: NodeConfig,
    base: BaseParts,
    access: AccessParts,
    serve: Serve,
    address: str,
    host_keys: list[bytes],
) -> SshServer:
    """Creates an SSH server that does not listen yet. Raises ConfigError."""
    from quorepo.rpc.edge.ssh.ssh_server import SshServer  # its library takes a while to load

    return SshServer(
        serve=serve,
        guard=access.guard,
        logins=access.logins,
        refused_logins=access.refused_logins,
        metrics=base.metrics,
        ssh_config=config.ssh,
        address=address,
        host_keys=host_keys,
        algorithms=offered_algorithms(config.ssh, config.cluster.tls),
    )
