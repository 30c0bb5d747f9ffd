"""Finds the event at which each webhook resumes: its own saved cursor, or the one cursor that is
saved for all idle webhooks together (the *checkpoint*).
"""

from sqlite3 import Connection

from quorepo.cluster.state.machine.schema.recovery import group_cut
from quorepo.internal.v1.webhook_pb2 import Checkpoint, WebhookState
from quorepo.rpc.edge.events import webhook_records as records
from quorepo.rpc.edge.events.event_cursors import Cursor, continued, later, parsed


def newest(directory: Connection) -> Checkpoint:
    """Returns the newest checkpoint: the position in the event history that is saved once for all
    idle webhooks. It lists the webhooks that it does not cover, such as those added since.

    It is empty if there is no usable one.
    """
    found = (state.checkpoint for *_, state in records.notable_states(directory))
    point = max(found, key=lambda each: each.directory_index, default=Checkpoint())
    if not point.cursor or group_cut(directory)[0] > point.directory_index:
        return Checkpoint()
    # A webhook that was only replaced stays covered, or a wider filter would get old events.
    added = directory.execute(
        "SELECT subject FROM access_history a WHERE log_index > ? AND action = 'webhook set'"
        " AND action IS NOT (SELECT action FROM access_history WHERE scope = a.scope"
        "  AND log_index < a.log_index AND subject = a.subject"
        "  AND action IN ('webhook set', 'webhook remove') ORDER BY log_index DESC LIMIT 1)",
        (point.directory_index,),
    )
    point.exceptions.extend(name for (name,) in added)
    return point


def resumed(
    keys: list[tuple[str, str]], point: Checkpoint, storage: Connection, directory: Connection
) -> list[tuple[records.Webhook, WebhookState, Cursor, Cursor, bool]]:
    """Returns where each webhook resumes its deliveries, as (webhook, saved state, saved cursor,
    cursor to resume at, whether events were lost because old history was deleted).
    """
    found, exceptions = [], set(point.exceptions)
    shared = continued(parsed(point.cursor), storage, directory) if point.cursor else None
    for webhook, packed, state in records.saved(directory, keys):
        cursor, was_cut = continued(saved := parsed(packed), storage, directory)
        if shared and webhook.id not in exceptions:
            cursor, was_cut = later(cursor, shared[0]), was_cut and shared[1]
        found.append((webhook, state, saved, cursor, was_cut))
    return found
