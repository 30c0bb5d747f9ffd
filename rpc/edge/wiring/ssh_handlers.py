"""Builds the SSH server and the handlers of its commands, for the edge and for each front."""

from typing import TYPE_CHECKING

from quorepo.rpc.edge.ssh.algorithms import offered_algorithms
from quorepo.rpc.edge.ssh.commands import Serve, SshCommands
from quorepo.rpc.edge.ssh.lfs_session import LfsCommands
from quorepo.rpc.edge.ssh.ssh_session import GitCommands
from quorepo.rpc.edge.wiring.read_path import ReadParts
from quorepo.rpc.edge.writes.push import Pushes

if TYPE_CHECKING:  # `new_ssh_server` loads it
    from quorepo.rpc.edge.ssh.ssh_server import SshServer


def ssh_handlers(parts: ReadParts, pushes: Pushes | None) -> SshCommands:
    """Creates the handlers of the commands of git and git-lfs. A front has no `pushes`."""
    commands = GitCommands(
        fetches=parts.fetch.fetches,
        guard=parts.access.guard,
        history=parts.content.history,
        pushes=pushes,
        reads=parts.replica.reads,
        stale_reads=parts.replica.stale_reads,
        metrics=parts.base.metrics,
        advertise=parts.config.advertise,
        api=parts.config.api,
        limits=parts.config.limits,
    )
    lfs_commands = LfsCommands(
        offers_transfer=parts.config.listen.lfs_over_ssh,
        auditor=parts.access.auditor,
        files=parts.lfs.files,
        guard=parts.access.guard,
        locks=parts.lfs.locks,
        logins=parts.access.logins,
        tokens=parts.access.lfs_tokens,
        metrics=parts.base.metrics,
        advertise=parts.config.advertise,
        limits=parts.config.limits,
    )
    return SshCommands(
        auditor=parts.access.auditor,
        git_commands=commands,
        lfs_commands=lfs_commands,
        logins=parts.access.logins,
        refused_logins=parts.access.refused_logins,
        failures=parts.base.failures,
        metrics=parts.base.metrics,
    )


def new_ssh_server(
    parts: ReadParts, serve: Serve, address: str, host_keys: list[bytes]
) -> SshServer:
    """Creates an SSH server that does not listen yet. Raises ConfigError."""
    from quorepo.rpc.edge.ssh.ssh_server import SshServer  # its library takes a while to load

    return SshServer(
        serve=serve,
        guard=parts.access.guard,
        logins=parts.access.logins,
        refused_logins=parts.access.refused_logins,
        metrics=parts.base.metrics,
        ssh_config=parts.config.ssh,
        address=address,
        host_keys=host_keys,
        algorithms=offered_algorithms(parts.config.ssh, parts.config.cluster.tls),
    )
