"""`quorepo repo`: repositories by path."""

from __future__ import annotations

import uuid
from typing import TYPE_CHECKING, Any

import click

from quorepo.rpc.cli.common.completers import complete_repository
from quorepo.rpc.cli.common.groups import CommandGroup
from quorepo.rpc.cli.common.shared_options import Settings, common_options
from quorepo.rpc.cli.repo.branch import default_branch
from quorepo.rpc.cli.repo.mint import Mint, emit_new_repository, mint_option
from quorepo.rpc.cli.repo.moves import deleted, fork, rename, undelete
from quorepo.rpc.cli.repo.purge import purge
from quorepo.rpc.cli.repo.transfer import (
    archive,
    bundle,
    cancel_import,
    import_,
    imports,
    unbundle,
)
from quorepo.rpc.cli.repo.upkeep import optimize, prune

if TYPE_CHECKING:
    from quorepo.types import ObjectFormat, Repository


_REQUEST_ID_HELP = "Repeat an earlier request whose outcome is not known (a UUID)."


@click.group("repo", cls=CommandGroup)
def command() -> None:
    """Create, list, inspect, rename, fork, import, optimize, delete and undelete repositories.

    \b
    Examples:
      quorepo repo create team/app
      quorepo repo list
    """


_MOVES = (default_branch, deleted, fork, optimize, prune, purge, rename, undelete)
for _part in (*_MOVES, archive, bundle, unbundle, import_, imports, cancel_import):
    command.add_command(_part)


@command.command("create")
@click.argument("path")
@click.option(
    "--default-branch",
    default="",
    help="The branch that HEAD points to; default: set by the first push.",
)
@click.option(
    "--object-format",
    type=click.Choice(["sha1", "sha256"]),
    default="sha1",
    show_default=True,
    help="Hash of the object ids; never changed afterwards.",
)
@mint_option
@click.option("--request-id", type=click.UUID, help=_REQUEST_ID_HELP)
@common_options
def create(
    path: str,
    default_branch: str,
    object_format: ObjectFormat,
    mint: Mint | None,
    request_id: uuid.UUID | None,
    settings: Settings,
) -> None:
    """Creates an empty repository.

    \b
    Examples:
      quorepo repo create team/app --default-branch main
      quorepo repo create agents/task-7 --mint write --ttl 2h -o json
    """
    from quorepo.rpc.cli.common.api import api_client

    options: dict[str, Any] = {
        "default_branch": default_branch,
        "object_format": object_format,
        "request_id": str(request_id) if request_id else None,
    }
    with api_client(settings) as client:
        if mint is None:
            made, minted = client.repositories.create(path, **options), None
        else:
            made, minted = client.repositories.create_with_token(path, **mint, **options)
    emit_new_repository(_document(made), minted, settings.output, f"created {made.path}")


@command.command("list")
@click.option("--prefix", default="", help="Only paths that start with this.")
@click.option("--contains", default="", help="Only paths with this text.")
@click.option(
    "--read-only/--writable",
    default=None,
    help="Only read-only or only writable repositories; default: both.",
)
@click.option("--forks/--no-forks", default=None, help="Only forks or no forks; default: both.")
@common_options
def list_(
    prefix: str, contains: str, read_only: bool | None, forks: bool | None, settings: Settings
) -> None:
    """Lists repositories in order of their paths.

    \b
    Examples:
      quorepo repo list
      quorepo repo list --prefix team/ -o json
      quorepo repo list --contains app --writable
    """
    from quorepo.rpc.cli.common.api import api_client
    from quorepo.rpc.cli.common.output import emit, print_table

    with api_client(settings) as client:
        listed = client.repositories.list(
            prefix, path_contains=contains, read_only=read_only, is_fork=forks
        )
        documents = [_document(repository) for repository in listed]
    keys = ("path", "revision", "ref_count", "pack_count", "head", "create_time")
    emit(
        documents,
        settings.output,
        lambda: print_table(
            "",
            ("path", "revision", "refs", "packs", "head", "created"),
            [[document[key] for key in keys] for document in documents],
        ),
    )


@command.command("info")
@click.argument("path", shell_complete=complete_repository)
@common_options
def info(path: str, settings: Settings) -> None:
    """Shows one repository.

    \b
    Example:
      quorepo repo info team/app
    """
    from quorepo.rpc.cli.common.api import api_client
    from quorepo.rpc.cli.common.output import emit_one

    with api_client(settings) as client:
        repository = client.repositories.get(path)
    emit_one(_document(repository), settings.output)


@command.command("delete")
@click.argument("path", shell_complete=complete_repository)
@click.option("--yes", is_flag=True, help="Do not ask.")
@click.option("--request-id", type=click.UUID, help=_REQUEST_ID_HELP)
@common_options
def delete(path: str, yes: bool, request_id: uuid.UUID | None, settings: Settings) -> None:
    """Deletes a repository. For a while you can restore it completely.

    The path is free at once. The repository is kept for the storage.undelete_retention_s of the
    node that you ask; `quorepo repo deleted` lists what you can restore.

    \b
    Example:
      quorepo repo delete team/app --yes
      quorepo repo undelete team/app
    """
    from quorepo.rpc.cli.common.api import api_client, moment
    from quorepo.rpc.cli.common.confirm import confirm
    from quorepo.rpc.cli.common.output import emit_done, note

    with api_client(settings) as client:
        if not yes and request_id is None:  # a repeat may find the repository gone
            client.repositories.get(path)
        confirm(
            f"Delete {path!r} with all its history?",
            yes=yes,
            again=f"quorepo repo delete {path} --yes",
        )
        deletion = client.repositories.delete(
            path, request_id=str(request_id) if request_id else None
        )
    kept_until = moment(deletion.purge_time)
    document = {
        "deleted": path, "repository_id": deletion.repository_id, "purge_time": kept_until
    }  # fmt: skip
    emit_done(document, settings.output, f"deleted {path}")
    note(f"until {kept_until} it can be had back: quorepo repo undelete {deletion.repository_id}")


def _document(repository: Repository) -> dict[str, Any]:
    from quorepo.rpc.cli.common.api import moment, text

    return {
        "path": repository.path,
        "repository_id": repository.repository_id,
        "revision": str(repository.revision),
        "object_format": repository.object_format,
        "head": text(repository.head),
        "create_time": moment(repository.create_time),
        "ref_count": repository.ref_count,
        "pack_count": repository.pack_count,
        "checksum": repository.checksum,
    }
