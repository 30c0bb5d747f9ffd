"""Names the changes of access in the part of a log that only a newer release can apply."""

from __future__ import annotations

from collections.abc import Iterator

from quorepo.cluster.backup.archive.archived_log import ArchivedLog, Hole
from quorepo.cluster.backup.archive.faults import ArchiveUnusable
from quorepo.cluster.backup.archive.replay import time_text
from quorepo.internal.v1 import log_pb2

_REVOKE_NOTHING = ("add_user", "add_credential", "note_use", "note_deliveries")
# Other fields may hold secrets.
_SHOWN = ("user", "subject", "group", "issuer", "sub", "kind", "id", "name", "scope", "role")


def unread_changes(log: ArchivedLog, after: int) -> Iterator[str]:
    """Describes the directory's entries after an index that may have revoked a right. Of equal
    entries it gives the last. Apply may have refused some of them."""
    times: dict[str, int] = {}
    try:
        for segment in log.walk(after):
            if isinstance(segment, Hole):
                yield f"unknown changes: {segment.why}"
                continue
            for entry in log.entries(segment):
                if entry.index > after and entry.kind == "command":
                    times[_describe(log_pb2.Command.FromString(entry.data))] = entry.time_ms
    except ArchiveUnusable as error:  # the archive's format may be newer too
        yield f"unknown changes: {error.message}"
    yield from sorted(f"{time_text(at_ms)} {what}" for what, at_ms in times.items() if what)


def _describe(command: log_pb2.Command) -> str:
    """Describes a command that may revoke a right; returns "" for any other."""
    if command.HasField("rename_path"):
        rename = command.rename_path
        return f"rename {rename.path} to {rename.new_path}, by {command.actor}"
    kind = command.change_access.WhichOneof("kind")
    is_harmless = kind in _REVOKE_NOTHING and not command.change_access.add_credential.replaces
    if command.WhichOneof("kind") not in ("change_access", None) or is_harmless:
        return ""
    if kind is None:
        return f"a change of an unknown kind, by {command.actor}"
    details = "".join(
        f" {field.name}={value.hex() if isinstance(value, bytes) else value}"
        for field, value in getattr(command.change_access, kind).ListFields()
        if field.name in _SHOWN or isinstance(value, bool)
    )
    return f"{kind.replace('_', ' ')}{details}, by {command.actor}"
