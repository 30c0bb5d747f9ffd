"""`quorepo node clear-disk-error`: lets a node start again after an error of its disk. Offline."""

from __future__ import annotations

import shlex
from pathlib import Path

import click

from quorepo.rpc.cli.common.confirm import confirm
from quorepo.rpc.cli.common.failures import Failure
from quorepo.rpc.cli.common.options import config_option, output_option
from quorepo.rpc.cli.common.output import emit, note, say
from quorepo.rpc.cli.common.platforms import require_linux


@click.command("clear-disk-error")
@config_option()
@click.option("--yes", is_flag=True, help="Do not ask.")
@output_option
def clear_disk_error(config: str, yes: bool, output: str) -> None:
    """Lets a node start again after a disk error.

    A node records a disk error in its data directory, and will not start while that record exists.
    Clear the error only if the disk is checked and healthy, and you remounted it or restarted the
    machine. Otherwise replace the disk. Run this on the node's machine, as the user that runs the
    node. If no error is recorded, the command changes nothing.

    \b
    Examples:
      quorepo node clear-disk-error
      quorepo node clear-disk-error --config n2.toml
    """
    require_linux()
    from quorepo.rpc.config.node_config import load_config
    from quorepo.storage.disk.disk_error import clear_note, finding, read_note
    from quorepo.storage.errors import ConfigError

    try:
        data_dir = load_config(Path(config)).node.data_dir
        if (found := read_note(data_dir)) is not None:
            note(finding(data_dir, found))
            confirm(
                "Is the disk checked, healthy and remounted, so that the node may use it again?",
                yes=yes,
                again=f"quorepo node clear-disk-error --config {shlex.quote(config)} --yes",
            )
            clear_note(data_dir)
    except ConfigError as error:
        raise Failure(error.message, next_step=error.next_step) from error
    except OSError as error:
        raise Failure(
            f"cannot clear the disk error: {error}",
            next_step="run this as the user that runs the node, on a writable disk",
        ) from error
    line = "cleared: the node may start again" if found else f"{data_dir} has no disk error noted"
    emit({"data_dir": str(data_dir), "cleared": found}, output, lambda: say(line))
