"""`quorepo audit`: the changes, refusals and reads of a path."""

import dataclasses
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.failures import EXIT_PARTLY, ReadCommand
from quorepo.rpc.cli.common.moments import PointInTime
from quorepo.rpc.cli.common.options import Settings, common_options
from quorepo.rpc.cli.common.output import emit, note, say
from quorepo.rpc.common.labels import with_label

if TYPE_CHECKING:
    from quorepo.rpc.client.audit_types import AuditKind, AuditNode, AuditRecord


_REFS_IN_A_LINE = 3


@click.command("audit", cls=ReadCommand)
@click.option(
    "--path",
    default="/",
    show_default=True,
    metavar="PATH",
    help="One repository (team/app), or all below a path (team/).",
)
@click.option("--user", default="", metavar="NAME", help="Only this user, including NAME:sub.")
@click.option(
    "--token-id",
    default="",
    metavar="ID",
    help="Only this token, even if revoked, and those that it minted. For admins of /.",
)
@click.option(
    "--since",
    default="24h",
    show_default=True,
    type=PointInTime(or_all=True),
    help="2h, '10m ago', yesterday, a date, ISO 8601 (local time without a zone), or all.",
)
@click.option(
    "--kind",
    "kinds",
    multiple=True,
    type=click.Choice(["change", "refusal", "read"]),
    help="Only records of this kind; may be repeated.",
)
@common_options
def command(
    path: str,
    user: str,
    token_id: str,
    since: datetime | None,
    kinds: tuple[AuditKind, ...],
    settings: Settings,
) -> None:
    """Lists changes, refusals and reads, oldest first. Requires the admin role on the path.

    Standard error names the nodes that did not answer, and how far back each node's records go.
    The exit code is 7 if a node did not answer.

    \b
    Examples:
      quorepo audit --path team/app --since 2h
      quorepo audit --user alice --kind refusal --since yesterday -o json
      quorepo audit --token-id 5f2b8c1e9a7d3046 --since 7d
    """
    records = []
    problems: dict[str, str] = {}  # by node; only the page that meets damage reports it
    with api_client(settings) as client:
        for page in client.audit.pages(
            path, user=user, token_id=token_id, since=since, kinds=kinds
        ):
            problems |= {node.name: node.problem for node in page.nodes if node.problem}
            for record in page.records:
                if settings.output in ("json", "yaml"):
                    records.append(_plain(dataclasses.asdict(record)))
                else:
                    say(_line(record))
    covered = [dataclasses.replace(one, problem=problems.get(one.name, "")) for one in page.nodes]
    nodes = [_plain(dataclasses.asdict(node)) for node in covered]
    cut_time = _plain(page.cut_time)
    emit({"records": records, "nodes": nodes, "cut_time": cut_time}, settings.output, lambda: None)
    if cut_time:
        note(f"warning: the history was cut; changes up to {cut_time} are missing")
    for node in covered:
        note(_coverage(node))
    if not all(node.answered for node in covered):
        click.get_current_context().exit(EXIT_PARTLY)


def _plain(value: Any) -> Any:
    if isinstance(value, datetime):
        return value.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    if isinstance(value, dict):
        return {key: _plain(each) for key, each in value.items()}
    return list(value) if isinstance(value, tuple) else value


def _line(record: AuditRecord) -> str:
    refs = record.refs[:_REFS_IN_A_LINE]
    more = len(record.refs) - len(refs) + record.refs_more
    parts = [
        f"{record.time:%Y-%m-%dT%H:%M:%SZ}  {record.kind:7}",
        f"{with_label(_word(record.user), record.user_label):12}",
        f"{record.action:16}  {_word(record.path)}",
        record.subject and _word(record.subject),
        *(f"{_word(ref.name)} {ref.old_oid[:12]}..{ref.new_oid[:12]}" for ref in refs),
        f"and {more} more refs" if more else "",
        record.reason,
        record.detail and _word(record.detail),
        record.token_id and f"token {record.token_id}",
        record.via and f"{record.via} from {record.client}",
        record.node and f"on {record.node}",
        f"({record.count} times)" if record.count > 1 else "",
    ]
    return "  ".join(filter(None, parts))


def _word(text: str) -> str:
    """Quotes a user's text if it could be mistaken for further columns or lines."""
    return (text or "-") if text.isprintable() and set(text).isdisjoint(" '\"") else repr(text)


def _coverage(node: AuditNode) -> str:
    if not node.answered:
        return f"warning: {node.name} did not answer; its refusals and reads are missing"
    kept = [f"{name} since {time:%Y-%m-%dT%H:%M:%SZ}" for name, time in node.kept_since.items()]
    problem = node.problem and f"; warning: records are missing ({node.problem})"
    return f"{node.name} has {', '.join(kept) or 'no such records'}{problem}"
