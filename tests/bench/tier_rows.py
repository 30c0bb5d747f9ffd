"""Writes many repositories into a stopped demo and its tier; pushes would take an hour."""

import contextlib
import hashlib
import os
import shutil
import sqlite3
import uuid
from pathlib import Path

from support.demo import Demo

from quorepo.cluster.backup.archive.blob_copies import Blob
from quorepo.cluster.backup.archive.tier_store import TierStore
from quorepo.cluster.state.sums.head import drop_sums
from quorepo.internal.v1 import log_pb2

_TABLES = {0: ("paths",), 1: ("repositories", "refs", "packs", "transactions", "ref_changes")}
_OWN_PACK = ("digest", "index_digest", "pack_bytes", "index_bytes")


def copy_repository(demo: Demo, tier: Path, count: int, warm: int) -> list[str]:
    """Copies the demo's only repository until there are `count`, and returns the new paths.

    The first `warm` copies link its pack. Each of the others has a stored pack of its own, whose
    bytes fit their digest but are no git data: these can be listed and checked, but not cloned.
    """
    store, rows = TierStore.open(tier.as_uri()), []
    for number in range(count - 1):
        own = (None,) * len(_OWN_PACK) if number < warm else _stored_pack(store, tier)
        rows.append((uuid.uuid4().hex, f"team{number % 100}/r{number}", *own))
    for node in demo.nodes.values():
        for group in _TABLES:
            [state] = node.data_dir.glob(f"groups/{group}/state.*.sqlite3")
            _write_rows(state, group, rows)
        [folder] = node.data_dir.glob("groups/1/repositories/*.git")
        for repository_id, *_ in rows[:warm]:
            shutil.copytree(folder, folder.with_stem(repository_id), copy_function=os.link)
    return [row[1] for row in rows]


def _stored_pack(store: TierStore, tier: Path) -> tuple[bytes, bytes, int, int]:
    pack, index = os.urandom(100), os.urandom(100)
    own = hashlib.sha256(pack).digest(), hashlib.sha256(index).digest(), len(pack), len(index)
    blob = Blob.of_pack(log_pb2.PackAddition(**dict(zip(_OWN_PACK, own, strict=True))))
    [name] = blob.pieces(blob.current_copy(()))
    (tier / name).parent.mkdir(exist_ok=True)
    (tier / name).write_bytes(store.sealer.seal(name, pack + index, compress=False))
    return own


def _write_rows(state: Path, group: int, rows: list[tuple]) -> None:
    own = ("repository_id", "path", *_OWN_PACK)
    with contextlib.closing(sqlite3.connect(state)) as connection, connection:
        drop_sums(connection)
        run = connection.execute
        run("PRAGMA cache_size = -200000")
        run(f"CREATE TEMP TABLE copies ({', '.join(own)})")
        connection.executemany("INSERT INTO copies VALUES (?, ?, ?, ?, ?, ?)", rows)
        if group == 1:  # first, or the packs would join the backlog
            run(f"INSERT INTO stored SELECT {', '.join(_OWN_PACK)} FROM copies WHERE pack_bytes")
        for table in _TABLES[group]:
            values = ", ".join(
                f"coalesce(copies.{name}, source.{name})" if name in own else f"source.{name}"
                for _, name, *_ in run(f"PRAGMA table_info({table})").fetchall()
            )
            run(f"INSERT INTO {table} SELECT {values} FROM {table} AS source, copies")
