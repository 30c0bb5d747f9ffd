"""`quorepo node export`: plain bare repositories from a stopped node's disk. Offline."""

import dataclasses
from pathlib import Path

import click

from quorepo.cluster.groups import GROUPS
from quorepo.rpc.cli.common.failures import EXIT_FOUND, EXIT_REFUSED, Failure
from quorepo.rpc.cli.common.options import config_option, output_option
from quorepo.rpc.cli.common.output import emit, note, say
from quorepo.rpc.cli.common.platforms import require_linux
from quorepo.rpc.cli.common.progress import progress

_KEEP = "keep the data directory, or a copy of it"


@click.command("export")
@click.argument("target", metavar="DIR", type=click.Path(file_okay=False, path_type=Path))
@config_option()
@click.option("--below", metavar="PATH", default="", help="Only this repository or folder.")
@output_option
def export(target: Path, config: str, below: str, output: str) -> None:
    """Writes the repositories of a stopped node into DIR, as plain bare repositories.

    It needs no cluster and no majority, and changes nothing in the data directory. It includes
    hidden refs, deleted repositories, and pushes that are only in the journal. DIR must be new or
    empty. Every reachable object is read back; the exit code is 6 if a repository is incomplete.
    Evicted files come from the tier, or else from the backup.

    \b
    Examples:
      quorepo node export /mnt/spare/export
      quorepo node export --config n2.toml --below team/ /mnt/spare/team
    """
    require_linux()
    import resource
    import sqlite3

    from quorepo.cluster.disk.exporting import export_node
    from quorepo.cluster.tier.offline_loads import OfflineLoads
    from quorepo.rpc.config.node_config import load_config
    from quorepo.storage.disk.disk_error import describe_failure, read_disk_error
    from quorepo.storage.errors import ConfigError, FatalError, InvalidArgument, Rejected
    from quorepo.storage.names import normalize_path

    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # dulwich opens every pack

    try:
        node = load_config(Path(config))
        below = normalize_path(below) if below.strip("/") else ""
        if (noted := read_disk_error(node.node.data_dir)) is not None:
            note(
                f"warning: {describe_failure(node.node.data_dir, noted)}; "
                "write the export to another disk"
            )

        with progress("export") as advance:
            done = export_node(
                node.node.data_dir,
                GROUPS,
                target,
                below,
                lambda *counts: advance("repositories", *counts),
                OfflineLoads(node.tier, node.backup).load,
            )
    except (ConfigError, InvalidArgument) as error:
        raise Failure(error.message, next_step=error.next_step) from error
    except Rejected as error:
        raise Failure(error.message, next_step=error.next_step, exit_code=EXIT_REFUSED) from error
    except (FatalError, sqlite3.Error, OSError) as error:
        cause = str(error).partition(";")[0]
        raise Failure(
            f"the export in {target} is not complete: {cause}", next_step=_KEEP
        ) from error

    if below and not done.repositories and not done.faults:
        raise Failure(f"this disk has no repository at or below {below!r}")
    broken = [one for one in done.repositories if one.fault]

    def lines() -> None:
        count = len(done.repositories)
        deleted = sum(one.deleted for one in done.repositories)
        say(f"exported to {target}: {count} repositories, {deleted} of them deleted")
        for one in broken:
            say(f"not whole: {one.path or one.repository_id} ({one.folder}): {one.fault}")
        for fault in done.faults:
            say(f"not whole: {fault}")
        for change in done.left_out:
            say(f"left out: entry {change.index} of group {change.group}: {change}")

    emit(dataclasses.asdict(done), output, lines)
    if broken or done.faults:
        raise Failure("the export is incomplete", next_step=_KEEP, exit_code=EXIT_FOUND)
