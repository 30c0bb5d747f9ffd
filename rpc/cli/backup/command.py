"""`quorepo backup`: the continuous backup and its archive."""

import click

from quorepo.rpc.cli.common.command_groups import LazyGroup

_COMMANDS: dict[str, tuple[str, str]] = {
    "status": ("quorepo.rpc.cli.backup.status", "Show how far the archive is behind."),
    "now": ("quorepo.rpc.cli.backup.now", "Wait until the archive has everything."),
    "list": ("quorepo.rpc.cli.backup.list", "Show what can be restored."),
    "verify": ("quorepo.rpc.cli.backup.verify", "Try a restore into a scratch folder."),
    "expire": ("quorepo.rpc.cli.backup.expire", "Delete data older than the retention."),
    "purge": ("quorepo.rpc.cli.backup.purge", "Permanently remove a deleted repository."),
}


@click.group("backup", cls=LazyGroup, lazy=_COMMANDS)
def command() -> None:
    """Watch, verify and expire the continuous backup. It runs once backup.url is set.

    \b
    Examples:
      quorepo backup status
      quorepo backup now
    """
