"""`quorepo diff`: what changed between two revisions, without a clone."""

import sys
from typing import Any

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.completers import complete_repository
from quorepo.rpc.cli.common.failures import EXIT_FAILED, Failure, ReadCommand
from quorepo.rpc.cli.common.options import Settings, common_options
from quorepo.rpc.cli.common.output import emit, print_table, text, warn


@click.command("diff", cls=ReadCommand)
@click.argument("repository", shell_complete=complete_repository)
@click.argument("base")
@click.argument("head")
@click.option("--path", "paths", multiple=True, help="Only files at or below this path.")
@click.option(
    "--merge-base", is_flag=True, help="Compare with the merge base, as git diff BASE...HEAD."
)
@click.option("--name-status", is_flag=True, help="Print only the paths and their status.")
@click.option(
    "--apply-attributes", is_flag=True, help="Let HEAD's .gitattributes say which files are binary."
)
@common_options
def command(
    repository: str,
    base: str,
    head: str,
    paths: tuple[str, ...],
    merge_base: bool,
    name_status: bool,
    apply_attributes: bool,
    settings: Settings,
) -> None:
    """Prints a patch as git diff does. JSON and YAML list the changed files and line counts.

    Files larger than api.diff_file_bytes_max are left out of a patch, and the exit code is then 1.

    \b
    Examples:
      quorepo diff team/app v1 v2
      quorepo diff team/app main topic --merge-base --name-status
    """
    from quorepo.errors import LimitExceeded
    from quorepo.rpc.client.content_types import DiffOptions

    as_patch = settings.output == "table" and not name_status
    options = DiffOptions(apply_attributes=apply_attributes)
    found: list[dict[str, Any]] = []
    with api_client(settings) as client:
        try:
            for file in client.diffs.patches(
                repository,
                base,
                head,
                paths=paths,
                options=options,
                from_merge_base=merge_base,
                on_warning=warn,
            ):
                if as_patch:
                    sys.stdout.buffer.write(file.patch)
                found.append(_document(file.change))
        except LimitExceeded:
            # A program could take a part of a JSON or YAML list for the whole.
            if found and name_status and settings.output == "table":
                _print_rows(found)
            raise
    if as_patch:
        sys.stdout.buffer.flush()
        if left_out := [c["new_path"] or c["old_path"] for c in found if c["left_out"]]:
            raise Failure(
                f"left out, above api.diff_file_bytes_max: {', '.join(left_out)}",
                next_step="git fetch, then git diff",
                exit_code=EXIT_FAILED,
            )
        return
    emit(found, settings.output, lambda: _print_rows(found))


def _print_rows(found: list[dict[str, Any]]) -> None:
    rows = [[change["status"], change["new_path"] or change["old_path"]] for change in found]
    print_table("", ("status", "path"), rows)


def _document(change: Any) -> dict[str, Any]:
    return {
        "status": change.status,
        "old_path": text(change.old_path) or None,
        "new_path": text(change.new_path) or None,
        "old_oid": change.old_oid or None,
        "new_oid": change.new_oid or None,
        "additions": change.additions,
        "deletions": change.deletions,
        "binary": change.binary,
        "left_out": change.left_out,
    }
