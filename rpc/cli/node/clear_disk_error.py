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
@click.option(
    "--accept-state",
    is_flag=True,
    help="Also accept a stopped node's damaged state as it is, including its wrong rows.",
)
@click.option("--yes", is_flag=True, help="Do not ask.")
@output_option
def clear_disk_error(config: str, accept_state: bool, yes: bool, output: str) -> None:
    """Lets a node start again after a disk error.

    A node records a disk error in its data directory, and will not start while that record exists.
    Clear the error only if the disk is checked and healthy, and you remounted it or restarted the
    machine. Otherwise replace the disk. Run this on the node's machine, as the user that runs the
    node. If no error is recorded, the command changes nothing.

    --accept-state is the last resort for a node that has neither a sound peer nor a backup. A wrong
    ref, user or rule then stays wrong, and nothing reports it any more.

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
        if accept_state:
            _accept_states(data_dir, config, yes=yes)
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
    if accept_state:
        line = "accepted: start the node, and check its refs, users and rules"
    emit({"data_dir": str(data_dir), "cleared": found}, output, lambda: say(line))


def _accept_states(data_dir: Path, config: str, *, yes: bool) -> None:
    """Asks, and then removes the checksums of a stopped node's states. Raises OSError."""
    import sqlite3

    from quorepo.cluster.disk.stopped_disk import kept_stopped
    from quorepo.cluster.repair.record import accept_state
    from quorepo.storage.disk.layout import GroupLayout
    from quorepo.storage.errors import DamagedState, FatalError, Rejected

    try:
        with kept_stopped(data_dir):
            confirm(
                "Accept all rows as they are, even wrong refs, users and rules?",
                yes=yes,
                again=f"quorepo node clear-disk-error --config {shlex.quote(config)} "
                "--accept-state --yes",
            )
            for folder in sorted((data_dir / "groups").glob("[0-9]")):
                accept_state(GroupLayout(data_dir, int(folder.name)))
    except (DamagedState, FatalError, sqlite3.Error) as error:
        cause = error.finding if isinstance(error, DamagedState) else str(error).partition(";")[0]
        raise Failure(
            f"the state is too damaged to be used: {cause}",
            next_step="keep the data directory, and restore a backup: quorepo restore --help",
        ) from error
    except Rejected as error:
        raise Failure(error.message, next_step=error.next_step) from error
