"""`quorepo file`: one file of a repository, read and written without a clone."""

import base64
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, BinaryIO

import click

from quorepo.rpc.cli.common.client import api_client, failure_of
from quorepo.rpc.cli.common.command_groups import CommandGroup
from quorepo.rpc.cli.common.commit_options import author_option, missing_lfs_option
from quorepo.rpc.cli.common.completers import complete_repository
from quorepo.rpc.cli.common.failures import EXIT_USAGE, Failure, ReadCommand
from quorepo.rpc.cli.common.options import (
    Settings,
    common_options,
    request_id_option,
)
from quorepo.rpc.cli.common.output import emit, emit_done, note, text

if TYPE_CHECKING:
    from quorepo import Client
    from quorepo.types import Signature

_MODES = {"file": 0o100644, "executable": 0o100755, "link": 0o120000}


@click.group("file", cls=CommandGroup)
def command() -> None:
    """Read and write single files without a clone.

    \b
    Example:
      quorepo file get team/app README.md
    """


@command.command("get", cls=ReadCommand)
@click.argument("repository", shell_complete=complete_repository)
@click.argument("path")
@click.option("--revision", default="HEAD", show_default=True, help="A branch, tag or commit.")
@click.option(
    "--lfs/--no-lfs",
    default=None,
    help="Write the Git LFS file of a pointer, and fail if it is missing; --no-lfs writes the "
    "pointer.  [default: --lfs if .gitattributes says filter=lfs]",
)
@common_options
def get(repository: str, path: str, revision: str, lfs: bool | None, settings: Settings) -> None:
    """Writes a file to standard output; as JSON or YAML its content is in base64.

    \b
    Examples:
      quorepo file get team/app README.md
      quorepo file get team/app src/main.py --revision v1 | less
    """
    from quorepo.errors import NotFound
    from quorepo.rpc.cli.common.work_tree import checked_out
    from quorepo.rpc.client.content_codecs import blob_oid

    with api_client(settings) as client:
        try:
            if lfs is None:
                entry, lfs = checked_out(client, repository, path, revision)
            else:
                entry = client.commits.entry(repository, path, revision)
            if settings.output == "table":  # the file may not fit into memory
                for chunk in client.blobs.read(repository, blob_oid(entry), lfs=lfs):
                    _write(chunk)
                return
            blob = client.blobs.get(repository, blob_oid(entry), lfs=lfs)
        except NotFound as error:
            failure = failure_of(error, settings)
            if error.metadata.get("missing") == "lfs_file":
                failure.next_step += "; --no-lfs writes the pointer"
            raise failure from error
    document = {
        "path": path,
        "oid": blob.oid,
        "size": blob.size,
        "content": base64.b64encode(blob.data).decode(),
    }
    emit(document, settings.output, lambda: _write(blob.data))


@command.command("put")
@click.argument("repository", shell_complete=complete_repository)
@click.argument("path")
@click.argument("source", type=click.File("rb"))
@click.option(
    "--branch", help="The branch; created if it does not exist.  [default: the default branch]"
)
@click.option("--message", help="Commit message.  [default: Write PATH]")
@author_option(required=True)
@click.option("--executable", is_flag=True, help="Give the file mode 0755.")
@click.option(
    "--mode",
    type=click.Choice(list(_MODES)),
    help="The type of PATH; the content of a link is its target. Needed if PATH is a link now.",
)
@click.option(
    "--apply-attributes/--no-apply-attributes",
    default=True,
    show_default=True,
    help="Follow .gitattributes as git add does: line endings, encoding and Git LFS.",
)
@missing_lfs_option
@click.option("--expect", metavar="OID", help="Fail unless the branch is at this commit.")
@request_id_option
@common_options
def put(
    repository: str,
    path: str,
    source: BinaryIO,
    branch: str | None,
    message: str | None,
    author: Signature,
    executable: bool,
    mode: str | None,
    apply_attributes: bool,
    allow_missing_lfs: bool,
    expect: str | None,
    request_id: str | None,
    settings: Settings,
) -> None:
    """Commits a file to a branch: SOURCE, or standard input when it is -.

    \b
    Example:
      quorepo file put team/app README.md ./README.md --author "Ada <ada@example.org>"
    """
    from quorepo.rpc.cli.common.work_tree import in_work_tree_encoding
    from quorepo.rpc.client.types import FileAction

    if executable and mode not in (None, "executable"):
        raise click.UsageError(f"--executable contradicts --mode {mode}")
    if executable:
        mode = "executable"
    mode_bits = _MODES.get(mode or "", 0)

    content = source.read()
    if mode == "link":
        content = content.removesuffix(b"\n")  # `echo` ends the link's target with a newline

    with api_client(settings) as client:
        name = _default_branch(client, repository) if branch is None else branch
        actions: Sequence[FileAction] = [FileAction("write", path, content, mode=mode_bits)]
        if apply_attributes and mode != "link":
            actions = in_work_tree_encoding(client, repository, name, "", actions)
        result = client.operations.commit_files(
            repository,
            name,
            actions,
            message=message or f"Write {path}\n",
            author=author,
            expected_oid=expect,
            apply_attributes=apply_attributes,
            allow_missing_lfs=allow_missing_lfs,
            request_id=request_id,
        )

    if branch is None:
        branch = text(name).removeprefix("refs/heads/")
    for warning in result.warnings:
        note(f"warning: {warning}")
    emit_done(
        {
            "commit_oid": result.commit_oid,
            "branch": branch,
            "branch_created": result.branch_created,
            "revision": str(result.revision),
        },
        settings.output,
        f"{branch} is {result.commit_oid}",
    )


def _default_branch(client: Client, repository: str) -> bytes:
    name = client.refs.default_branch(repository).name
    if not name:
        raise Failure(
            f"HEAD of {repository!r} points to no branch",
            unchanged=True,
            next_step="name the branch with --branch",
            exit_code=EXIT_USAGE,
        )
    return name


def _write(data: bytes) -> None:
    sys.stdout.flush()
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()
