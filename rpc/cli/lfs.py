"""`quorepo lfs`: a repository's files of Git LFS."""

from __future__ import annotations

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.command_groups import CommandGroup
from quorepo.rpc.cli.common.completers import complete_repository
from quorepo.rpc.cli.common.options import Settings, common_options
from quorepo.rpc.cli.common.output import emit, moment, print_table


@click.group("lfs", cls=CommandGroup)
def command() -> None:
    """Inspect a repository's Git LFS.

    \b
    Example:
      quorepo lfs files team/app
    """


@command.command("files")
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
