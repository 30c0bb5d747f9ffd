"""`quorepo top`: the running requests, and the busiest repositories and users."""

import contextlib
import dataclasses
import threading
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.failures import EXIT_REFUSED, EXIT_UNAVAILABLE, Failure, only_reading
from quorepo.rpc.cli.common.options import Settings, common_options
from quorepo.rpc.cli.common.output import console, draw, emit, emit_done, note, table, visible
from quorepo.rpc.cli.common.unit_options import Duration
from quorepo.rpc.common.units import size_text

if TYPE_CHECKING:
    from quorepo.rpc.cli.common.tables import Table
    from quorepo.rpc.client.observation_types import Activity, RunningRequest, Usage

_MEASURES: dict[str, Callable[[Usage], float]] = {
    "cpu": lambda usage: usage.cpu_s,
    "bytes": lambda usage: usage.received_bytes + usage.sent_bytes,
    "requests": lambda usage: usage.requests,
}
_BUSIEST = 20  # so many of the answer are sure to be the first by each measure
_FRAME_LINES = 16  # of a screen: titles, heads and margins of three tables, and the last line


@click.command("top")
@click.option(
    "--by",
    "measure",
    type=click.Choice(list(_MEASURES)),
    default="cpu",
    show_default=True,
    help="How to sort the busiest repositories and users.",
)
@click.option("--once", is_flag=True, help="Print the tables once, even on a terminal.")
@click.option(
    "--interval",
    "interval_s",
    type=Duration(min_s=0.1),
    default="2s",
    show_default=True,
    help="The time between refreshes.",
)
@click.option("--cancel", metavar="ID", help="Cancel this request instead.")
@common_options
def command(
    measure: str, once: bool, interval_s: float, cancel: str | None, settings: Settings
) -> None:
    """Shows the running requests of all nodes, and the busiest repositories and users.

    On a terminal, the display refreshes until Ctrl-C; a pipe and -o json get one snapshot. Requires
    the admin role on /, and works without a majority. --cancel does not interrupt a request that
    may already have changed something, and exits with 5 in that case.

    \b
    Examples:
      quorepo top
      quorepo top --by bytes --once
      quorepo top --cancel n2/3f9a0c17
    """
    if cancel is not None:
        _cancel(cancel, settings)
    elif settings.output == "table" and not once and console().is_terminal:
        with contextlib.suppress(KeyboardInterrupt):  # the usual end
            _watch(measure, interval_s, settings)
    else:
        activity = _ask(measure, settings)
        emit(dataclasses.asdict(activity), settings.output, lambda: draw(*_tables(activity)))
        for warning in _warnings(activity):
            note(warning)


def _cancel(request_id: str, settings: Settings) -> None:
    with api_client(settings) as client:
        done = client.observation.cancel(request_id)
    request = done.request
    what = f"{request.id} ({request.action} by {_cell(request.user)})"
    if not done.cancelled:
        raise Failure(
            f"request {what} may have changed something already, so it runs to its end",
            conclusion="nothing was cancelled",
            next_step="find its outcome with: quorepo audit --since 10m",
            exit_code=EXIT_REFUSED,
        )
    emit_done(dataclasses.asdict(done), settings.output, f"cancelled {what}; it changed nothing")


def _ask(measure: str, settings: Settings) -> Activity:
    def first(rows: Sequence[Usage]) -> tuple[Usage, ...]:
        return tuple(sorted(rows, key=_MEASURES[measure], reverse=True)[:_BUSIEST])

    with only_reading(), api_client(settings) as client:
        activity = client.observation.activity()
    return dataclasses.replace(
        activity, repositories=first(activity.repositories), users=first(activity.users)
    )


def _watch(measure: str, interval_s: float, settings: Settings) -> None:
    """Redraws the activity at each interval. It retries only if no node answers."""
    from rich.console import Group
    from rich.live import Live
    from rich.text import Text

    screen, pause = console(), threading.Event()
    with Live(console=screen, screen=True, auto_refresh=False) as live:
        while True:
            try:
                activity = _ask(measure, settings)
                lines = _warnings(activity)
                tables = _tables(_cut(activity, screen.height - _FRAME_LINES - len(lines)))
            except Failure as failure:
                if failure.exit_code != EXIT_UNAVAILABLE:
                    raise
                lines, tables = [f"{failure.message}; retrying"], []
            lines.insert(0, "Ctrl-C quits; quorepo top --cancel ID cancels a request")
            live.update(Group(Text(visible("\n".join(lines))), *tables), refresh=True)
            pause.wait(interval_s)


def _cut(activity: Activity, rows: int) -> Activity:
    """Trims the tables to `rows`. Requests get half, or more if the other tables are short."""
    each = max(2, rows // 4)
    repositories, users = activity.repositories[:each], activity.users[:each]
    requests = activity.requests[: max(2, rows - len(repositories) - len(users))]
    return dataclasses.replace(activity, requests=requests, repositories=repositories, users=users)


def _tables(activity: Activity) -> list[Table]:
    running, shown = sum(node.requests for node in activity.nodes), len(activity.requests)
    title = f"Running requests: {running}" + (f", {shown} shown" if shown < running else "")
    columns = ("id", "user", "repository", "action", "via", "phase", "age", "cpu", "bytes")
    tables = [table(title, columns, [_row(request) for request in activity.requests])]
    for kind, rows in (("repository", activity.repositories), ("user", activity.users)):
        cells = [
            (
                _cell(row.name),
                row.requests,
                f"{row.cpu_s:.2f}s",
                size_text(row.received_bytes),
                size_text(row.sent_bytes),
            )
            for row in rows
        ]
        title = f"Busiest by {kind}, last {activity.window_s // 60} minutes"
        tables.append(table(title, (kind, "requests", "cpu", "received", "sent"), cells))
    return tables


def _row(request: RunningRequest) -> tuple[str, ...]:
    return (
        request.id,
        *map(_cell, (request.user, request.repository, request.action, request.via, request.phase)),
        _age(request.age_s),
        f"{request.cpu_s:.1f}s",
        size_text(request.received_bytes + request.sent_bytes),
    )


def _warnings(activity: Activity) -> list[str]:
    return [
        f"warning: {node.name} {node.problem}; its requests are missing"
        for node in activity.nodes
        if node.problem
    ]


def _cell(text: str) -> str:
    """Quotes a user's text if it could be mistaken for more lines or reverse the text direction."""
    return (text or "-") if text.isprintable() else repr(text)


def _age(seconds: float) -> str:
    if seconds < 60:
        return f"{seconds:.1f}s"
    minutes, rest = divmod(int(seconds), 60)
    return f"{minutes}m{rest:02}s" if minutes < 60 else f"{minutes // 60}h{minutes % 60:02}m"
