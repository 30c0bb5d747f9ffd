"""`quorepo log`: lists a repository's commits without a clone."""

import itertools
from typing import Any

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.completers import complete_repository
from quorepo.rpc.cli.common.failures import ReadCommand
from quorepo.rpc.cli.common.options import Settings, common_options
from quorepo.rpc.cli.common.output import emit, moment, print_table, text

_PAGE_SIZE_MAX = 100


@click.command("log", cls=ReadCommand)
@click.argument("repository", shell_complete=complete_repository)
@click.argument("revision", default="HEAD")
@click.option("--exclude", multiple=True, help="Exclude commits reachable from this revision.")
@click.option("--path", "paths", multiple=True, help="Only commits that changed this path.")
@click.option("--follow", is_flag=True, help="Follow the file of --path through its renames.")
@click.option(
    "-n",
    "--count",
    type=click.IntRange(min=1),
    default=20,
    show_default=True,
    help="Maximum number of commits to list.",
)
@common_options
def command(
    repository: str,
    revision: str,
    exclude: tuple[str, ...],
    paths: tuple[str, ...],
    follow: bool,
    count: int,
    settings: Settings,
) -> None:
    """Lists commits as git log does, newest first.

    \b
    Examples:
      quorepo log team/app
      quorepo log team/app v2 --exclude v1 --path src -n 100 -o json
    """
    with api_client(settings) as client:
        commits = client.commits.list(
            repository,
            revision,
            exclusions=exclude,
            paths=paths,
            follow=follow,
            page_size=min(count, _PAGE_SIZE_MAX),
        )
        found = [_document(commit) for commit in itertools.islice(commits, count)]
    rows = [
        [c["oid"][:12], c["committer"]["time"], c["author"]["name"], c["message"].split("\n")[0]]
        for c in found
    ]
    emit(
        found,
        settings.output,
        lambda: print_table("", ("commit", "time", "author", "subject"), rows),
    )


def _document(commit: Any) -> dict[str, Any]:
    return {
        "oid": commit.oid,
        "tree_oid": commit.tree_oid,
        "parent_oids": list(commit.parent_oids),
        "author": _person(commit.author),
        "committer": _person(commit.committer),
        "message": text(commit.message),
    }


def _person(signature: Any) -> dict[str, str]:
    return {
        "name": text(signature.name),
        "email": text(signature.email),
        "time": moment(signature.time),
    }
