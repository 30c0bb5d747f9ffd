"""`quorepo cluster`: the cluster as a whole."""

from __future__ import annotations

import click

from quorepo.rpc.cli.cluster.cut_history import cut_history
from quorepo.rpc.cli.cluster.debug_bundle import debug_bundle
from quorepo.rpc.cli.cluster.health import health
from quorepo.rpc.cli.cluster.recover import recover
from quorepo.rpc.cli.cluster.take_over import promote, take_over
from quorepo.rpc.cli.cluster.verify import verify
from quorepo.rpc.cli.common.groups import CommandGroup
from quorepo.rpc.cli.node.members import CLUSTER_COMMANDS


@click.group("cluster", cls=CommandGroup)
def command() -> None:
    """Check the health of the whole cluster, and repair it.

    \b
    Examples:
      quorepo cluster health
      quorepo cluster health -o json
    """


command.add_command(health)
command.add_command(verify)
command.add_command(recover)
command.add_command(take_over)
command.add_command(promote)
command.add_command(debug_bundle)
command.add_command(cut_history)
for _command in CLUSTER_COMMANDS:
    command.add_command(_command)
