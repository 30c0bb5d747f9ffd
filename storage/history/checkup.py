"""Checks the integrity of a stored repository, like `git fsck`.

Owns the check of everything stored: packs by their digests, objects by their ids and by git's fsck
rules, references between objects, and refs. It reads all of it: run it in a worker process.
"""

import hashlib
from collections.abc import Mapping

from msgspec import Struct

from quorepo.storage.errors import CorruptPack, DamagedPack, NotFound
from quorepo.storage.git.tables.fork_reach import ReachabilityWalk, RefValues
from quorepo.storage.history.history_source import History
from quorepo.storage.lfs_pointer import parse_pointer
from quorepo.storage.packs.packfile import COMMIT, TAG, TREE, TYPE_NAMES, PackFile
from quorepo.storage.verify.fsck import Fsck
from quorepo.storage.verify.fsck_policy import FsckPolicy

_READ_BYTES = 4 * 1024 * 1024


class Problem(Struct):
    """One problem that fsck found. `oid` and `ref_name` are empty where they do not apply."""

    message_id: str
    text: str
    oid: bytes
    ref_name: bytes


class Findings(Struct):
    """The result of a repository's fsck: problems, and counts of checked objects and packs."""

    problems: list[Problem]
    objects: int
    packs: int
    truncated: bool
    has_lfs_pointers: bool


class _EnoughError(Exception):
    """Stops the fsck when it has found more problems than it may report."""


def check_everything(
    history: History,
    refs: Mapping[bytes, bytes],
    problems_max: int,
    policy: FsckPolicy,
    fork: RefValues | None = None,
) -> Findings:
    """Checks all packs and refs; stops after `problems_max` problems. For an object that a
    fork's refs never reached, it reports only damage, and omits the id."""
    check = _Checkup(history, policy, problems_max, fork)
    truncated = False
    try:
        check.run(refs)
    except _EnoughError:
        truncated = True
    packs = len(history.objects.packs)
    return Findings(check.problems, check.objects, packs, truncated, check.has_lfs_pointers)


class _Checkup:
    def __init__(
        self, history: History, policy: FsckPolicy, problems_max: int, fork: RefValues | None
    ) -> None:
        self.problems: list[Problem] = []
        self.objects = 0
        self.has_lfs_pointers = False
        self._history = history
        self._problems_max = problems_max
        self._referred: dict[bytes, tuple[int, bytes]] = {}
        self._current = b""
        self._fsck = Fsck(policy, history.objects.object_format, self._refer)
        self._reach: ReachabilityWalk | None = None
        if fork is not None:
            self._reach = ReachabilityWalk()
            self._reach.add(fork.oids)

    def run(self, refs: Mapping[bytes, bytes]) -> None:
        for pack in self._history.objects.packs:
            self._check_pack(pack)
        for oid, (kind, referrer) in self._referred.items():
            self._check_reference(oid, kind, referrer)
        for name, oid in refs.items():
            if oid not in self._history.objects:
                self._report("badRef", f"it points to {oid.hex()}, which does not exist", b"", name)

    def _check_pack(self, pack: PackFile) -> None:
        try:
            digest = hashlib.sha256()
            for start in range(0, pack.pack_bytes, _READ_BYTES):
                digest.update(pack.slice(start, min(start + _READ_BYTES, pack.pack_bytes)))
            if digest.digest() != pack.digest:
                self._report("damagedPack", f"pack {pack.path.name!r} does not match its digest")
            for offset in pack.iter_offsets():
                self._check_object(pack, offset)
        except DamagedPack as error:
            self._report("damagedPack", error.message)

    def _check_object(self, pack: PackFile, offset: int) -> None:
        self.objects += 1
        objects = self._history.objects
        oid = pack.oid_at(offset)
        try:
            kind, content = objects.get_at(pack, offset)
        except DamagedPack as error:
            self._report_damage("damagedPack", error.message, oid, oid)
            return
        if objects.object_format.object_id(TYPE_NAMES[kind], content) != oid:
            self._report_damage("hashMismatch", "its content has another id", oid, oid)
            return
        self._current = oid
        checks = {COMMIT: self._fsck.commit, TREE: self._fsck.tree, TAG: self._fsck.tag}
        try:
            if kind in checks:
                checks[kind](oid, content)
            elif parse_pointer(content):
                self.has_lfs_pointers = True
        except CorruptPack as error:
            if self._may_name(oid):
                self._report(error.metadata.get("message_id", "badObject"), error.message, oid)

    def _refer(self, oid: bytes, kind: int) -> None:
        self._referred.setdefault(oid, (kind, self._current))

    def _check_reference(self, oid: bytes, kind: int, referrer: bytes) -> None:
        located = self._history.objects.locate(oid)
        if located is None:
            text = f"object {referrer.hex()} refers to it, and it does not exist"
            self._report_damage("missingObject", text, oid, referrer)
            return

        try:
            found = self._history.objects.type_at(*located)
        except DamagedPack:  # the check of its pack has reported that
            return
        if found != kind:
            have, want = (TYPE_NAMES[number].decode() for number in (found, kind))
            text = f"object {referrer.hex()} refers to it as a {want}, it is a {have}"
            self._report_damage("wrongType", text, oid, referrer)

    def _may_name(self, oid: bytes) -> bool:
        try:
            return self._reach is None or self._reach.has(self._history.reader, oid)
        except CorruptPack, DamagedPack, NotFound:  # reported elsewhere; it blocks the walk
            return False

    def _report_damage(self, message_id: str, text: str, oid: bytes, stored: bytes) -> None:
        """Reports damage found in object `stored`; omits the details if a fork may not name it."""
        if self._may_name(stored):
            self._report(message_id, text, oid)
        else:
            self._report(message_id, "in an object that no ref of this fork is known to reach")

    def _report(self, message_id: str, text: str, oid: bytes = b"", ref_name: bytes = b"") -> None:
        if len(self.problems) >= self._problems_max:
            raise _EnoughError
        self.problems.append(Problem(message_id, text, oid, ref_name))
