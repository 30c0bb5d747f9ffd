"""Records landings (pushes that the server puts on top of a branch): their original commit ids, and
the queue of nodes per branch.

In a *landing*, the server rebases pushed commits onto a branch. `landed_commits` remembers for 90
days what each commit became, so that a second push of it is recognized. `landing_turns` queues the
nodes that compete for a branch. See cluster/state/DESIGN.md, "Landing". Pure, see apply.py.
"""

from quorepo.cluster.state.machine.effects import Context
from quorepo.cluster.state.machine.schema.formats import WORK_FORMAT
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.internal.v1 import log_pb2

LANDED_KEPT_MS = 90 * 24 * 60 * 60 * 1000
# A landing deletes up to this many more expired rows than it adds, so that a backlog shrinks.
_EXTRA_DELETIONS_MAX = 8


def record(context: Context, command: log_pb2.Transaction, *, is_applied: bool) -> None:
    """Records an attempt to land a push on a branch: adds the proposing node to the branch's queue
    of waiting nodes, or removes it.

    If the branch has moved (`is_applied`), it also records which commit each pushed commit became.
    """
    migrate(context.connection, WORK_FORMAT)
    execute, landing = context.connection.execute, command.landing
    key = command.repository_id, command.ref_updates[0].name
    leave = "DELETE FROM landing_turns WHERE repository_id = ? AND branch = ? AND node = ?"
    if landing.overtaken:
        execute(leave, (*key, landing.overtaken))
    if landing.node and (is_applied or not landing.turn_ms):
        execute(leave, (*key, landing.node))
    elif landing.node:
        execute(
            "INSERT INTO landing_turns VALUES (?, ?, ?, ?, ?)"
            " ON CONFLICT DO UPDATE SET turn_ms = excluded.turn_ms",
            (*key, landing.node, context.log_index, landing.turn_ms),
        )
    if not is_applied:
        return
    context.connection.executemany(
        "INSERT OR REPLACE INTO landed_commits VALUES (?, ?, ?, ?, ?)",
        [(*key, one.pushed_oid, one.landed_oid, context.time_ms) for one in landing.commits],
    )
    execute(
        "DELETE FROM landed_commits WHERE (repository_id, branch, pushed_oid) IN"
        " (SELECT repository_id, branch, pushed_oid FROM landed_commits WHERE landed_ms < ?"
        " ORDER BY landed_ms, repository_id, branch, pushed_oid LIMIT ?)",
        (context.time_ms - LANDED_KEPT_MS, len(landing.commits) + _EXTRA_DELETIONS_MAX),
    )


def drop(context: Context, repository_id: str) -> None:
    """Deletes the records of rebased pushes (landings) of a permanently deleted repository."""
    key = (repository_id,)
    context.connection.execute("DELETE FROM landed_commits WHERE repository_id = ?", key)
    context.connection.execute("DELETE FROM landing_turns WHERE repository_id = ?", key)
