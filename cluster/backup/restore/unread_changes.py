"""Lists the possible access revocations in the part of an archived log that this release cannot
apply.
"""

from collections.abc import Iterator

from quorepo.cluster.backup.archive.archived_log import ArchivedLog, Hole
from quorepo.cluster.backup.archive.faults import ArchiveUnusable
from quorepo.cluster.backup.archive.replay import time_text
from quorepo.cluster.disk.pending import describe_revocation
from quorepo.internal.v1 import log_pb2


def unread_changes(log: ArchivedLog, after: int) -> Iterator[str]:
    """Yields a description of each archived directory entry after the index `after` that may have
    revoked access, for a restore that cannot apply those entries.

    Of equal entries it gives the last. Apply may have refused some of them.
    """
    times: dict[str, int] = {}
    try:
        for segment in log.walk(after):
            if isinstance(segment, Hole):
                yield f"unknown changes: {segment.why}"
                continue
            for entry in log.entries(segment):
                if entry.index > after and entry.kind == "command":
                    command = log_pb2.Command.FromString(entry.data)
                    times[describe_revocation(command)] = entry.time_ms
    except ArchiveUnusable as error:  # the archive's format may be newer too
        yield f"unknown changes: {error.message}"
    yield from sorted(f"{time_text(at_ms)} {what}" for what, at_ms in times.items() if what)
