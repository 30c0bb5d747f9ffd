"""`quorepo lfs`: a repository's files and locks of Git LFS."""

from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.command_groups import CommandGroup
from quorepo.rpc.cli.common.completers import complete_repository
from quorepo.rpc.cli.common.failures import ReadCommand
from quorepo.rpc.cli.common.options import Settings, common_options, request_id_option
from quorepo.rpc.cli.common.output import emit, emit_done, moment, print_table

if TYPE_CHECKING:
    from quorepo.types import LfsLock


@click.group("lfs", cls=CommandGroup)
def command() -> None:
    """Inspect a repository's LFS files and locks.

    \b
    Example:
      quorepo lfs files team/app
    """


@command.command("files", cls=ReadCommand)
@click.argument("repository", shell_complete=complete_repository)
@common_options
def files(repository: str, settings: Settings) -> None:
    """Lists the LFS files that a repository stores. `git lfs ls-files --all` shows their paths.

    \b
    Example:
      quorepo lfs files team/app
    """
    with api_client(settings) as client:
        found = [
            {"oid_sha256": one.oid_sha256, "size": one.size, "upload_time": moment(one.upload_time)}
            for one in client.lfs.files(repository)
        ]
    rows = [list(file.values()) for file in found]
    emit(found, settings.output, lambda: print_table("", ("sha256", "bytes", "uploaded"), rows))


@command.command("locks", cls=ReadCommand)
@click.argument("repository", shell_complete=complete_repository)
@common_options
def locks(repository: str, settings: Settings) -> None:
    """Lists the locked files of a repository.

    \b
    Example:
      quorepo lfs locks team/app
    """
    with api_client(settings) as client:
        found = [_document(lock) for lock in client.lfs.locks(repository)]
    rows = [list(lock.values()) for lock in found]
    emit(found, settings.output, lambda: print_table("", ("path", "owner", "since", "id"), rows))


@command.command("unlock")
@click.argument("repository", shell_complete=complete_repository)
@click.argument("path")
@click.option("--force", is_flag=True, help="Remove another user's lock. Admins only.")
@request_id_option
@common_options
def unlock(
    repository: str, path: str, force: bool, request_id: str | None, settings: Settings
) -> None:
    """Removes the lock on a file.

    \b
    Example:
      quorepo lfs unlock team/app art/cover.psd --force
    """
    with api_client(settings) as client:
        lock = client.lfs.unlock(repository, path, force=force, request_id=request_id)
    emit_done(_document(lock), settings.output, f"removed the lock of {lock.owner} on {lock.path}")


def _document(lock: LfsLock) -> dict[str, object]:
    since = moment(lock.lock_time)
    return {"path": lock.path, "owner": lock.owner, "lock_time": since, "id": lock.id}
