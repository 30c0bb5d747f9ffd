"""`quorepo repo undelete --below`: brings back many repositories, each by its own request."""

from __future__ import annotations

import shlex
from datetime import datetime
from typing import Any

from quorepo import Client, errors
from quorepo.rpc.cli.common.api import api_client, moment
from quorepo.rpc.cli.common.confirm import confirm
from quorepo.rpc.cli.common.failures import EXIT_FAILED, EXIT_UNKNOWN, Failure
from quorepo.rpc.cli.common.moments import moment_line
from quorepo.rpc.cli.common.output import emit, note, say
from quorepo.rpc.cli.common.shared_options import Settings


def undelete_below(
    below: str, since: datetime, settings: Settings, *, dry_run: bool, yes: bool
) -> None:
    """Prints each path's outcome. Raises Failure unless all are back."""
    again = f"quorepo repo undelete --below {shlex.quote(below)} --since {moment(since)} --yes"
    with api_client(settings) as client:
        rows: list[dict[str, Any]] = [
            {
                "path": path,
                "repository_id": first.repository_id,
                "delete_time": moment(first.delete_time),
                "outcome": "path_taken" if client.repositories.exists(path) else "planned",
                "error": None,
                "deleted_later": [repository.repository_id for repository in later],
            }
            for path, (first, *later) in client.repositories.deleted_below(below, since).items()
        ]
        planned = [row for row in rows if row["outcome"] == "planned"]
        if planned and not dry_run:
            if not yes:
                note(_lines(rows, since))
            confirm("Undelete the planned repositories?", yes=yes, again=again)
            _undelete(client, planned)
    nothing = f"no repository that was deleted below {below!r} since {moment(since)} is kept"
    emit(rows, settings.output, lambda: say(_lines(rows, since) if rows else nothing))
    left = [row["outcome"] for row in rows if row["outcome"] != "undeleted"]
    if left and not dry_run:
        elsewhere = "quorepo repo undelete REPOSITORY_ID --to NEW_PATH"
        raise Failure(
            f"only {len(rows) - len(left)} of {len(rows)} repositories are back",
            next_step=elsewhere if set(left) == {"path_taken"} else again,
            exit_code=EXIT_UNKNOWN if "unknown" in left else EXIT_FAILED,
        )


def _undelete(client: Client, rows: list[dict[str, Any]]) -> None:
    for row in rows:
        try:
            client.repositories.undelete(row["repository_id"], row["path"])
            row["outcome"] = "undeleted"
        except errors.ApiError as error:
            is_unknown = isinstance(error, errors.OutcomeUnknown)
            row.update(outcome="unknown" if is_unknown else "failed", error=str(error))
            if is_unknown or isinstance(error, errors.Unavailable):
                return  # each further request would wait for its timeout too


def _lines(rows: list[dict[str, Any]], since: datetime) -> str:
    lines = [moment_line(since)]
    for row in rows:
        lines.append(
            f"{row['outcome'].replace('_', ' '):10}  {row['repository_id']}  {row['path']}"
        )
        if row["error"]:
            lines.append(f"  {row['error']}")
        lines += [
            f"  {other} had this path later and stays deleted" for other in row["deleted_later"]
        ]
    return "\n".join(lines)
