"""`quorepo repo purge`: removes a deleted repository for good."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.common.shared_options import Settings, common_options

if TYPE_CHECKING:
    from quorepo.types import Purge


@click.command("purge")
@click.argument("path", required=False, default="")
@click.option("--id", "repository_id", default="", help="The repository's id, instead of PATH.")
@click.option("--dry-run", is_flag=True, help="Name the repository and its forks; change nothing.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@common_options
def purge(path: str, repository_id: str, dry_run: bool, yes: bool, settings: Settings) -> None:
    """Removes a deleted repository for good.

    Its refs and their history go at once. Each node removes its files at its next sweep
    (storage.sweep_interval_s), whatever the retention. Forks and the backup keep their copies.
    Needs the role admin on /.

    \b
    Examples:
      quorepo repo purge team/leaked --dry-run
      quorepo repo purge team/leaked
    """
    from quorepo.rpc.cli.common.api import api_client
    from quorepo.rpc.cli.common.confirm import confirm
    from quorepo.rpc.cli.common.output import emit_done

    if bool(path) == bool(repository_id):
        raise click.UsageError("give either PATH or --id")
    with api_client(settings) as client:
        plan = client.repositories.purge(repository_id, path=path, dry_run=True)
        name = f"{plan.path} ({plan.repository_id})"
        _tell_copies(plan)
        if not dry_run:
            again = f"quorepo repo purge --id {plan.repository_id} --yes"
            confirm(f"Purge the deleted repository {name} for good?", yes=yes, again=again)
            client.repositories.purge(plan.repository_id)
    document = {**dataclasses.asdict(plan), "revision": str(plan.revision), "purged": not dry_run}
    emit_done(document, settings.output, f"{name} {'would be' if dry_run else 'is'} purged")


def _tell_copies(plan: Purge) -> None:
    for fork in plan.forks:
        deleted = f" (deleted, {fork.repository_id})" if fork.deleted else ""
        click.echo(f"{fork.path}{deleted} shares its objects and keeps them", err=True)
    if more := plan.fork_count - len(plan.forks):
        click.echo(f"{more} more repositories share its objects", err=True)
    if plan.has_backup:
        click.echo(
            f"the backup keeps a copy until: quorepo backup purge {plan.repository_id}",
            err=True,
        )
