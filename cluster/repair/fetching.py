"""Downloads a healthy peer's snapshot to replace a damaged state, whether or not Raft runs on this
node.
"""

import asyncio
import logging
from collections.abc import Sequence

from quorepo.cluster.repair.record import DamageRecord, save_record
from quorepo.cluster.repair.verdicts import Peer, may_stop_node
from quorepo.cluster.snapshot.download import SnapshotDownload
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import FatalError, QuorepoError, StorageFull
from quorepo.storage.failpoints import failpoint
from quorepo.storage.processes.logs import fields
from quorepo.version import __version__

log = logging.getLogger(__name__)


async def stop_if_recurring(
    node: str, layout: GroupLayout, record: DamageRecord, peers: Sequence[Peer]
) -> None:
    """Raises FatalError, as for a disk error, if a recently repaired state is damaged again."""
    damage, repair = record.damage, record.repair
    if damage is None or repair is None or repair.has_stopped_node or not repair.is_recent:
        return
    if not may_stop_node(node, __version__, peers):
        return

    repair.has_stopped_node = True
    await asyncio.to_thread(save_record, layout, record)
    raise FatalError(
        f"the state of group {layout.group} is damaged for the second time in a week, so this "
        f"machine's disk or memory is probably faulty ({damage.finding})",
        exit_code=FatalError.EXIT_IO_ERROR,
    )


async def stage_snapshot(
    download: SnapshotDownload,
    layout: GroupLayout,
    record: DamageRecord,
    sources: Sequence[Peer],
    index_min: int,
) -> str:
    """Downloads a snapshot from one of the healthy `sources`, and marks it for installation at the
    next startup.

    Returns the last source's error if all fail, else an empty text.
    """
    assert record.damage is not None
    failure = ""
    for source in sources:
        others = [peer.address for peer in sources if peer is not source]
        try:
            async with download.staged(layout.group, [source.address, *others], index_min):
                failpoint("repair.stage.before_record")
                record.damage.is_staged = True
                if not await asyncio.to_thread(save_record, layout, record):
                    record.damage.is_staged = False  # a restart would install nothing
                    raise StorageFull("no disk space to record the repair")
            return ""
        except QuorepoError as error:
            failure = error.message
            extra = fields(group=layout.group, source=source.node, error=failure)
            log.warning("could not get a snapshot for the repair; will retry", extra=extra)
    return failure
