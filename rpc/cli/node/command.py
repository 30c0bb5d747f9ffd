"""`quorepo node`: the commands that manage the cluster's nodes."""

from __future__ import annotations

import click

from quorepo.rpc.cli.common.groups import CommandGroup
from quorepo.rpc.cli.node.export import export
from quorepo.rpc.cli.node.members import NODE_COMMANDS
from quorepo.rpc.cli.node.token import token
from quorepo.rpc.cli.node.wait import wait


@click.group("node", cls=CommandGroup)
def command() -> None:
    """List, add, remove, replace and drain the nodes of the cluster.

    \b
    Example:
      quorepo node token --file join-token
    """


command.add_command(export)
command.add_command(token)
command.add_command(wait)
for _command in NODE_COMMANDS:
    command.add_command(_command)
