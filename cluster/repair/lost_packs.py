"""Recreates the `packs` rows that a salvaged state has lost, from the files in the repositories'
folders.

Only apply puts a pack there, so the file proves that the repository got it. LFS files have no such
proof: they lie in one folder for all repositories, and anyone can push a pointer.
All functions block.
"""

import hashlib
import os
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from quorepo.cluster.raft.interface import Entry
from quorepo.cluster.repair.consistency import Change
from quorepo.cluster.repair.salvage import Loss
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.commands import decode_command
from quorepo.cluster.state.machine.packs import add_packs
from quorepo.cluster.state.machine.schema.special_values import INHERITED_COUNTER, UNDECIDED_FORMAT
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.inventory import pack_folder, packs_in
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import BAD_BLOCK, DamagedPack
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.index_tables import PackIndex


class _Stray(NamedTuple):
    """A pack in a repository's folder that no row names."""

    repository_id: str
    digest: bytes
    path: Path
    object_format: ObjectFormat
    added_counter: int


def recreate_pack_rows(
    state: sqlite3.Connection,
    layout: GroupLayout,
    losses: Sequence[Loss],
    unapplied: Iterable[Entry],
) -> list[Change]:
    """Adds rows for the intact pack files whose keys lie in damaged ranges, in the caller's
    transaction.

    The pack of an unapplied entry may get its row early. Apply then leaves that row as it is.
    """
    strays = list(_strays(state, layout, [loss for loss in losses if loss.is_in("packs")]))
    if not strays:
        return []

    now_ms, pruned_before_ms = load_position(state).log_time_ms, _prune_horizons(unapplied)
    recreated: list[str] = []
    left: list[str] = []
    for stray in strays:
        key = stray.repository_id
        if _was_removed(state, key, stray.digest) or (pack := _describe(stray)) is None:
            left.append(key)
            continue

        # Objects must not look older than they are. But if a logged prune were refused, so would
        # be all later pushes in the log, because they name its epoch.
        arrived_ms = min(now_ms, pruned_before_ms.get(key, now_ms + 1) - 1)
        add_packs(state, key, stray.added_counter, arrived_ms, [pack])
        recreated.append(key)

    outcomes = (
        ("lost rows of packs recreated from their files", recreated),
        ("packs left without a row, because they are damaged or were once removed", left),
    )
    return [Change(what, len(keys), keys) for what, keys in outcomes if keys]


def _strays(
    state: sqlite3.Connection, layout: GroupLayout, losses: Sequence[Loss]
) -> Iterator[_Stray]:
    """Yields the packs in the lost ranges, of repositories that live or can be undeleted."""
    if not losses:
        return

    # At revision 0, only a fork has packs, and an undecided repository has none. Any others are of
    # unapplied entries.
    repositories = state.execute(
        "SELECT repository_id, object_format, counter, forked_from FROM repositories"
        " WHERE (deleted_ms IS NULL OR purge_ms > (SELECT log_time_ms FROM position))"
        " AND (counter > 0 OR forked_from IS NOT NULL) AND object_format != ?",
        (UNDECIDED_FORMAT,),
    )
    for key, number, counter, source in repositories.fetchall():
        if not (own_losses := [loss for loss in losses if loss.touches(key)]):
            continue

        rows = state.execute("SELECT digest FROM packs WHERE repository_id = ?", (key,))
        named = {digest for (digest,) in rows}
        paths = {
            digest: Path(folder, f"pack-{digest.hex()}.pack")
            for folder in (pack_folder(layout.retired, key), pack_folder(layout.repositories, key))
            for digest in packs_in(folder) - named
        }
        # A fork's pack may hold objects of its source, so it must not count as pushed to the fork.
        added_counter = INHERITED_COUNTER if source else counter
        for digest, path in sorted(paths.items()):
            if any(loss.touches(key, digest) for loss in own_losses):
                yield _Stray(key, digest, path, ObjectFormat.from_number(number), added_counter)


def _was_removed(state: sqlite3.Connection, repository_id: str, digest: bytes) -> bool:
    """Returns whether a merge or prune removed the pack. A crash may have left its file behind."""
    query = "SELECT 1 FROM removed_packs WHERE repository_id = ? AND digest = ?"
    return bool(state.execute(query, (repository_id, digest)).fetchall())


def _prune_horizons(entries: Iterable[Entry]) -> dict[str, int]:
    """Returns, by repository, the time before which the packs of its prunes must have arrived."""
    horizons: dict[str, int] = {}
    for entry in entries:
        if entry.kind == "command" and (prune := decode_command(entry.data).prune).removed:
            key, before_ms = prune.repository_id, prune.unreachable_before_ms
            horizons[key] = min(before_ms, horizons.get(key, before_ms))
    return horizons


def _describe(stray: _Stray) -> log_pb2.PackAddition | None:
    """Returns a pack's digests and sizes; None if the pack or its index is damaged."""
    hash_bytes, index_path = stray.object_format.hash_bytes, stray.path.with_suffix(".idx")
    try:
        with stray.path.open("rb") as file:
            if hashlib.file_digest(file, "sha256").digest() != stray.digest:
                return None
            trailer_offset = file.seek(-hash_bytes, os.SEEK_END)
            trailer = file.read()

        contents = index_path.read_bytes()
        index = PackIndex(contents, hash_bytes, index_path)
    except DamagedPack:
        return None
    except OSError as error:
        if error.errno not in BAD_BLOCK:
            raise
        return None

    if not index.is_sound(stray.object_format) or not contents[:-hash_bytes].endswith(trailer):
        return None

    # Stored packs are never thin. Where the appended bases begin is lost, so they count as sent.
    return log_pb2.PackAddition(
        digest=stray.digest,
        index_digest=hashlib.sha256(contents).digest(),
        pack_bytes=trailer_offset + hash_bytes,
        index_bytes=len(contents),
        object_count=index.count,
        thin_bytes=trailer_offset,
        thin_object_count=index.count,
    )
