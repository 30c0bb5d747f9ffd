"""The worker jobs that change which packs hold a repository's objects, and the check of the result.

    consolidate        {repository, merge: [digest], upload} -> {result: IngestResult}
    prune              {repository, merge: [digest], tips: [id], recent: [id], upload,
                       dead_bytes_min?, bytes_max?}
                       -> {removed: [digest], result: IngestResult | null, dropped: number,
                       dead_bytes}
    check_replacement  {repository, merge: [digest], added: [[digest, index digest]], complete,
                       retain?: {tips: [id], recent: [id]}} -> {objects: number}
    check_prune_again  {repository, merge: [digest], added: [digest], packs: [digest], roots: [id]}
                       -> {}

`repository` is `packs.describe`'s, with all packs of one revision; `merge` are those of them that
are merged, pruned or replaced. Ids and digests are hex. Owns the JSON; the work is done in
consolidate.py, retention.py and replacement.py.

Not `complete`: other packs are replaced too, which this node lacks. They stand in neither list, so
that none of them counts as one that stays. What was in them is compared with nothing; but whatever
refs and the packs that stay lead to has to be stored without them.

A prune rewrites only packs with dead objects in them, `bytes_max` of them at most, and none at all
when less than `dead_bytes_min` is dead. Its check is made once against everything, and then against
`packs` and `roots` that came since.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import CorruptPack, InvalidArgument
from quorepo.storage.limits import StorageLimits
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.pack_set import PackFile, PackSet, process_cache
from quorepo.storage.upkeep.consolidate import merge_packs
from quorepo.storage.upkeep.replacement import NewPack, check_replacement, locate_pack
from quorepo.storage.upkeep.retention import dead_bytes, needed_again, retained_objects
from quorepo.storage.upkeep.upkeep_plan import PackSize, deadest

__all__ = ["run"]


def run(
    job: str,
    arguments: Mapping[str, Any],
    limits: StorageLimits,
    progress: Callable[[str], None],
) -> dict[str, Any]:
    """Does one of the jobs above."""
    repository = arguments["repository"]
    layout = GroupLayout(Path(repository["data_dir"]), int(repository["group"]))
    packs = PackSet.from_description(repository)
    merge = frozenset(_raw(arguments["merge"]))
    if job == "check_replacement":
        return _check(layout, packs, merge, arguments, limits, progress)
    if job == "check_prune_again":
        return _check_again(layout, packs, merge, arguments)
    if not merge <= {pack.digest for pack in packs.packs}:
        raise InvalidArgument("a pack to merge is none of the repository's")
    if job == "prune":
        return _prune(layout, packs, merge, arguments, progress)
    merged = _subset(packs, lambda digest: digest in merge)
    result = merge_packs(merged, Path(arguments["upload"]), layout, progress)
    return {"result": None if result is None else result.to_json()}


def _prune(
    layout: GroupLayout,
    packs: PackSet,
    old: frozenset[bytes],
    arguments: Mapping[str, Any],
    progress: Callable[[str], None],
) -> dict[str, Any]:
    tips, recent = _raw(arguments["tips"]), _raw(arguments["recent"])
    retained = retained_objects(packs, tips, recent, _subset(packs, lambda d: d not in old))
    dead = {
        pack.digest: (PackSize(pack.digest, pack.object_count, pack.pack_bytes), count)
        for pack in packs.packs
        if pack.digest in old and (count := dead_bytes(pack, retained))
    }
    total = sum(count for _, count in dead.values())
    answer: dict[str, Any] = {"removed": [], "result": None, "dropped": 0, "dead_bytes": total}
    if total < arguments.get("dead_bytes_min", 1):
        return answer
    bytes_max = arguments.get("bytes_max") or sum(size.pack_bytes for size, _ in dead.values())
    removed = frozenset(size.digest for size in deadest(list(dead.values()), bytes_max))
    if len(removed) < len(dead):  # dead objects that stay may lead to others
        retained = retained_objects(packs, tips, recent, _subset(packs, lambda d: d not in removed))
    going = _subset(packs, lambda digest: digest in removed)
    distinct = {oid for pack in going.packs for oid in pack.iter_oids()}
    if distinct <= retained:
        return answer
    result = merge_packs(going, Path(arguments["upload"]), layout, progress, retained)
    return {
        **answer,
        "removed": sorted(digest.hex() for digest in removed),
        "result": None if result is None else result.to_json(),
        "dropped": len(distinct) - (0 if result is None else result.object_count),
    }


def _check_again(
    layout: GroupLayout, packs: PackSet, removed: frozenset[bytes], arguments: Mapping[str, Any]
) -> dict[str, Any]:
    """Raises CorruptPack when what came since needs an object that the prune drops."""
    repository_id = str(arguments["repository"]["repository_id"])
    object_format = packs.object_format
    added = _located(layout, repository_id, _raw(arguments["added"]), object_format)
    old = process_cache().open(layout, repository_id, sorted(removed), object_format)
    gone = _Gone(old, PackSet(added, object_format))
    came = frozenset(_raw(arguments["packs"]))
    new = [pack for pack in packs.packs if pack.digest in came]
    if oid := needed_again(packs, gone, _raw(arguments["roots"]), new):
        raise CorruptPack(f"the replacement lacks object {oid.hex()}, which is needed again")
    return {}


class _Gone:
    """The objects that a prune drops: those of the old packs that the new ones lack."""

    def __init__(self, old: PackSet, new: PackSet) -> None:
        self._old, self._new = old, new

    def __contains__(self, oid: object) -> bool:
        assert isinstance(oid, bytes)
        return oid in self._old and oid not in self._new


def _check(
    layout: GroupLayout,
    packs: PackSet,
    merge: frozenset[bytes],
    arguments: Mapping[str, Any],
    limits: StorageLimits,
    progress: Callable[[str], None],
) -> dict[str, Any]:
    repository_id = str(arguments["repository"]["repository_id"])
    added = [NewPack(bytes.fromhex(a), bytes.fromhex(b)) for a, b in arguments["added"]]
    complete = bool(arguments["complete"])

    def retained() -> set[bytes]:
        retain = arguments["retain"]
        kept, stored = _subset(packs, lambda digest: digest not in merge), packs
        if not complete:  # what only the packs had that are not here is read from the new ones
            digests = [pack.digest for pack in added]
            new = _located(layout, repository_id, digests, packs.object_format)
            stored = PackSet([*packs.packs, *new], packs.object_format)
        return retained_objects(stored, _raw(retain["tips"]), _raw(retain["recent"]), kept)

    objects = check_replacement(
        layout,
        repository_id,
        packs.object_format,
        sorted(merge),
        added,
        limits,
        progress,
        complete=complete,
        retained=None if arguments.get("retain") is None else retained,
    )
    return {"objects": objects}


def _located(
    layout: GroupLayout, repository_id: str, digests: Iterable[bytes], object_format: ObjectFormat
) -> list[PackFile]:
    """New packs, wherever this node has them. Raises NotFound."""
    return [
        PackFile(*locate_pack(layout, repository_id, digest), digest, object_format)
        for digest in digests
    ]


def _subset(packs: PackSet, wanted: Callable[[bytes], bool]) -> PackSet:
    return PackSet([p for p in packs.packs if wanted(p.digest)], packs.object_format)


def _raw(values: Iterable[str]) -> list[bytes]:
    return [bytes.fromhex(value) for value in values]
