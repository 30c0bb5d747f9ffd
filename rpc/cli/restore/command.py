"""`quorepo restore`: its options, and the choice between the kinds of restore."""

from datetime import datetime
from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.backup.archive_options import ArchiveOptions, archive_options, with_location
from quorepo.rpc.cli.cluster.takeover_dialog import allow_laxer_option
from quorepo.rpc.cli.common.moments import PointInTime
from quorepo.rpc.cli.common.options import Settings, common_options, config_option
from quorepo.rpc.cli.common.output import warn
from quorepo.rpc.cli.common.platforms import require_linux

if TYPE_CHECKING:
    from quorepo.types import Revision


@click.command("restore")
@archive_options
@click.option(
    "--at",
    type=PointInTime(or_revision=True),
    help="ISO 8601, '10m ago', or before:REVISION with a revision from `quorepo ref log`.  "
    "[default: latest]",
)
@click.option(
    "--timeline",
    type=click.IntRange(1, 10**18),
    metavar="NUMBER",
    help="A timeline from `quorepo backup list`.  [default: the one active at TIME]",
)
@click.option("--repository", metavar="PATH", help="The repository that had this path at TIME.")
@click.option("--below", metavar="PATH", help="All repositories at or below this path.")
@click.option("--as", "new_path", metavar="NEWPATH", help="Restore to this path instead of PATH.")
@click.option(
    "--override-rules",
    is_flag=True,
    help="As an admin of /, roll back refs that rules protect. The rules stay in force for others.",
)
@config_option(required=False)
@click.option(
    "--allow-partial",
    is_flag=True,
    help="In a full restore, continue even if the archive lacks entries or packs.",
)
@click.option(
    "--allow-unread-revocations",
    is_flag=True,
    help="In a full restore, continue without the revocations that a newer release wrote.",
)
@allow_laxer_option
@click.option("--dry-run", is_flag=True, help="Show the plan and change nothing.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@common_options
def command(
    source: ArchiveOptions,
    at: datetime | Revision | None,
    timeline: int | None,
    repository: str | None,
    below: str | None,
    new_path: str | None,
    override_rules: bool,
    config: str | None,
    allow_partial: bool,
    allow_unread_revocations: bool,
    allow_laxer_settings: bool,
    dry_run: bool,
    yes: bool,
    settings: Settings,
) -> None:
    """Restores data from the backup to any point in time.

    With --repository or --below it writes into the running cluster, with your token. A repository
    that still exists at that path, or was renamed to that of --as, gets its old refs back, and
    `quorepo ref restore` can undo that. If the command is interrupted, run it again.

    Without them it restores everything into the empty data directory of the stopped node of
    --config, which becomes the only member of a new cluster. Later revocations and purges remain in
    effect. If that node's backup.url names the archive, the old cluster is superseded and stops
    serving; otherwise the archive is only read.

    Without --from, the archive is the backup.url of --config, or else of the running cluster.

    \b
    Examples:
      quorepo restore --from /mnt/backup --config /var/lib/quorepo/quorepo.toml --dry-run
      quorepo restore --at '2h ago' --repository team/app --as team/app-old
      quorepo restore --from /mnt/backup --at 2030-01-31T14:00Z --below team --dry-run
    """
    allowed = {
        "allow_partial": allow_partial,
        "allow_unread_revocations": allow_unread_revocations,
        "allow_laxer_settings": allow_laxer_settings,
    }
    if repository is None and below is None:
        require_linux("a restore without --repository or --below")
        from quorepo.rpc.cli.restore.cluster import RestoreOptions, restore_cluster

        if new_path is not None:
            raise click.UsageError("--as needs --repository PATH or --below PATH.")
        if override_rules:
            raise click.UsageError("--override-rules needs --repository PATH or --below PATH.")
        source = with_location(source, config, settings) if config else source
        choice = RestoreOptions(source, at, timeline, **allowed)
        restore_cluster(choice, config, dry_run=dry_run, yes=yes, output=settings.output)
        return
    if given := [name.replace("_", "-") for name, is_set in allowed.items() if is_set]:
        raise click.UsageError(f"--{given[0]} is only for a full restore.")

    if repository is not None and below is not None:
        raise click.UsageError("--repository and --below are mutually exclusive.")

    from quorepo.rpc.cli.restore.repositories import restore_repositories
    from quorepo.rpc.cli.restore.selection import Selection
    from quorepo.storage.errors import InvalidArgument
    from quorepo.storage.names import slash_warnings

    try:
        selection = Selection(repository or below or "", new_path, below is not None, at, timeline)
    except InvalidArgument as error:
        raise click.UsageError(str(error)) from error
    if new_path and below is None:
        warn(*slash_warnings(new_path))
    restore_repositories(
        with_location(source, config, settings),
        selection,
        settings,
        override_rules=override_rules,
        dry_run=dry_run,
        yes=yes,
    )
