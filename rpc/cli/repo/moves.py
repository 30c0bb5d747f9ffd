"""`quorepo repo rename|fork|deleted|undelete`: repositories that move, are copied, or come back."""

from __future__ import annotations

import re
import uuid
from datetime import datetime
from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.common.completers import complete_repository
from quorepo.rpc.cli.common.moments import PointInTime
from quorepo.rpc.cli.common.shared_options import Settings, common_options
from quorepo.rpc.cli.repo.mint import Mint, emit_new_repository, mint_option

if TYPE_CHECKING:
    from quorepo import Client
    from quorepo.types import DeletedRepository


_REQUEST_ID_HELP = "Repeat an earlier request whose outcome is not known (a UUID)."
_REPOSITORY_ID = re.compile(r"[0-9a-f]{32}")


@click.command("rename")
@click.argument("path", shell_complete=complete_repository)
@click.argument("new_path")
@click.option("--request-id", type=click.UUID, help=_REQUEST_ID_HELP)
@common_options
def rename(path: str, new_path: str, request_id: uuid.UUID | None, settings: Settings) -> None:
    """Moves a repository to another path; its id and its history stay.

    The old path is free at once: clients that use it find nothing there.

    \b
    Example:
      quorepo repo rename team/app team/application
    """
    from quorepo.rpc.cli.common.api import api_client
    from quorepo.rpc.cli.common.output import emit_done

    with api_client(settings) as client:
        renamed = client.repositories.rename(
            path, new_path, request_id=str(request_id) if request_id else None
        )
    document = {"repository_id": renamed.repository_id, "path": renamed.path}
    emit_done(document, settings.output, f"renamed {path} to {renamed.path}")


@click.command("fork")
@click.argument("path", shell_complete=complete_repository)
@click.argument("new_path")
@mint_option
@click.option("--request-id", type=click.UUID, help=_REQUEST_ID_HELP)
@common_options
def fork(
    path: str, new_path: str, mint: Mint | None, request_id: uuid.UUID | None, settings: Settings
) -> None:
    """Copies a repository; the copy shares the pack files until either side consolidates.

    \b
    Examples:
      quorepo repo fork team/app alice/app
      quorepo repo fork team/app agents/task-7 --mint write --as agent-7 -o json
    """
    from quorepo.rpc.cli.common.api import api_client

    repeated = str(request_id) if request_id else None
    with api_client(settings) as client:
        if mint is None:
            forked, minted = client.repositories.fork(path, new_path, request_id=repeated), None
        else:
            forked, minted = client.repositories.fork_with_token(
                path, new_path, request_id=repeated, **mint
            )
    document = {
        "repository_id": forked.repository_id,
        "path": forked.path,
        "forked_from": path,
        "source_revision": str(forked.source_revision),
    }
    emit_new_repository(document, minted, settings.output, f"forked {path} to {forked.path}")


@click.command("deleted")
@common_options
def deleted(settings: Settings) -> None:
    """Lists deleted repositories that can still be restored.

    \b
    Example:
      quorepo repo deleted
    """
    from quorepo.rpc.cli.common.api import api_client
    from quorepo.rpc.cli.common.output import emit, print_table

    with api_client(settings) as client:
        documents = [_document(repository) for repository in client.repositories.list_deleted()]
    keys = ("path", "repository_id", "delete_time", "purge_time")
    emit(
        documents,
        settings.output,
        lambda: print_table(
            "",
            ("path", "repository id", "deleted", "kept until"),
            [[document[key] for key in keys] for document in documents],
        ),
    )


@click.command("undelete")
@click.argument("repository", metavar="[PATH|REPOSITORY_ID]", required=False)
@click.option("--to", "path", default="", help="Restore it at this path instead of its old path.")
@click.option(
    "--below", metavar="PATH", help="Restore all that were deleted at or below this path."
)
@click.option("--since", type=PointInTime(), help="With --below: ISO 8601, or '10m ago'.")
@click.option("--dry-run", is_flag=True, help="With --below: show the plan and change nothing.")
@click.option("--yes", is_flag=True, help="With --below: do not ask.")
@click.option("--request-id", type=click.UUID, help=_REQUEST_ID_HELP)
@common_options
def undelete(
    repository: str | None,
    path: str,
    below: str | None,
    since: datetime | None,
    dry_run: bool,
    yes: bool,
    request_id: uuid.UUID | None,
    settings: Settings,
) -> None:
    """Restores a deleted repository completely.

    A path is enough if only one deleted repository had it; `quorepo repo deleted` lists the ids.

    \b
    Examples:
      quorepo repo undelete team/app
      quorepo repo undelete team/app --to team/app-of-yesterday
      quorepo repo undelete --below team/ --since '2h ago'
    """
    from quorepo.rpc.cli.common.api import api_client
    from quorepo.rpc.cli.common.output import emit_done
    from quorepo.rpc.cli.repo.undelete_below import undelete_below

    if below and since and not (repository or path or request_id):
        undelete_below(below, since, settings, dry_run=dry_run, yes=yes)
        return
    if repository is None or below or since or dry_run:
        raise click.UsageError(
            "give PATH|REPOSITORY_ID [--to] [--request-id], or --below and --since [--dry-run]"
        )
    with api_client(settings) as client:
        is_id = _REPOSITORY_ID.fullmatch(repository) is not None
        repository_id = repository if is_id else _id_of(client, repository)
        back = client.repositories.undelete(
            repository_id, path, request_id=str(request_id) if request_id else None
        )
    document = {"repository_id": repository_id, "path": back}
    emit_done(document, settings.output, f"{back} is back")


def _id_of(client: Client, path: str) -> str:
    from quorepo.rpc.cli.common.failures import Failure

    found = [
        repository for repository in client.repositories.list_deleted() if repository.path == path
    ]
    if not found:
        raise Failure(
            f"no deleted repository of the path {path!r} is kept; nothing was changed",
            next_step="quorepo repo deleted",
        )
    if len(found) > 1:
        ids = ", ".join(repository.repository_id for repository in found)
        raise Failure(
            f"several repositories were deleted at {path!r} ({ids}); nothing was changed",
            next_step="quorepo repo undelete REPOSITORY_ID",
        )
    return found[0].repository_id


def _document(repository: DeletedRepository) -> dict[str, str]:
    from quorepo.rpc.cli.common.api import moment

    return {
        "path": repository.path,
        "repository_id": repository.repository_id,
        "delete_time": moment(repository.delete_time),
        "purge_time": moment(repository.purge_time),
        "revision": str(repository.revision),
    }
