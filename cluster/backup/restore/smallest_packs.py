"""Merges the smallest packs of a restored repository that has too many packs to open at once.

A clone or a consolidation has all packs of its repository open at once. With tens of thousands of
parts, neither would ever succeed on the restored node.
"""

from collections.abc import Container, Sequence
from sqlite3 import Connection

from quorepo.cluster.state.machine.lookups.pack_table import PackLocation, live_packs
from quorepo.cluster.state.machine.packs import add_packs
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.limits import StorageLimits
from quorepo.storage.maintenance.consolidate import merge_packs
from quorepo.storage.maintenance.replacement import NewPack, check_replacement
from quorepo.storage.packs.pack_set import PackCache

_PACKS_PER_MERGE = 100  # fits into the usual limit of 1,024 open files


def merge_smallest_packs(
    state: Connection, scratch: GroupLayout, limits: StorageLimits, lost: Container[bytes]
) -> None:
    """Merges each repository's smallest packs until it has at most `open_packs_max`. All packs are
    in `scratch.quarantine`."""
    while True:
        repositories: dict[str, list[PackLocation]] = {}
        for location in live_packs(state):
            if location.digest not in lost:
                repositories.setdefault(location.repository_id, []).append(location)
        crowded = [packs for packs in repositories.values() if len(packs) > limits.open_packs_max]
        if not crowded:
            return
        for packs in crowded:
            packs.sort(key=lambda location: -location.pack_bytes)
            small = packs[limits.open_packs_max // 2 :]
            for start in range(0, len(small), _PACKS_PER_MERGE):
                _merge(state, scratch, limits, small[start : start + _PACKS_PER_MERGE])


def _merge(
    state: Connection, scratch: GroupLayout, limits: StorageLimits, parts: Sequence[PackLocation]
) -> None:
    key, object_format = parts[0].repository_id, parts[0].object_format
    digests = [part.digest for part in parts]
    packs = PackCache().open(scratch, key, digests, object_format)
    made = merge_packs(packs, scratch.new_upload(), scratch, lambda _text: None)
    assert made is not None, "no stored pack is empty"
    new = [NewPack(made.digest, made.index_digest)]
    check_replacement(scratch, key, object_format, digests, new, limits, lambda _text: None)
    merged = log_pb2.PackAddition(
        digest=made.digest,
        index_digest=made.index_digest,
        pack_bytes=made.pack_bytes,
        index_bytes=made.index_bytes,
        object_count=made.object_count,
        thin_bytes=made.thin_bytes,
        thin_object_count=made.thin_object_count,
    )
    query = (
        "DELETE FROM packs WHERE repository_id = ? AND digest = ?"
        " RETURNING added_counter, arrived_ms"
    )
    with state:
        state.execute("BEGIN")
        rows = [row for digest in digests for row in state.execute(query, (key, digest))]
        counter, arrived_ms = map(max, zip(*rows, strict=True))
        add_packs(state, key, counter, arrived_ms, [merged])
