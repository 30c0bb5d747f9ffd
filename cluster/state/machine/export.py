"""The canonical dump of a state: equal on all replicas at one index, whatever their batches were.

One JSON array per line: the table's name, then its columns as named here, rows sorted by primary
key. Bytes are {"x": hex}. Table `local` is left out; everything else is replicated. A new column
goes to the end of its query, in the formats that have it. Pure, and bounded in memory.
"""

import json
import sqlite3
from collections.abc import Iterator
from typing import Any

_QUERIES = (
    (
        "position",
        "SELECT group_id, applied_index, applied_term, log_time_ms, configuration,"
        " configuration_index FROM position",
    ),
    (
        "repositories",
        "SELECT repository_id, incarnation, counter, object_format, head, head_open, prune_epoch,"
        " checksum, created_ms, deleted_ms, detached_head, description, read_only, purge_ms,"
        " deleted_path, forked_from FROM repositories ORDER BY repository_id",
    ),
    (
        "refs",
        "SELECT repository_id, name, oid FROM refs ORDER BY repository_id, name",
    ),
    (
        "packs",
        "SELECT repository_id, digest, index_digest, pack_bytes, index_bytes, object_count,"
        " thin_bytes, thin_object_count, added_counter, arrived_ms FROM packs"
        " ORDER BY repository_id, digest",
    ),
    (
        "removed_packs",
        "SELECT repository_id, digest, removed_counter, index_digest, pack_bytes, index_bytes,"
        " object_count, thin_bytes, thin_object_count, added_counter, arrived_ms, removed_index,"
        " removed_ms FROM removed_packs ORDER BY repository_id, digest, removed_counter",
    ),
    (
        "transactions",
        "SELECT repository_id, counter, kind, log_index, time_ms, actor, request_id"
        " FROM transactions ORDER BY repository_id, counter",
    ),
    (
        "ref_changes",
        "SELECT repository_id, counter, position, name, old_oid, new_oid"
        " FROM ref_changes ORDER BY repository_id, counter, position",
    ),
    (
        "requests",
        "SELECT request_id, scope, log_index, age_ms, result FROM requests"
        " ORDER BY request_id, scope",
    ),
    (
        "paths",
        "SELECT path, repository_id, group_id, created_ms FROM paths ORDER BY path",
    ),
    (
        "nodes",
        "SELECT name, replica_id, peer_address, http_url, grpc_address, metrics_url, version,"
        " registered_ms FROM nodes ORDER BY name",
    ),
    (
        "join_tokens",
        "SELECT token_digest, node, expires_ms, actor, created_ms, used_by, used_key, used_ms"
        " FROM join_tokens ORDER BY token_digest",
    ),
    (
        "membership_changes",
        "SELECT change_id, kind, node, replica_id, former_replica_id, peer_address, keep_learner,"
        " forced, actor, state, begun_index, started_ms, ended_ms FROM membership_changes"
        " ORDER BY change_id",
    ),
    (
        "node_marks",
        "SELECT name, draining, keep_learner, actor, since_ms FROM node_marks ORDER BY name",
    ),
    ("cluster_level", "SELECT level, raised_index, raised_ms FROM cluster_level"),
    (
        "configurations",
        "SELECT log_index, time_ms, configuration FROM configurations ORDER BY log_index",
    ),
    ("buried", "SELECT repository_id, tombstone FROM buried ORDER BY repository_id"),
    ("users", "SELECT * FROM users ORDER BY name"),
    ("credentials", "SELECT * FROM credentials ORDER BY digest"),
    ("group_members", "SELECT * FROM group_members ORDER BY user, group_name"),
    ("grants", "SELECT * FROM grants ORDER BY subject, scope"),
    ("ended_grants", "SELECT * FROM ended_grants ORDER BY subject, scope"),
    ("policies", "SELECT * FROM policies ORDER BY kind, scope, name"),
    ("issuers", "SELECT * FROM issuers ORDER BY name"),
    ("revocations", "SELECT * FROM revocations ORDER BY issuer, sub"),
    ("signing_key", "SELECT key FROM signing_key"),
    ("access_history", "SELECT * FROM access_history ORDER BY log_index"),
    ("timelines", "SELECT * FROM timelines ORDER BY number"),
    ("purged", "SELECT * FROM purged ORDER BY repository_id"),
    ("incarnations", "SELECT * FROM incarnations ORDER BY repository_id, incarnation"),
    ("history_cut", "SELECT * FROM history_cut"),
    ("cut_repositories", "SELECT * FROM cut_repositories ORDER BY repository_id"),
    ("access_unused", "SELECT * FROM access_unused"),
    ("path_changes", "SELECT * FROM path_changes ORDER BY log_index"),
    ("renames_cut", "SELECT * FROM renames_cut"),
    ("old_paths", "SELECT * FROM old_paths ORDER BY path"),
    ("lfs_files", "SELECT * FROM lfs_files ORDER BY repository_id, oid"),
    ("lfs_totals", "SELECT * FROM lfs_totals ORDER BY repository_id"),
    ("removed_lfs_files", "SELECT * FROM removed_lfs_files ORDER BY repository_id, oid"),
    ("lfs_locks", "SELECT * FROM lfs_locks ORDER BY repository_id, path"),
    ("former_heads", "SELECT * FROM former_heads ORDER BY repository_id, counter"),
    ("landed_commits", "SELECT * FROM landed_commits ORDER BY repository_id, branch, pushed_oid"),
    ("landing_turns", "SELECT * FROM landing_turns ORDER BY repository_id, branch, node"),
    ("ends", "SELECT * FROM ends ORDER BY repository_id"),
    ("tier", "SELECT * FROM tier"),
    ("stored", "SELECT * FROM stored ORDER BY name"),
    ("backlog", "SELECT * FROM backlog ORDER BY name"),
)


def export_lines(connection: sqlite3.Connection) -> Iterator[bytes]:
    """Yields a canonical dump of the state, one JSON line per row, which is equal on all replicas
    at the same applied index.

    The caller opened a transaction, so that all tables show the same moment.
    """
    for table, query in _QUERIES:
        for row in connection.execute(query):
            line = json.dumps([table, *row], default=_hex, separators=(",", ":"))
            yield line.encode("ascii") + b"\n"


def _hex(value: Any) -> dict[str, str]:
    assert isinstance(value, bytes), value
    return {"x": value.hex()}
