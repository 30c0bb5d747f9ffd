"""The history that watchers read: transactions and renames, from two logs in one order.

A rename names the entry of the storage group that it follows. So it comes after every change that
was acknowledged before it began, and before every change that began after it was acknowledged.
"""

from collections import deque
from collections.abc import Sequence
from sqlite3 import Connection

from quorepo.cluster.state.lookups.paths import PathChange
from quorepo.cluster.state.lookups.purges import is_purged
from quorepo.cluster.state.lookups.undo import former_values
from quorepo.cluster.state.machine.schema.recovery import repository_cut
from quorepo.cluster.state.machine.schema.row_checks import check_history, check_rows
from quorepo.cluster.state.rows import TransactionRow
from quorepo.rpc.edge.events.event_cursors import LogPosition

PAGE = 100
_COUNTER_MAX = 2**62


def in_order(
    rows: Sequence[TransactionRow], reached: int, renames: Sequence[PathChange], mark: LogPosition
) -> tuple[list[TransactionRow | PathChange], int]:
    """Merges a page of transactions and a page of renames into one ordered list of events, and
    leaves out the tail whose order depends on pages not yet read.

    Args:
        rows: all transactions from `mark` up to the log index `reached`.

    Returns: the changes, and the log index up to which they have all transactions.
    """
    if len(renames) == PAGE:
        reached = min(reached, max(mark.log_index, *(each.after_index for each in renames)))
    waiting, merged = deque(renames), list[TransactionRow | PathChange]()
    for row in rows:
        if row.log_index > reached:
            break
        # Nothing comes between the messages of one transaction.
        while waiting and max(waiting[0].after_index, mark.log_index) < row.log_index:
            merged.append(waiting.popleft())
        merged.append(row)
    while waiting and waiting[0].after_index <= reached:
        merged.append(waiting.popleft())
    return merged, reached


def creates(row: TransactionRow, storage: Connection) -> bool:
    """Returns whether this change of refs created its repository, as a first push does.

    Every other creation has a transaction of its own, with the counter 0.
    """
    if row.kind != "update" or row.counter != 1 or repository_cut(storage, row.repository_id):
        return False
    query = "SELECT 1 FROM transactions WHERE repository_id = ? AND counter = 0"
    return storage.execute(query, (row.repository_id,)).fetchone() is None


def imported_refs(
    rename: PathChange, storage: Connection
) -> tuple[list[tuple[bytes, bytes]], bytes]:
    """Returns the refs that an imported or restored repository had when `rename` moved it from its
    temporary path to its final one.

    The result also has the id of the last request that wrote at the temporary path.
    """
    key, counter = rename.repository_id, rename.tombstone - 1
    query = "SELECT request_id FROM transactions WHERE repository_id = ? AND counter = ?"
    (request_id,) = storage.execute(query, (key, counter)).fetchone() or (rename.request_id,)
    if is_purged(storage, key):
        return [], request_id

    check_rows(storage, "refs", key)
    check_history(storage, "ref_changes", key, -1, counter)

    refs = dict(storage.execute("SELECT name, oid FROM refs WHERE repository_id = ?", (key,)))
    # A deleted repository loses its refs after the retention, but keeps its history.
    query = "SELECT name, new_oid FROM ref_changes WHERE repository_id = ? AND counter <= ?"
    refs.update(storage.execute(f"{query} ORDER BY counter", (key, counter)))
    refs.update(former_values(storage, key, counter, _COUNTER_MAX))
    return sorted((name, oid) for name, oid in refs.items() if oid and name != b"HEAD"), request_id
