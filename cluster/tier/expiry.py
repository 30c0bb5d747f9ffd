"""Deletes the files that the cluster no longer needs from the tier (`quorepo tier expire`).

The tier may hold a file's last copy, so two things must be ruled out. A push may need the file
again during the run. And another cluster may need it: a restored one, or a *twin*, which has the
same id because it was started from copied disks. The rules of DESIGN.md prevent both:

D1. Mark the unneeded copies, so that no later upload relies on them.
D2. Propose `Release`. It removes the state's rows of the files that are still unneeded, and raises
    the *epoch*, which makes the uploads that are already running fail.
D3. Check again that no other cluster is registered in the tier.
D4. Delete the marked copies of the files that now have no row.
D5. Refuse if the tier records a later *position* (epoch and number of stored files) than this
    cluster's own. Only a twin can have written it.
D6. Refuse if another cluster's node answers a *roll call*, which is made through the store.

Only an operator's command runs this.
"""

import dataclasses
import time
from collections.abc import Callable, Iterable, Sequence, Set

from quorepo.cluster.backup.archive.archive import MARKS, parallel_map
from quorepo.cluster.backup.archive.blob_copies import LFS, PACKS
from quorepo.cluster.backup.archive.bucket import INCOMING, RETAINED, Listed
from quorepo.cluster.backup.archive.faults import ArchiveRefused
from quorepo.cluster.backup.archive.maintenance.marked_objects import delete_pieces, listed_copies
from quorepo.cluster.backup.archive.tier_store import CLUSTERS, Position, TierStore, copy_of
from quorepo.cluster.tier.roll_call import ANSWERS, CALLS, WAIT_S, call_roll
from quorepo.storage.disk.lfs_files import lfs_name
from quorepo.storage.errors import NotFound, Rejected

_BATCH_FILES = 1000  # of one `Release`
_LEFTOVER_AGE_MS = 86_400_000
_IF_A_COPY = "if this cluster is a trial or a copy, do nothing more with the tier"

# Proposes `Release`, and returns those of the files that have no row after the command.
Release = Callable[[Sequence[bytes]], Iterable[bytes]]


@dataclasses.dataclass(frozen=True, slots=True)
class UnneededFiles:
    """The objects that one `tier expire` run would delete from the store."""

    files: dict[bytes, dict[str, list[Listed]]]  # the pieces of each copy; a row may have no copy
    leftovers: list[str]  # unfinished uploads, old roll calls and old positions

    def size_bytes(self, names: Iterable[bytes]) -> int:
        """Returns the bytes that all copies of these files take in the tier."""
        copies = (pieces for name in names for pieces in self.files[name].values())
        return sum(piece.size_bytes for pieces in copies for piece in pieces)


@dataclasses.dataclass(frozen=True, slots=True)
class OwnCluster:
    """The cluster on whose behalf `tier expire` runs: its id, how far it has advanced in the tier,
    and its running nodes.
    """

    cluster_id: str
    position: Callable[[], Position]  # includes all that was acknowledged before the call
    processes: Callable[[], Set[str]]  # the ids with which its running nodes answer a roll call
    was_outdated: Callable[[], bool] = lambda: False  # a node has found a twin ahead of it


class Expiry:
    """Deletes the files that one cluster no longer needs from the tier's object store.

    It may be killed at any step, and may run twice concurrently.
    """

    def __init__(
        self, store: TierStore, tier_id: bytes, own: OwnCluster, wait_s: float = WAIT_S
    ) -> None:
        """Sets up an expiry. Raises ArchiveUnusable unless the store holds the tier `tier_id` and
        no backup. `wait_s` is the length of a roll call; 0 skips it."""
        store.check_id(tier_id)
        store.refuse_backup()
        self._store, self._own, self._wait_s = store, own, wait_s
        self._cluster_id = own.cluster_id
        self._found_stopped: set[str] = set()  # clusters that did not answer; "" for all others
        self.retained: set[bytes] = set()  # unneeded, but protected by the bucket's retention

    def plan(self, rows: Iterable[tuple[bytes, bool]]) -> UnneededFiles:
        """Lists the tier's unneeded files; changes nothing.

        `rows` are the cluster's files, each with whether it is needed. They are read after the
        listing, so that a file that is being uploaded does not look unknown.
        """
        self._refuse_other_clusters()  # even marks would stop another cluster's evictions
        files: dict[bytes, dict[str, list[Listed]]] = {}
        for copy, pieces in listed_copies(self._store, PACKS, LFS).items():
            digest = bytes.fromhex(copy.rpartition("/")[2].partition(".")[0])
            name = lfs_name(digest) if copy.startswith(LFS) else digest
            files.setdefault(name, {})[copy] = pieces
        for name, is_needed in rows:
            if is_needed:
                files.pop(name, None)
            else:
                files.setdefault(name, {})
        before_ms = time.time_ns() // 1_000_000 - _LEFTOVER_AGE_MS
        left = (
            one for kind in (INCOMING, CALLS, ANSWERS) for one in self._store.bucket.listing(kind)
        )
        old = [one.name(self._cluster_id) for one in self._store.positions(self._cluster_id)[:-1]]
        return UnneededFiles(
            files, [*old, *(one.name for one in left if one.modified_ms < before_ms)]
        )

    def run(self, plan: UnneededFiles, release: Release) -> list[bytes]:
        """Deletes the files listed in `plan` from the tier, except those that the cluster needs
        again by now, and returns the names of the deleted ones.
        """
        store, names = self._store, sorted(plan.files)
        deleted: list[bytes] = []

        def delete(name: bytes) -> None:
            for copy in plan.files[name].items():
                if not _try_delete(delete_pieces, store, *copy):
                    self.retained.add(name)

        if names:
            self.refuse_running()
        for start in range(0, len(names), _BATCH_FILES):
            batch = names[start : start + _BATCH_FILES]
            self._refuse_other_clusters()  # the operator may have taken long to confirm
            copies = (copy for name in batch for copy in plan.files[name])
            list(parallel_map(lambda copy: store.mark(copy, "expired"), copies))  # D1
            released = sorted(set(release(batch)).intersection(batch))  # D2
            self._refuse_other_clusters()  # D3
            list(parallel_map(delete, released))  # D4
            deleted += (name for name in released if name not in self.retained)
        list(parallel_map(lambda name: _try_delete(store.bucket.delete, name), plan.leftovers))
        return deleted

    def check_forgettable(self, other: str, *, is_forced: bool = False) -> None:
        """Raises Rejected or NotFound unless the cluster `other` may be unregistered from the tier.

        It makes no roll call.
        """
        others = self._other_clusters()
        if other == self._cluster_id:
            raise Rejected(f"{other} is the cluster that answers, and it needs the tier")
        is_newer_twin = other == copy_of(self._cluster_id) and _is_outdated(self._store, self._own)
        if other not in others and not is_newer_twin:  # its record may be yet to come
            raise NotFound(
                f"the tier knows no cluster {other[:80]!a}",
                next_step=f"its other clusters are: {', '.join(others) or 'none'}",
            )
        if is_newer_twin and not is_forced:
            raise Rejected(
                "the other cluster with this id has stored or expired files that this cluster "
                "does not know, and would lose them",
                next_step=f"{_IF_A_COPY}. Only if the other cluster will never run again: --force",
            )

    def forget(self, other: str, release: Release, *, is_forced: bool = False) -> None:
        """Removes the cluster `other` from the tier's registered users, so that it no longer
        prevents `tier expire` from deleting files.

        It then deletes nothing, even if it registers again.
        """
        store, is_twin = self._store, other == copy_of(self._cluster_id)
        self.check_forgettable(other, is_forced=is_forced)
        self.refuse_running(other)
        if is_twin:  # a mark on the shared id would bar both, so overtake the twin's epoch (D5)
            newest_epoch = max((one.epoch for one in store.positions(self._cluster_id)), default=0)
            while self._own.position().epoch <= newest_epoch:
                release([])
            store.note_position(self._cluster_id, self._own.position())
        else:
            store.mark(f"{CLUSTERS}/{other}", "forgotten")
        store.bucket.delete(f"{CLUSTERS}/{other}")

    def refuse_running(self, other: str = "") -> None:
        """Raises Rejected if a node that this cluster does not know is running and uses the tier;
        with `other`, only a node of that cluster counts.

        Nodes are asked through an object in the store (a roll call, rule D6 of DESIGN.md).

        A roll call that nobody answered is not repeated.
        """
        if not self._wait_s or other in self._found_stopped:
            return
        only = self._cluster_id if other == copy_of(self._cluster_id) else other
        if found := call_roll(self._store, self._own.processes, self._wait_s, only):
            whose = f"cluster {found.cluster_id}"
            if found.cluster_id == self._cluster_id:
                whose = "another cluster with this id, or one that this cluster cannot reach,"
            raise Rejected(
                f"a node of {whose} runs on {found.host[:100]!a} and uses this tier",
                unchanged=True,
                next_step=f"{_IF_A_COPY}. Otherwise stop the other cluster, or fix the network",
            )
        self._found_stopped.add(other)

    def _refuse_other_clusters(self) -> None:
        """Raises Rejected if another cluster or a twin has used the tier (rules D3 and D5)."""
        others, twin = self._other_clusters(), copy_of(self._cluster_id)
        if twin in others or _is_behind(self._store, self._own):
            raise Rejected(
                "two clusters with this id have used the tier: one was started from copies of the "
                "other's disks",
                next_step=f"{_IF_A_COPY}. If the other will never run again: quorepo tier forget "
                f"{twin}",
            )
        if others:
            raise Rejected(
                f"other clusters may still need the files in this tier: {', '.join(others)}",
                next_step=f"{_IF_A_COPY}. If such a cluster will never run again, and no restore "
                "is making it: quorepo tier forget CLUSTER_ID",
            )

    def _other_clusters(self) -> list[str]:
        """Lists the tier's other clusters. Raises Rejected if ours is forgotten or unregistered."""
        clusters, own = self._store.clusters(), self._cluster_id
        if self._store.is_marked(f"{CLUSTERS}/{own}"):
            raise Rejected(
                f"cluster {own} was forgotten, so it may delete nothing in this tier",
                next_step="give an endpoint of the cluster that took its place; if no such "
                f"cluster exists, delete the object {MARKS}/{CLUSTERS}/{own}",
            )
        if own not in clusters:
            raise Rejected(
                f"cluster {own} has not registered in this tier",
                next_step="a node registers it when it starts and reaches the store; see "
                "quorepo tier status",
            )
        return sorted(clusters - {own})


def refuse_outdated(store: TierStore, own: OwnCluster) -> None:
    """Raises Rejected if a copy of this cluster, with the same id, has a newer state in the tier.

    A new epoch would put it ahead of the other (rule D5).
    """
    if _is_outdated(store, own):
        raise Rejected(
            "another cluster with this id has stored or expired files that this one does not know",
            next_step=f"{_IF_A_COPY}. Only if the other will never run again: quorepo tier forget "
            f"{copy_of(own.cluster_id)} --force",
        )


def _is_outdated(store: TierStore, own: OwnCluster) -> bool:
    """Whether this cluster is behind another with its id, or was until its uploads overtook it."""
    has_twin = copy_of(own.cluster_id) in store.clusters()
    return _is_behind(store, own) or (has_twin and own.was_outdated())


def _is_behind(store: TierStore, own: OwnCluster) -> bool:
    """Whether the tier records a later position than this cluster's (rule D5). Reads the store
    first, because the cluster may advance meanwhile."""
    if not (recorded := store.positions(own.cluster_id)):
        return False
    if not (position := own.position()).epoch:
        raise Rejected(
            "the node that answers runs an older quorepo than other nodes that use this tier",
            next_step="upgrade all nodes, or give an endpoint of an upgraded node",
        )
    return recorded[-1] > position


def _try_delete(delete: Callable[..., None], *arguments: object) -> bool:
    """Deletes, and returns False if the bucket's retention refuses. A later expiry tries again."""
    try:
        delete(*arguments)
    except ArchiveRefused as refusal:
        if refusal.cause != RETAINED:
            raise
        return False
    return True
