"""Applies the commands of the cold storage tier (cluster/tier/DESIGN.md). Pure, see apply.py."""

from quorepo.cluster.state.machine.commands import rejection
from quorepo.cluster.state.machine.effects import Applied, Context
from quorepo.cluster.state.machine.lookups.tier import holder_of, may_release, tier_of
from quorepo.cluster.state.machine.schema.formats import TIER_FORMAT
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.cluster.state.machine.schema.recovery import retention_horizon_ms
from quorepo.cluster.state.machine.schema.row_checks import check_each, check_rows
from quorepo.cluster.state.machine.schema.tier import LFS_NAME
from quorepo.internal.v1 import log_pb2


def enable(context: Context, command: log_pb2.EnableTier) -> Applied:
    """Enables the cold storage tier, and queues all files for upload.

    A retry with the same id does nothing.
    """
    connection = context.connection
    if not command.tier_id:
        return Applied(rejection(log_pb2.REJECTION_REASON_INVALID, "the tier has no id"))
    if tier := tier_of(connection):
        return _result(tier.epoch) if tier.tier_id == command.tier_id else _other_tier()
    for table in ("packs", "packs_by_digest", "lfs_files", "lfs_files_by_oid"):
        check_rows(connection, table)

    migrate(connection, TIER_FORMAT)
    connection.execute(
        "INSERT INTO tier VALUES (1, ?, 1, ?, 0, 0, 0, 0, 0)", (command.tier_id, context.time_ms)
    )
    for described, source in (
        ("digest, min(index_digest), min(pack_bytes), min(index_bytes)", "packs GROUP BY digest"),
        (f"{LFS_NAME.format('')}, x'', min(size), 0", "lfs_files GROUP BY oid"),
    ):
        connection.execute(
            f"INSERT INTO backlog SELECT {described}, min(arrived_ms), 0 FROM {source}"  # noqa: S608
        )
    return _result(1)


def note_stored(context: Context, command: log_pb2.Stored) -> Applied:
    """Records that files were uploaded to the tier, and removes them from its backlog.

    A file that has left the backlog gets no row.
    """
    execute, tier = context.connection.execute, tier_of(context.connection)
    if tier is None or tier.tier_id != command.tier_id:
        return _other_tier()
    if tier.epoch != command.epoch:
        message = f"the copies were seen in epoch {command.epoch}, the tier is at {tier.epoch}"
        return Applied(rejection(log_pb2.REJECTION_REASON_REVERIFY, message))
    check_each(context.connection, "backlog", (*command.names, *command.unneeded))
    files = 0
    for name in command.names:
        files += execute(
            "INSERT INTO stored SELECT name, index_digest, pack_bytes, index_bytes FROM backlog"
            " WHERE name = ?",
            (name,),
        ).rowcount
        execute("DELETE FROM backlog WHERE name = ?", (name,))
    for name in command.unneeded:
        if holder_of(context.connection, name, context.time_ms) is None:
            execute("DELETE FROM backlog WHERE name = ?", (name,))
    return _result(tier.epoch, files)


def release(context: Context, command: log_pb2.Release) -> Applied:
    """Deletes the tier's rows for files that nothing needs, so that `tier expire` may delete them.

    It also raises the epoch, so that no upload that began earlier can report a file as stored.
    """
    connection, tier = context.connection, tier_of(context.connection)
    if tier is None or tier.tier_id != command.tier_id:
        return _other_tier()
    horizon_ms = retention_horizon_ms(connection, context.time_ms, max(command.files_kept_ms, 0))
    check_each(connection, "stored", command.names)
    files = sum(
        connection.execute("DELETE FROM stored WHERE name = ?", (name,)).rowcount
        for name in command.names
        if may_release(connection, name, context.time_ms, horizon_ms)
    )
    connection.execute("UPDATE tier SET epoch = epoch + 1")
    return _result(tier.epoch + 1, files)


def _result(epoch: int, files: int = 0) -> Applied:
    return Applied(log_pb2.Result(tier=log_pb2.TierResult(epoch=epoch, files=files)))


def _other_tier() -> Applied:
    message = "the cluster has another tier, or none"
    return Applied(rejection(log_pb2.REJECTION_REASON_OTHER_TIER, message))
