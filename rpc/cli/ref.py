"""`quorepo ref`: a repository's branches, tags and other refs, their log, and their restore."""

import functools
import shlex
from collections.abc import Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.command_groups import CommandGroup
from quorepo.rpc.cli.common.commit_options import (
    Source,
    accept_option,
    from_option,
    missing_lfs_option,
)
from quorepo.rpc.cli.common.completers import complete_repository
from quorepo.rpc.cli.common.confirm import confirm
from quorepo.rpc.cli.common.failures import EXIT_UNKNOWN, Failure, ReadCommand
from quorepo.rpc.cli.common.moments import PointInTime, moment_line
from quorepo.rpc.cli.common.options import (
    Settings,
    common_options,
    request_id_option,
)
from quorepo.rpc.cli.common.output import emit, emit_done, emit_one, moment, note, print_table, text
from quorepo.rpc.common.labels import with_label
from quorepo.storage.certainty import NOTHING_CHANGED

if TYPE_CHECKING:
    from quorepo.types import RefChange, RefLogEntry, RefRestore, Revision

_ASKED_NAMES_MAX = 10  # a question lists no more
_PAGE_SIZE = 1000


@click.group("ref", cls=CommandGroup)
def command() -> None:
    """List, look up, move, delete and restore refs.

    \b
    Examples:
      quorepo ref list team/app
      quorepo ref get team/app refs/heads/main
    """


@command.command("list", cls=ReadCommand)
@click.argument("repository", shell_complete=complete_repository)
@click.option("--prefix", default="", help="Only names with this prefix, such as refs/tags/.")
@click.option("--containing", default="", help="Only refs whose history contains this commit.")
@common_options
def list_(repository: str, prefix: str, containing: str, settings: Settings) -> None:
    """Lists refs sorted by name.

    \b
    Examples:
      quorepo ref list team/app
      quorepo ref list team/app --prefix refs/tags/ -o json
    """
    with api_client(settings) as client:
        found = [
            _document(ref) for ref in client.refs.list(repository, prefix, containing=containing)
        ]
    rows = [[ref["name"], ref["oid"], ref["peeled_oid"] or ""] for ref in found]
    emit(found, settings.output, lambda: print_table("", ("name", "oid", "peeled"), rows))


@command.command("get", cls=ReadCommand)
@click.argument("repository", shell_complete=complete_repository)
@click.argument("name")
@common_options
def get(repository: str, name: str, settings: Settings) -> None:
    """Shows one ref by its full name, or HEAD.

    \b
    Example:
      quorepo ref get team/app refs/heads/main
    """
    with api_client(settings) as client:
        found = client.refs.get(repository, name)
    emit_one(_document(found), settings.output)


@command.command("update")
@click.argument("repository", shell_complete=complete_repository)
@click.argument("name")
@click.argument("oid")
@click.option("--expect", metavar="OID", help="The value that the ref must have now.")
@click.option("--create", is_flag=True, help="The ref must not exist.")
@click.option("--force", is_flag=True, help="Ignore the ref's current value.")
@request_id_option
@common_options
def update(
    repository: str,
    name: str,
    oid: str,
    expect: str | None,
    create: bool,
    force: bool,
    request_id: str | None,
    settings: Settings,
) -> None:
    """Points a ref to an object that exists in the repository.

    Needs one of --expect, --create and --force, so that two writers do not overwrite each other by
    mistake.

    \b
    Examples:
      quorepo ref update team/app refs/heads/stable 1d5e9… --expect 0b82c…
      quorepo ref update team/app refs/tags/v1 1d5e9… --create
    """
    from quorepo.rpc.client.types import RefUpdate

    if [expect is not None, create, force].count(True) != 1:
        raise click.UsageError("one of --expect OID, --create and --force is needed")
    change = RefUpdate(name, oid, None if force else expect or "")
    with api_client(settings) as client:
        revision, _ = client.refs.update(repository, [change], request_id=request_id)
    emit_done(
        {"name": name, "oid": oid, "revision": str(revision)}, settings.output, f"{name} is {oid}"
    )


@command.command("fetch")
@click.argument("repository", shell_complete=complete_repository)
@click.argument("name")
@from_option(needs_path=True)
@click.option("--expect", metavar="OID", help="The value that the ref must have now.")
@click.option("--create", is_flag=True, help="The ref must not exist.")
@click.option("--force", is_flag=True, help="Ignore the ref's current value.")
@accept_option
@missing_lfs_option
@request_id_option
@common_options
def fetch(
    repository: str,
    name: str,
    source: Source,
    expect: str | None,
    create: bool,
    force: bool,
    accept_protected_files: bool,
    allow_missing_lfs: bool,
    request_id: str | None,
    settings: Settings,
) -> None:
    """Points a ref to a revision of another repository, and copies the objects that it needs.

    A short NAME is a branch. Without --expect or --force, a branch only moves forward and a tag
    does not move; any other ref takes any value. The command waits up to ten minutes.

    \b
    Example:
      quorepo ref fetch team/app refs/merge-requests/1/head --from ada/app:fix
    """
    if [expect is not None, create, force].count(True) > 1:
        raise click.UsageError("give at most one of --expect OID, --create and --force")
    with api_client(settings) as client:
        result = client.operations.fetch_ref(
            repository,
            name,
            source.revision,
            source_repository=source.path,
            expected_oid="" if create else expect,
            force=force,
            accept_protected_files=accept_protected_files,
            allow_missing_lfs=allow_missing_lfs,
            request_id=request_id,
        )
    document = {"name": name, "oid": result.oid, "revision": str(result.revision)}
    emit_done(document, settings.output, f"{name} is {result.oid}")


@command.command("delete")
@click.argument("repository", shell_complete=complete_repository)
@click.argument("names", nargs=-1, required=True)
@click.option("--yes", is_flag=True, help="Do not ask.")
@request_id_option
@common_options
def delete(
    repository: str,
    names: tuple[str, ...],
    yes: bool,
    request_id: str | None,
    settings: Settings,
) -> None:
    """Deletes refs atomically. With --yes, a missing ref is not an error.

    \b
    Example:
      quorepo ref delete team/app refs/heads/old refs/heads/older
    """
    listed = " ".join(names)
    shown, again = listed, shlex.join(["quorepo", "ref", "delete", repository, *names, "--yes"])
    if (more := len(names) - _ASKED_NAMES_MAX) > 0:
        shown = f"{' '.join(names[:_ASKED_NAMES_MAX])} and {more} more"
        again = "repeat the command with --yes"

    with api_client(settings) as client:
        if not yes and request_id is None:  # a retry may find the refs gone
            for name in names:
                client.refs.get(repository, name)
        confirm(f"Delete {shown} of {repository!r}?", yes=yes, again=again)
        revision = client.refs.delete(repository, names, request_id=request_id)
    emit_done(
        {"deleted": list(names), "revision": str(revision)}, settings.output, f"deleted {listed}"
    )


def _document(ref: Any) -> dict[str, Any]:
    return {
        "name": text(ref.name),
        "oid": ref.oid,
        "peeled_oid": ref.peeled_oid or None,
        "symbolic_target": text(ref.symbolic_target) or None,
    }


@click.command("log", cls=ReadCommand)
@click.argument("repository", shell_complete=complete_repository)
@click.argument("name", default="")
@click.option(
    "-n",
    "--limit",
    type=click.IntRange(0, 10**9),
    default=100,
    show_default=True,
    help="At most this many changes; 0: all.",
)
@common_options
def log(repository: str, name: str, limit: int, settings: Settings) -> None:
    """Lists the changes of all refs or of one ref, newest first.

    NAME is a branch or a full name. "forced" marks a change that was not a fast-forward, and a tag
    that moved. Requires write access.

    \b
    Examples:
      quorepo ref log team/app
      quorepo ref log team/app main -o json
    """
    entries: list[RefLogEntry] = []
    size = min(limit + 1, _PAGE_SIZE) if limit else _PAGE_SIZE
    with api_client(settings) as client:
        for page in client.refs.log(repository, name, page_size=size, mark_forced=True).pages():
            entries += page.items
            if has_more := 0 < limit < len(entries):
                break
    found: list[dict[str, Any]] = [
        {
            "revision": str(e.revision),
            "time": moment(e.time),
            "actor": e.actor,
            "actor_label": e.actor_label,
            **change_document(e),
            "forced": e.forced,
        }
        for e in entries[: limit or None]
    ]
    rows = [
        [
            e["revision"],
            e["time"],
            with_label(e["actor"], e["actor_label"]),
            e["name"],
            _short(e["old_oid"]),
            _short(e["new_oid"]),
            _kind(e),
        ]
        for e in found
    ]
    columns = ("revision", "time", "actor", "ref", "from", "to", "kind")
    emit(found, settings.output, lambda: print_table("", columns, rows))
    if has_more:
        note("there are older changes; --limit 0 lists all")
    elif page.cut_time:
        note(f"the history was cut up to {moment(page.cut_time)}")


def _kind(entry: dict[str, Any]) -> str:
    if entry["old_oid"] and entry["new_oid"]:
        return {True: "forced", False: "fast-forward", None: "not known"}[entry["forced"]]
    return "created" if entry["new_oid"] else "deleted"


@click.command("restore")
@click.argument("repository", shell_complete=complete_repository)
@click.argument("names", nargs=-1)
@click.option(
    "--at",
    required=True,
    type=PointInTime(or_revision=True),
    help="ISO 8601, '10m ago', or before:REVISION with a revision from `quorepo ref log`.",
)
@click.option("--dry-run", is_flag=True, help="Show the plan and change nothing.")
@click.option("--plan", default="", help="Fail unless the plan is the one that --dry-run showed.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@request_id_option
@common_options
def restore(
    repository: str,
    names: tuple[str, ...],
    at: datetime | Revision,
    dry_run: bool,
    plan: str,
    yes: bool,
    request_id: str | None,
    settings: Settings,
) -> None:
    """Atomically restores refs to an earlier point in time.

    NAMES are branches or full names. Without them it restores all refs, and deletes the refs that
    were created since. Another restore undoes it.

    \b
    Examples:
      quorepo ref restore team/app main --at before:1.42
      quorepo ref restore team/app --at '10m ago' --dry-run
    """
    from quorepo.errors import OutcomeUnknown

    start = shlex.join(["quorepo", "ref", "restore", repository, *names])
    # Suggested commands name the exact moment, because "10m ago" moves.
    same = f"{start} --at {moment(at) if isinstance(at, datetime) else f'before:{at}'}"
    when: dict[str, Any] = {"at" if isinstance(at, datetime) else "before": at}
    with api_client(settings) as client:
        call = functools.partial(
            client.refs.restore, repository, names, request_id=request_id, **when
        )
        if dry_run or not yes:
            planned = call(dry_run=True, expected_plan=plan)
            plan, again = planned.plan, f"{same} --plan {planned.plan} --yes"
            if dry_run or not planned.changes:
                _emit(planned, at, settings, f"{NOTHING_CHANGED}; to do it: {again}", undo=None)
                return
            note(_heading(at) + change_lines(planned.changes, planned.change_count))
            confirm(f"Change these refs of {repository!r}?", yes=False, again=again)
        try:
            done = call(expected_plan=plan)
        except OutcomeUnknown as error:
            again = f"{same}{plan and f' --plan {plan}'} --yes --request-id {error.request_id}"
            raise Failure(str(error), next_step=again, exit_code=EXIT_UNKNOWN) from error
    undo = f"{start} --at before:{done.revision}" if done.changes else None
    _emit(done, at, settings, f"restored; to undo it: {undo}", undo=undo)


def _heading(at: datetime | Revision) -> str:
    return f"{moment_line(at)}\n" if isinstance(at, datetime) else ""


def _emit(
    result: RefRestore,
    at: datetime | Revision,
    settings: Settings,
    last_line: str,
    *,
    undo: str | None,
) -> None:
    document = {
        "at": moment(at) if isinstance(at, datetime) else None,
        "restored": undo is not None,
        "revision": str(result.revision),
        "changes": [change_document(change) for change in result.changes],
        "change_count": result.change_count,
        "plan": result.plan,
        "undo": undo,
    }
    summary = f"{change_lines(result.changes, result.change_count)}\n{last_line}"
    unchanged = f"the refs are as they were then; {NOTHING_CHANGED}"
    emit_done(document, settings.output, _heading(at) + (summary if result.changes else unchanged))


def change_lines(changes: Sequence[RefChange], count: int) -> str:
    """Formats a line for each ref change, and "and N more" if the total `count` is larger."""
    lines = []
    for change in changes:
        old, new = change.old_oid, change.new_oid
        verb = "move" if old and new else "create" if new else "delete"
        lines.append(f"{verb:6}  {_short(old):12} -> {_short(new):12}  {text(change.name)}")
    if more := count - len(lines):
        lines.append(f"and {more} more")
    return "\n".join(lines)


def change_document(change: RefChange | RefLogEntry) -> dict[str, str | None]:
    """Converts a ref change to a dict for `-o json`."""
    return {
        "name": text(change.name),
        "old_oid": change.old_oid or None,
        "new_oid": change.new_oid or None,
    }


def _short(oid: str | None) -> str:
    return oid[:12] if oid else "(none)"


command.add_command(log)
command.add_command(restore)
