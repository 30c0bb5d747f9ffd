"""Prefills a stopped node with the repositories of past tasks, without going through its log.

The node must have two models below `MODELS`, one of them deleted: forks that got one `OwnPack`.
Each new repository copies a model's rows and folder, with its own id, path, commit and log indexes.
The result depends only on the node's state, so the replicas of a cluster stay equal.
"""

import contextlib
import hashlib
import os
import sqlite3
import struct
import zlib
from pathlib import Path
from typing import NamedTuple

from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.state.sums.head import drop_sums
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.links import link_or_copy

TENANTS = 10
MODELS = ("tasks/t0/living", "tasks/t0/deleted")
TASK_REF = "refs/heads/task"
_ENTRIES_EACH = 3  # a fork, a push and a deletion
_LAST_MODEL_INDEX = 10_000


class OwnPack(NamedTuple):
    """A pack of one commit, which has the same size for every number."""

    oid: bytes
    pack: bytes
    idx: bytes

    @classmethod
    def make(cls, tree: str, parent: str, number: int) -> OwnPack:
        who = "Agent <agent@example.com> 1800000000 +0000"
        text = f"tree {tree}\nparent {parent}\nauthor {who}\ncommitter {who}\n\n{number:09}\n"
        size, content = len(text), text.encode()
        oid = hashlib.sha1(b"commit %d\0%s" % (size, content)).digest()
        entry = bytes([0x90 | size & 15, size >> 4]) + zlib.compress(content, 0)
        pack = _sealed(struct.pack(">4sLL", b"PACK", 2, 1) + entry)
        fanout = bytes(4 * oid[0]) + b"\0\0\0\1" * (256 - oid[0])
        row = oid + struct.pack(">LL", zlib.crc32(entry), 12)
        return cls(oid, pack, _sealed(b"\xfftOc\0\0\0\2" + fanout + row + pack[-20:]))


def _sealed(data: bytes) -> bytes:
    return data + hashlib.sha1(data).digest()


def path_of(number: int) -> str:
    """Returns the path of a prefilled repository. Those with odd numbers are deleted."""
    return f"tasks/t{number // 2 % TENANTS}/{number:08}"


def state_file(data_dir: Path, group: int) -> Path:
    (found,) = GroupLayout(data_dir, group).state_dir.glob("state.*.sqlite3")
    return found


def prefill(data_dir: Path, count: int, model_ids: list[str], tree: str, parent: str) -> None:
    """Adds `count` repositories. The models got the pack with the number 0."""
    layout, model = GroupLayout(data_dir, 1), OwnPack.make(tree, parent, 0)
    digest = hashlib.sha256(model.pack).digest()
    home = layout.repository(model_ids[0])
    folders = ["", *(str(one.relative_to(home)) for one in home.rglob("*") if one.is_dir())]
    shared = {
        str(one.relative_to(home)): str(one)
        for one in home.rglob("*")
        if one.is_file() and digest.hex() not in one.name
    }
    rows = []
    for number in range(1, count + 1):
        own = OwnPack.make(tree, parent, number)
        digests = hashlib.sha256(own.pack).digest(), hashlib.sha256(own.idx).digest()
        name = hashlib.sha256(b"%d" % number).hexdigest()[:32]
        target = f"{layout.retired if number % 2 else layout.repositories}/{name}.git"
        for folder in folders:
            os.mkdir(f"{target}/{folder}", 0o700)
        _link(shared, target, layout)
        for ending, content in (("pack", own.pack), ("idx", own.idx)):
            with open(f"{target}/objects/pack/pack-{digests[0].hex()}.{ending}", "wb", 0) as file:
                file.write(content)
        first_index = _LAST_MODEL_INDEX + number * _ENTRIES_EACH
        rows.append((name, model_ids[number % 2], path_of(number), first_index, own.oid, *digests))
    last_index = _LAST_MODEL_INDEX + (count + 2) * _ENTRIES_EACH
    with contextlib.closing(Journal.open(data_dir / "journal")) as journal:
        for group in (0, 1):
            index, term = _copy_rows(state_file(data_dir, group), rows, model, last_index)
            assert index == journal.last_index(group) < _LAST_MODEL_INDEX
            ((data, _, _),) = journal.read(group, index, index + 1, 1)
            journal.restart_at(group, last_index, term, data)  # as after a compaction
    os.sync()


def _link(shared: dict[str, str], home: str, layout: GroupLayout) -> None:
    for name, source in shared.items():
        try:
            os.link(source, f"{home}/{name}")
        except OSError:  # `link_or_copy` handles the limit of links, and raises all else
            link_or_copy(Path(source), Path(home, name), layout.copies)
            shared[name] = f"{home}/{name}"


def _copy_rows(file: Path, rows: list[tuple], model: OwnPack, last_index: int) -> tuple[int, int]:
    """Copies the models' rows in all tables. Returns the former applied index, and its term."""
    is_own = f"old.digest = x'{hashlib.sha256(model.pack).hexdigest()}'"
    values = {
        "repository_id": "new.id",
        "path": "new.path",
        "old_path": "new.path",
        "deleted_path": "iif(old.deleted_path IS NULL, NULL, new.path)",
        "digest": f"iif({is_own}, new.digest, old.digest)",
        "index_digest": f"iif({is_own}, new.index_digest, old.index_digest)",
        "oid": f"iif(old.oid = x'{model.oid.hex()}', new.oid, old.oid)",
        "new_oid": f"iif(old.new_oid = x'{model.oid.hex()}', new.oid, old.new_oid)",
    }
    with contextlib.closing(sqlite3.connect(file)) as state:
        drop_sums(state)
        state.executescript(
            "PRAGMA journal_mode = OFF; PRAGMA cache_size = -2000000; PRAGMA temp_store = MEMORY;"
            "CREATE TEMP TABLE new (id PRIMARY KEY, model, path, first_index, oid, digest,"
            " index_digest) WITHOUT ROWID"
        )
        state.executemany("INSERT INTO new VALUES (?, ?, ?, ?, ?, ?, ?)", sorted(rows))
        tables = state.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").fetchall()
        for (table,) in tables:
            columns = [row[1] for row in state.execute(f"PRAGMA table_info({table})")]
            if "repository_id" in columns:
                values["log_index"] = "new.first_index" + " + old.counter" * ("counter" in columns)
                chosen = ", ".join(values.get(column, f"old.{column}") for column in columns)
                state.execute(
                    f"INSERT INTO {table} SELECT {chosen} FROM new"
                    f" CROSS JOIN {table} AS old ON old.repository_id = new.model"
                )
        former = state.execute("SELECT applied_index, applied_term FROM position").fetchone()
        state.execute("UPDATE position SET applied_index = ?", [last_index])
        state.executescript("PRAGMA journal_mode = WAL")
    return former
