"""Optional SQLite indexes that each replica creates locally, outside the versioned schema.

Pure, see apply.py.

A state may lack them, so they may change the cost of a query but never its result.
"""

from __future__ import annotations

import sqlite3

from quorepo.cluster.state.machine.schema import formats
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
# By name: the format that added the table, and the definition. A changed index needs a new name.
_INDEXES = {
    "evicted": (0, f"repositories (purge_ms) WHERE {IS_EVICTED}"),
    "forks": (0, "repositories (forked_from) WHERE forked_from IS NOT NULL"),
    "deleted_paths": (0, "repositories (deleted_path) WHERE deleted_path IS NOT NULL"),
    "retained_paths": (0, f"repositories (deleted_path, purge_ms) {_RETAINED}"),
    "retained_ids": (0, f"repositories (repository_id, deleted_path, purge_ms) {_RETAINED}"),
    "folder_grants": (
        formats.ACCESS_FORMAT,
        "grants (subject, role) WHERE substr(scope, -1) = '/'",
    ),
    "exclusions": (formats.ACCESS_FORMAT, f"grants (scope, role) {EXCLUSIONS}"),
    "folder_scopes": (formats.ACCESS_FORMAT, "policies (kind) WHERE substr(scope, -1) = '/'"),
    "erasures": (formats.ACCESS_FORMAT, "access_history (action) WHERE action = 'erase'"),
    "credential_expiries": (formats.ACCESS_FORMAT, "credentials (expires_ms)"),
    "deletions": (0, "repositories (deleted_ms) WHERE deleted_ms IS NOT NULL"),
    "asked_mirrors": (formats.ACCESS_FORMAT, f"policies (CAST(record AS INT)) {ASKED_MIRRORS}"),
    "sealed_mirrors": (formats.ACCESS_FORMAT, f"policies (scope) {SEALED_MIRRORS}"),
    "troubled_mirrors": (formats.ACCESS_FORMAT, f"policies (scope) {TROUBLED_MIRRORS}"),
    "lock_owners": (formats.LFS_FORMAT, "lfs_locks (owner)"),
    "access_paths": (formats.ACCESS_FORMAT, "access_history (path)"),
    "access_subjects": (formats.ACCESS_FORMAT, "access_history (subject, scope)"),
    "former_paths": (
        formats.ACCESS_FORMAT,
        "access_history (detail) WHERE action IN ('rename', 'release')",
    ),
    "token_changes": (formats.ACCESS_FORMAT, f"access_history (detail) {TOKEN_CHANGES}"),
    "notable_webhooks": (formats.ACCESS_FORMAT, f"policies (scope) {NOTABLE_WEBHOOKS}"),
    "removed_digests": (0, "removed_packs (digest)"),
}


def create_missing(connection: sqlite3.Connection, only_format: int | None = None) -> None:
    """Creates the optional SQLite indexes that this replica lacks: on all tables, or only on those
    that the state format `only_format` added.
    """
    for name, (since, definition) in _INDEXES.items():
        if only_format in (None, since) and formats.has_format(connection, since):
            connection.execute(f"CREATE INDEX IF NOT EXISTS local_{name} ON {definition}")
