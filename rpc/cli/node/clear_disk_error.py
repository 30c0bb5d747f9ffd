"""`quorepo node clear-disk-error`: lets a node start again after an error of its disk. Offline."""

import shlex
from pathlib import Path

import click

from quorepo.rpc.cli.common.confirm import confirm
from quorepo.rpc.cli.common.failures import Failure
from quorepo.rpc.cli.common.options import config_option, output_option
from quorepo.rpc.cli.common.output import emit, note, say
from quorepo.rpc.cli.common.platforms import require_linux

_NAMES_MAX = 20  # in a line of the list of losses


@click.command("clear-disk-error")
@config_option()
@click.option(
    "--accept-state",
    is_flag=True,
    help="Also accept a stopped node's damaged state as it is, including its wrong rows.",
)
@click.option(
    "--accept-lost-access",
    is_flag=True,
    help="With --accept-state: do not ask if users, tokens, grants or rules may be wrong.",
)
@click.option("--yes", is_flag=True, help="Do not ask.")
@output_option
def clear_disk_error(
    config: str, accept_state: bool, accept_lost_access: bool, yes: bool, output: str
) -> None:
    """Lets a node start again after a disk error.

    A node records a disk error in its data directory, and will not start while that record exists.
    Clear the error only if the disk is checked and healthy, and you remounted it or restarted the
    machine. Otherwise replace the disk. Run this on the node's machine, as the user that runs the
    node. If no error is recorded, the command changes nothing.

    --accept-state is the last resort for a node that has neither a sound peer nor a backup. It
    lists the rows that may be wrong or lost. They then stay so, and nothing reports them any more.
    The former states, packs and LFS files stay in the data directory's folder before-accept.

    \b
    Examples:
      quorepo node clear-disk-error
      quorepo node clear-disk-error --config n2.toml
    """
    require_linux()
    from quorepo.rpc.config.node_config import load_config
    from quorepo.storage.disk.disk_error import describe_failure, read_disk_error, remove_disk_error
    from quorepo.storage.errors import ConfigError

    if accept_lost_access and not accept_state:
        raise click.UsageError("--accept-lost-access needs --accept-state")

    line = ""
    try:
        data_dir = load_config(Path(config)).node.data_dir
        if accept_state:
            line = _accept_states(data_dir, config, yes=yes, loses_access=accept_lost_access)
        if (found := read_disk_error(data_dir)) is not None:
            note(describe_failure(data_dir, found))
            confirm(
                "Is the disk checked, healthy and remounted, so that the node may use it again?",
                yes=yes,
                again=f"quorepo node clear-disk-error --config {shlex.quote(config)} --yes",
            )
            remove_disk_error(data_dir)
    except ConfigError as error:
        raise Failure(error.message, next_step=error.next_step) from error
    except OSError as error:
        raise Failure(
            f"cannot clear the disk error: {error}",
            next_step="run this as the user that runs the node, on a writable disk",
        ) from error
    if found and not line:
        line = "cleared: the node may start again"
    line = line or f"{data_dir} has no disk error noted"
    emit({"data_dir": str(data_dir), "cleared": found}, output, lambda: say(line))


def _accept_states(data_dir: Path, config: str, *, yes: bool, loses_access: bool) -> str:
    """Lists what a stopped node's states have lost, asks, and accepts them. Returns the result's
    line. Raises OSError."""
    import sqlite3

    from quorepo.cluster.disk.stopped_disk import locking_data_dir
    from quorepo.cluster.repair.acceptance import REPORT_FILE, accept, salvaged_states
    from quorepo.cluster.state.failing_entry import REMEDY, FailingEntry
    from quorepo.storage.errors import DamagedState, FatalError, Rejected

    again = f"quorepo node clear-disk-error --config {shlex.quote(config)} --accept-state --yes"
    try:
        with locking_data_dir(data_dir), salvaged_states(data_dir) as drafts:
            if not drafts:
                return "nothing to accept: the states pass all checks; start the node"

            for draft in drafts:
                for line in draft.describe(_NAMES_MAX):
                    note(line)
            if any(draft.loses_access_data for draft in drafts):
                again += " --accept-lost-access"
                question = "Revoked users, tokens and grants may work again, and rules may be gone"
                confirm(f"{question}. Accept that?", yes=loses_access, again=again)
            confirm("Accept the rows as they are?", yes=yes, again=again)
            kept = accept(data_dir, drafts)
    except FailingEntry as error:
        problem = f"the state of group {error.group} passes all checks, but {error}"
        raise Failure(problem, unchanged=True, next_step=REMEDY) from error
    except (DamagedState, FatalError, sqlite3.Error) as error:
        if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_FULL:
            problem = "the disk has no space for a copy of the states"
            raise Failure(
                problem, unchanged=True, next_step="enlarge the disk, and try again"
            ) from error
        cause = error.finding if isinstance(error, DamagedState) else str(error).partition(";")[0]
        raise Failure(
            f"the state is too damaged to be used: {cause}",
            next_step="keep the data directory, and accept another node's state or restore a "
            'backup; see "Without a sound node" in docs/recovery.md',
        ) from error
    except Rejected as error:
        raise Failure(error.message, next_step=error.next_step) from error

    note(f"this list, with all names, is in {kept / REPORT_FILE}")
    note(f"the former states, packs and LFS files stay in {kept}, even after a purge")
    note(f"when you need nothing from there, free their space: rm -r {shlex.quote(str(kept))}")
    return "accepted: start the node, and check its refs, users and rules"
