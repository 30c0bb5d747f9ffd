"""Fetches the packs of one repository into a scratch folder and opens them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from quorepo.cluster.backup.archive.derived_piece import link_derived
from quorepo.cluster.backup.archive.faults import ArchiveDamaged
from quorepo.cluster.backup.archive.replay import time_text
from quorepo.cluster.backup.archive.unpacking import Fetched, fetch_packs
from quorepo.rpc.cli.restore.past import Former
from quorepo.rpc.cli.restore.repository_plan import Plan
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import PackFile
from quorepo.storage.upkeep.consolidate import merge_packs

# An open pack takes up to two file descriptors, and a lookup may ask every pack.
_OPEN_PACKS_MAX = 48
_NAMED_MAX = 5


def fetch_objects(plan: Plan, folder: Path, on_bytes: Callable[[int], None]) -> PackSet:
    """Raises ArchiveDamaged if the archive cannot give a pack."""
    log, object_format = plan.former.group.log, plan.former.object_format
    layout = GroupLayout(folder, log.group)
    layout.quarantine.mkdir(parents=True)
    layout.quarantine.with_name("info").mkdir()  # for derived files, as in a repository
    sizes, lost = {}, []
    for fetched in fetch_packs(log, plan.sources, layout.quarantine):
        pack = fetched.source.pack
        sizes[pack.digest] = pack.pack_bytes
        on_bytes(pack.pack_bytes + pack.index_bytes)
        if fetched.fault:
            lost.append(fetched)
        staged = layout.quarantine_paths(pack.digest)[0]
        link_derived(layout.quarantine, staged, pack.digest, layout.copies)
    if lost:
        raise _damage(plan.former, lost)

    def opened(digests: Sequence[bytes]) -> PackSet:
        files = [PackFile(*layout.quarantine_paths(one), one, object_format) for one in digests]
        return PackSet(files, object_format)

    while len(sizes) > _OPEN_PACKS_MAX:
        count = min(_OPEN_PACKS_MAX, len(sizes) - _OPEN_PACKS_MAX + 1)
        smallest = sorted(sizes, key=sizes.__getitem__)[:count]
        merged = merge_packs(opened(smallest), layout.new_upload(), layout, lambda _line: None)
        assert merged is not None, "a stored pack has objects"
        sizes[merged.digest] = merged.pack_bytes
        for digest in set(smallest) - {merged.digest}:
            del sizes[digest]
            for path in layout.quarantine_paths(digest):
                path.unlink()
    return opened(list(sizes))


def _damage(former: Former, lost: Sequence[Fetched]) -> ArchiveDamaged:
    faults = list(dict.fromkeys(one.fault for one in lost))
    more = f"; and {len(faults) - _NAMED_MAX} more" if len(faults) > _NAMED_MAX else ""
    since_ms = min(_added_ms(former, one.source.pack.digest) for one in lost)
    step = "no earlier moment is known to work; try a moment after the next base"
    if since_ms > former.row.created_ms:
        step = f"the last moment before the damage is --at {time_text(since_ms - 1)}"
    return ArchiveDamaged(
        f"the archive lacks packs of {former.path!r}: {'; '.join(faults[:_NAMED_MAX])}{more}",
        next_step=step,
    )


def _added_ms(former: Former, digest: bytes) -> int:
    """When the repository first got the pack; 0 if its history does not tell."""
    row = former.group.state.execute(
        "SELECT time_ms FROM transactions WHERE repository_id = :id AND counter = ("
        " SELECT added_counter FROM packs WHERE repository_id = :id AND digest = :digest UNION"
        " SELECT added_counter FROM removed_packs WHERE repository_id = :id AND digest = :digest"
        " ORDER BY 1 LIMIT 1)",
        {"id": former.row.repository_id, "digest": digest},
    ).fetchone()
    return int(row[0]) if row else 0
