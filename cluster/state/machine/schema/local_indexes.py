"""Optional SQLite indexes that each replica creates locally, outside the versioned schema.

Pure, see apply.py.

A state may lack them, so they may change the cost of a query but never its result.
"""

import sqlite3

from quorepo.cluster.state.machine.schema.policy_kinds import (
    MIRROR,
    MIRROR_ASKED,
    MIRROR_STATE,
    WEBHOOK_STATE,
)
from quorepo.cluster.state.machine.schema.special_values import IS_EVICTED

_RETAINED = "WHERE purge_ms IS NOT NULL"
# A query must repeat an index's condition. Without the `+`, SQLite would prepare every statement
# with `kind = ?` again for each call, to see whether the index applies.
EXCLUSIONS = "WHERE +role = 'none'"
ASKED_MIRRORS = f"WHERE +kind = '{MIRROR_ASKED}'"
TOKEN_CHANGES = "WHERE action IN ('token add', 'token remove')"  # noqa: S105
# These two search the JSON that the edge writes; test_record_searches.py checks that they agree.
SEALED_MIRRORS = f"""WHERE +kind = '{MIRROR}' AND instr(record, '"is_sealed":true')"""
TROUBLED_MIRRORS = f"""WHERE +kind = '{MIRROR_STATE}' AND instr(record, '"is_failing":true')
    + (instr(record, '"left_alone_count":') != instr(record, '"left_alone_count":0'))
    + (instr(record, '"warning":') != instr(record, '"warning":""'))"""
# The states that do not begin with `WebhookState.is_routine`.
NOTABLE_WEBHOOKS = f"WHERE +kind = '{WEBHOOK_STATE}' AND substr(record, 1, 2) != x'3801'"
# A row of the access history's action, followed by its role or group if it has one.
ACCESS_EVENT = """CASE WHEN action IN ('grant', 'user add', 'group add', 'group remove')
    THEN action || ' ' || detail ELSE action END"""
# The definitions, by name. A changed index needs a new name.
_INDEXES = {
    "evicted": f"repositories (purge_ms) WHERE {IS_EVICTED}",
    "forks": "repositories (forked_from) WHERE forked_from IS NOT NULL",
    "deleted_paths": "repositories (deleted_path) WHERE deleted_path IS NOT NULL",
    "retained_paths": f"repositories (deleted_path, purge_ms) {_RETAINED}",
    "retained_ids": f"repositories (repository_id, deleted_path, purge_ms) {_RETAINED}",
    "folder_grants": "grants (subject, role) WHERE substr(scope, -1) = '/'",
    "exclusions": f"grants (scope, role) {EXCLUSIONS}",
    "folder_scopes": "policies (kind) WHERE substr(scope, -1) = '/'",
    "erasures": "access_history (action) WHERE action = 'erase'",
    "credential_expiries": "credentials (expires_ms)",
    "deletions": "repositories (deleted_ms) WHERE deleted_ms IS NOT NULL",
    "asked_mirrors": f"policies (CAST(record AS INT)) {ASKED_MIRRORS}",
    "sealed_mirrors": f"policies (scope) {SEALED_MIRRORS}",
    "troubled_mirrors": f"policies (scope) {TROUBLED_MIRRORS}",
    "lock_owners": "lfs_locks (owner)",
    "access_paths": "access_history (path)",
    "access_subjects": "access_history (subject, scope)",
    "access_events": f"access_history (subject, {ACCESS_EVENT}, scope)",
    "former_paths": "access_history (detail) WHERE action IN ('rename', 'release')",
    "token_changes": f"access_history (detail) {TOKEN_CHANGES}",
    "notable_webhooks": f"policies (scope) {NOTABLE_WEBHOOKS}",
    "removed_digests": "removed_packs (digest)",
}


def statements(table: str = "") -> list[str]:
    """Returns the statements that create the missing indexes of a table, or of all tables."""
    return [
        f"CREATE INDEX IF NOT EXISTS local_{name} ON {definition}"
        for name, definition in _INDEXES.items()
        if table in ("", definition.split()[0])
    ]


def create_missing(connection: sqlite3.Connection) -> None:
    """Creates the optional SQLite indexes that this replica lacks."""
    for statement in statements():
        connection.execute(statement)
