"""Checks that every object that a push refers to exists and has the expected type.

Owns the set of references that are still open. The store is closed: whatever a stored object refers
to is stored (storage/DESIGN.md, invariant 3), so an object that exists needs no walk.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from quorepo.storage.errors import CorruptPack
from quorepo.storage.packs.pack_roots import PackRoots, roots_of
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.packfile import COMMIT, TYPE_NAMES

# Full ref name and the raw id that the ref is to have.
Tip = tuple[bytes, bytes]

_BRANCH_PREFIX: Final = b"refs/heads/"


class Connectivity:
    """Checks that every object that one push refers to exists and has the expected type.

    `objects` maps each id in the pack to its entry number, and `types[number]` is that entry's
    object type (1-4). Both grow while the pack is read.
    """

    def __init__(
        self, existing: PackSet, objects: Mapping[bytes, int], types: Sequence[int]
    ) -> None:
        self._existing = existing
        self._objects = objects
        self._types = types
        self._open: dict[bytes, int] = {}
        self._referred = bytearray()  # by number in the pack

    def expect(self, count: int) -> None:
        """Allocates a flag for each of a pushed pack's `count` objects, to record which ones are
        referred to.
        """
        self._referred = bytearray(count)

    def refer(self, oid: bytes, type_num: int) -> None:
        """Records that a pushed object refers to `oid` and expects it to have the type `type_num`.
        Raises CorruptPack if the types conflict.
        """
        number = self._objects.get(oid)
        if number is None:
            known = self._open.setdefault(oid, type_num)
        else:
            known = self._types[number]
            self._referred[number] = 1
        if known != type_num:
            raise _mismatch(oid, known, type_num)

    def add_object(self, oid: bytes, type_num: int) -> None:
        """Records that the pushed pack contains an object, which satisfies earlier references to
        it. Raises CorruptPack if a reference gave it another type.
        """
        expected = self._open.pop(oid, None)
        if expected is None:
            return
        if expected != type_num:
            raise _mismatch(oid, type_num, expected)
        self._referred[self._objects[oid]] = 1

    def check_references(self) -> None:
        """Checks, after a pushed pack was read, that the repository has each object that the pack
        refers to but lacks. Raises CorruptPack; its metadata `missing` and `missing_type` name an
        absent object.
        """
        for oid, type_num in self._open.items():
            located = self._existing.locate(oid)
            if located is None:
                name = TYPE_NAMES[type_num].decode()
                raise CorruptPack(
                    f"did not receive expected object {oid.hex()}, a {name}",
                    object=oid.hex(),
                    missing=oid.hex(),
                    missing_type=name,
                )
            actual = self._existing.type_at(*located)
            if actual != type_num:
                raise _mismatch(oid, actual, type_num)

    def roots(self) -> PackRoots:
        """Returns the objects of the pack that no other object in it refers to.

        Call it after the last object, and only if no object is a delta of a stored object.
        """
        if self._open:
            return PackRoots(False)  # it needs what is stored
        referred, types = self._referred, self._types
        return roots_of(
            {oid: types[number] for oid, number in self._objects.items() if not referred[number]}
        )

    def check_tips(self, tips: Sequence[Tip]) -> None:
        """Raises CorruptPack unless each new tip exists and a branch's is a commit."""
        _check_tips(tips, self._existing, self._type_in_pack)

    def refused_tips(self, tips: Sequence[Tip]) -> dict[bytes, str]:
        """Maps each pushed ref that can't be set to the reason: its new object is missing, or is no
        commit for a branch.
        """
        refused = {}
        for tip in tips:
            try:
                self.check_tips([tip])
            except CorruptPack as error:
                refused[tip[0]] = error.message
        return refused

    def _type_in_pack(self, oid: bytes) -> int | None:
        number = self._objects.get(oid)
        return None if number is None else self._types[number]


def check_tips(existing: PackSet, new_tips: Sequence[Tip]) -> None:
    """Checks, for a push without a pack, that each new tip exists and a branch's is a commit.

    Raises CorruptPack; its metadata `ref` names the ref.
    """
    _check_tips(new_tips, existing, lambda _: None)


def _check_tips(
    tips: Sequence[Tip], existing: PackSet, type_in_pack: Callable[[bytes], int | None]
) -> None:
    for name, oid in tips:
        type_num = type_in_pack(oid)
        shown = name.decode("utf-8", "backslashreplace")
        if type_num is None:
            located = existing.locate(oid)
            if located is None:
                raise CorruptPack(
                    f"missing necessary objects: {shown} would point to unknown id {oid.hex()}",
                    ref=shown,
                    object=oid.hex(),
                )
            type_num = existing.type_at(*located)
        if name.startswith(_BRANCH_PREFIX) and type_num != COMMIT:
            raise CorruptPack(
                f"cannot update ref {shown!r}: trying to write non-commit object {oid.hex()} "
                f"to branch {shown!r}",
                ref=shown,
                object=oid.hex(),
            )


def _mismatch(oid: bytes, actual: int, expected: int) -> CorruptPack:
    actual_name, expected_name = TYPE_NAMES[actual].decode(), TYPE_NAMES[expected].decode()
    return CorruptPack(
        f"object {oid.hex()} is a {actual_name}, not a {expected_name}", object=oid.hex()
    )
