"""Verifies that the tier has every file that the state records as uploaded, and uploads missing or
bad copies again.
"""

import functools
import logging
import random
import sqlite3
import threading
import time
from collections.abc import Iterable, Iterator, Sequence

from quorepo.cluster.backup.archive.archive import MARKS
from quorepo.cluster.backup.archive.blob_copies import (
    PIECE_BYTES,
    Blob,
    by_size,
)
from quorepo.cluster.backup.archiver.archiver_node import OwnNode
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.lookups.tier import Tier, holders_of, stored_after, stored_among
from quorepo.cluster.tier.cached_disk import StoreFails
from quorepo.cluster.tier.stores import TierAndArchive, redacting_errors, require_timeline
from quorepo.cluster.tier.storing import places
from quorepo.internal.v1 import archiver_pb2, log_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_SAMPLE_FILES, _SAMPLE_BYTES = 100, 1024**3  # that one check reads
_HOLDERS_MAX = 10  # in the report

_File = log_pb2.PackAddition
Lost = dict[bytes, list[str]]  # the repositories of each lost file


class Check:
    """One pass that checks the files in the tier's store, and repairs bad copies.

    It is not thread-safe. A step that fails may be repeated.
    """

    def __init__(
        self,
        node: OwnNode,
        stores: TierAndArchive,
        layout: GroupLayout,
        tier: Tier,
        cluster: str,
        lost: Lost,
    ) -> None:
        """Sets up a check of the tier, which updates `lost` for the files that it examines."""
        self.result, self._lost = archiver_pb2.TierCheck(epoch=tier.epoch), lost
        self._node, self._stores, self._layout = node, stores, layout
        self._tier, self._cluster_id = tier, cluster
        self._after = b""
        self._sample: list[_File] = []
        self._loading = threading.Lock()
        # The names of LFS files sort among those of the packs in one folder.
        self._listed = functools.lru_cache(maxsize=2)(self._list)

    def step(self) -> bool:
        """Checks that the tier lists the next page of files that the state records as stored; the
        last step verifies the bytes of a sample.

        Returns whether more is left.

        Raises StoreFails, CoreUnavailable.
        """
        page = self._node.read(self._layout.group, lambda state: stored_after(state, self._after))
        self._stores.check(self._tier.tier_id, self._cluster_id)  # an empty mount has lost nothing
        with redacting_errors():
            suspects = list(self._unlisted(page) if page else self._damaged())
        self._heal_all([file.digest for file in suspects])
        if not page:
            self.result.ended_ms = time.time_ns() // 1_000_000
            return False
        share = _SAMPLE_FILES / max(1, self._tier.stored_files)
        names = {file.digest for file in suspects}
        self._sample += [f for f in page if random.random() < share and f.digest not in names]  # noqa: S311
        self._after = page[-1].digest
        self.result.files += len(page)
        return True

    def examine(self, names: Sequence[bytes]) -> None:
        """Verifies only these files in the tier, and repairs their bad copies.

        Raises StoreFails, CoreUnavailable.
        """
        self._stores.check(self._tier.tier_id, self._cluster_id)
        self._heal_all(names)

    def _list(self, folder: str) -> tuple[dict[str, int], set[str]]:
        """Lists the object sizes and marks in one of the tier's 512 folders, to bound memory."""
        listing = self._stores.tier.bucket.listing
        marks = {one.name.removeprefix(f"{MARKS}/") for one in listing(f"{MARKS}/{folder}")}
        return {one.name: one.size_bytes for one in listing(folder)}, marks

    def _unlisted(self, page: Sequence[_File]) -> Iterator[_File]:
        """Yields the files with a piece that is absent or too short in the tier's listing, which
        may be out of date."""
        for file in page:
            blob = Blob.of_pack(file)
            sizes, marks = self._listed(blob.name.rpartition("/")[0])
            if any(
                sizes.get(piece, 0) < min(PIECE_BYTES, blob.size_bytes - number * PIECE_BYTES)
                for number, piece in enumerate(blob.pieces(blob.current_copy(marks)))
            ):
                yield file

    def _damaged(self) -> Iterator[_File]:
        read_bytes = 0
        for file in random.sample(self._sample, len(self._sample)):
            if read_bytes >= _SAMPLE_BYTES:
                return
            read_bytes += Blob.of_pack(file).size_bytes
            if not self._is_sound(file):
                yield file

    def _is_sound(self, file: _File) -> bool:
        return self._stores.tier.has_copy(Blob.of_pack(file), read=True)

    def _heal_all(self, names: Sequence[bytes]) -> None:
        loaded: set[str | bytes] = set()

        def heal(item: tuple[_File, list[str]]) -> tuple[_File, list[str], bool] | None:
            with redacting_errors():
                if self._is_sound(item[0]):
                    return None
            return *item, self._heal(item[0], item[1][0], loaded)

        needed = self._node.read(self._layout.group, lambda state: _needed(state, names))
        ends = list(filter(None, by_size(heal, needed, lambda item: item[0])))
        if any(not is_healed for _, _, is_healed in ends):  # or the whole tier has just vanished
            self._stores.check(self._tier.tier_id, self._cluster_id)
        for name in set(names) - {file.digest for file, _, is_healed in ends if not is_healed}:
            self._lost.pop(name, None)
        for file, holders, is_healed in ends:
            if is_healed:
                log.warning("repaired a file in the tier", extra=fields(file=file.digest))
                self.result.healed_files += 1
            else:
                if file.digest not in self._lost:
                    extra = fields(file=file.digest, repositories=holders)
                    log.error("a stored file is lost", extra=extra)
                self._lost[file.digest] = holders

    def _heal(self, file: _File, holder: str, loaded: set[str | bytes]) -> bool:
        """Tries to repair the tier's copy from this disk, a marked copy, the archive or a peer."""
        tier, blob = self._stores.tier, Blob.of_pack(file)
        on_disk, failure = places(self._layout, holder, file), None
        with redacting_errors():
            if tier.put(blob, on_disk) or tier.put_from(tier, blob):
                return True
        try:
            with redacting_errors("backup"):
                if archive := self._stores.archive:
                    if tier.put_from(archive, blob):
                        return True
                    require_timeline(archive)
        except StoreFails as error:
            failure = error
        unit = holder if file.index_digest else file.digest  # one load brings all packs
        with self._loading:
            if unit not in loaded:
                self._node.load(self._layout.group, holder, file.digest)
                loaded.add(unit)
        with redacting_errors():
            is_healed = tier.put(blob, on_disk)
        if failure and not is_healed:
            raise failure  # the archive may have it
        return is_healed


def update_lost_file_holders(
    state: sqlite3.Connection, lost: Lost, names: Sequence[bytes]
) -> set[bytes]:
    """Updates in `lost` which repositories refer to each of these files that the tier has lost, and
    forgets the files that none refers to.

    Returns the files that another repository has got, because a push may have brought the same
    bytes. Asks no store.
    """
    holders = {file.digest: ids for file, ids in _needed(state, names)}
    gained = {name for name, ids in holders.items() if not set(ids).issubset(lost[name])}
    lost.update(holders)
    for name in set(names) - holders.keys():
        del lost[name]
    return gained


def _needed(state: sqlite3.Connection, names: Iterable[bytes]) -> list[tuple[_File, list[str]]]:
    """Returns the files that repositories still have. A purge or expiry may delete the others."""
    now_ms = load_position(state).log_time_ms
    held = (
        (file, holders_of(state, file.digest, now_ms, _HOLDERS_MAX))
        for file in stored_among(state, names)
    )
    return [item for item in held if item[1]]
