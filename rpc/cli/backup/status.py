"""`quorepo backup status`: shows the backup's lag and its problems."""

import dataclasses
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.failures import ReadCommand
from quorepo.rpc.cli.common.options import Settings, common_options
from quorepo.rpc.cli.common.output import emit, emit_one, moment, say

if TYPE_CHECKING:
    from quorepo.rpc.client.backup_types import BackupStatus


@click.command("status", cls=ReadCommand)
@common_options
def command(settings: Settings) -> None:
    """Shows how far the archive is behind, what it holds, and the backup's problems.

    "behind" is the age of the oldest change that the archive cannot restore yet. It is not known
    while a group has no leader; quorepo backup list reads the archive itself. Only admins see the
    archive's URL, the key's id and the store's errors. Problems do not change the exit code;
    quorepo cluster health has an exit code for them.

    \b
    Examples:
      quorepo backup status
      quorepo backup status -o json
    """
    with api_client(settings) as client:
        document = backup_document(client.backup.status())
    emit(document, settings.output, lambda: _print(document))


def backup_document(status: BackupStatus) -> dict[str, Any]:
    """Converts the backup's status to a dict for `-o json`. A figure that is not known is null."""

    def plain(value: Any) -> Any:
        if isinstance(value, datetime):
            return moment(value)
        return list(value) if isinstance(value, tuple) else value

    found = dataclasses.asdict(status, dict_factory=lambda items: {k: plain(v) for k, v in items})
    if status.enabled:
        found.update(timeline=status.timeline or None, size_bytes=status.size_bytes or None)
    for group in found["groups"]:
        group["archived_index"] = group["archived_index"] or None
        if group["behind_unknown"]:
            group.update(behind_entries=None, behind_s=None)
    return found


def _print(status: dict[str, Any]) -> None:
    if not status["enabled"]:
        say("There is no backup. Set backup.url on every node, and restart them one at a time.")
        return
    verdict = "passed" if status["verification_passed"] else "FAILED"
    verified, behind_s = status["verification_time"], status["behind_s"]
    none = "none" if status["size_bytes"] else "not known"  # one survey finds all three
    lines = {
        "archive": status["url"],
        "key file": status["key_file"],
        "key id": status["key_file"] and (status["key_id"] or "not known"),
        "timeline": status["timeline"] or "not known",
        "behind": "not known" if behind_s is None else f"{behind_s:.1f} s",
        "size": f"{status['size_bytes']:,} bytes" if status["size_bytes"] else "not known",
        "oldest moment": status["oldest_time"] or none,
        "last verification": f"{verdict} at {verified}" if verified else none,
    }
    for group in status["groups"]:
        lines[f"group {group['group']}"] = _group_line(group)
    emit_one({name: value for name, value in lines.items() if value}, "table")
    for problem in status["problems"]:
        detail = f": {problem['detail']}" if problem["detail"] else ""
        say(f"{problem['severity']}: {problem['what']}{detail}\n  next: {problem['next_step']}")


def _group_line(group: dict[str, Any]) -> str:
    index, node = group["archived_index"], group["node"]
    if not index:
        why = f"{node} has not read the archive yet" if node else "no leader archives it"
        return f"not known: {why}"
    if group["behind_unknown"]:
        progress = f"last heard: archived up to entry {index}; the rest is not known"
    else:
        waiting = group["behind_entries"]
        progress = f"archived up to entry {index} by {node or 'no node'}, {waiting} waiting"
    return f"{progress}, base: {group['base_time'] or 'not known'}"
