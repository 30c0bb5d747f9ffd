"""Options of the commands that make commits or bring them from another repository."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

import click

if TYPE_CHECKING:
    from quorepo.types import Signature


class Source(NamedTuple):
    """The repository and the branch, tag or commit that `--from` names.

    An empty path means the command's own repository.
    """

    path: str
    revision: str


def from_option(*, needs_path: bool) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Returns a decorator that adds `--from PATH:REVISION`, which names a repository and a commit.

    The command gets `source: Source`.
    """
    form = "SOURCE_PATH:REVISION" if needs_path else "[SOURCE_PATH:]REVISION"

    def parse(_context: click.Context, _parameter: click.Parameter, value: str) -> Source:
        path, colon, revision = value.rpartition(":")  # a path may have colons, a revision not
        if not revision or (not path and (colon or needs_path)):
            raise click.BadParameter(f"{value!r} is not of the form {form}")
        return Source(path, revision)

    words = "A branch, tag or commit, and the repository that has it."
    return click.option("--from", "source", required=True, callback=parse, metavar=form, help=words)


accept_option = click.option(
    "--accept-protected-files",
    is_flag=True,
    help="As a file editor, take changes of protected files from another repository or an "
    "unprotected ref.",
)
missing_lfs_option = click.option(
    "--allow-missing-lfs",
    is_flag=True,
    help="Accept Git LFS pointers, whose files follow later or are lost.",
)


def _parse_person(
    _context: click.Context, _parameter: click.Parameter, value: str | None
) -> Signature | None:
    """Parses an option's value of the form "Name <email>"."""
    from quorepo.rpc.client.content_types import Signature

    if value is None:
        return None
    name, separator, rest = value.partition("<")
    email, end, after = rest.partition(">")
    if not (separator and end and name.strip() and not after.strip()):
        raise click.BadParameter(f'{value!r} is not of the form "Name <email>"')
    return Signature(name.strip(), email.strip())


def author_option(*, required: bool) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Adds `--author`; the command gets `author: Signature`, or None if it may be left out."""
    return click.option(
        "--author",
        required=required,
        envvar="QUOREPO_AUTHOR",
        callback=_parse_person,
        metavar='"NAME <EMAIL>"',
        help="Commit author; or QUOREPO_AUTHOR.",
    )
