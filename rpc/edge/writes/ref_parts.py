"""Splits and orders ref changes that do not fit one log entry.

Apply takes one entry at a time, so the order decides what a single entry would get right by itself:
a ref that stands in the way of a new one (`a` of `a/b`) goes before it, and the branch that HEAD of
a new repository should point to comes first, for HEAD follows the first branches.
"""

import dataclasses
from collections.abc import Iterator, Sequence

from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.request.record import RefChange
from quorepo.storage.errors import LimitExceeded

_BRANCHES = b"refs/heads/"
# What people call the branch that a clone should show, the likeliest first.
_PREFERRED_HEADS = tuple(_BRANCHES + name for name in (b"main", b"master", b"trunk", b"develop"))
# An entry's bytes besides its refs: ids, the user, a path of up to 1 KiB, and lengths.
_OTHER_BYTES = 4096
# Changes that must be split anyway get parts smaller than a full entry, because reads and other
# pushes wait while an entry is applied, about 0.1 ms per ref.
PART_REFS_MAX = 2000
_UPDATE_BYTES = 16  # of one ref in the entry, beside its name and ids
_LEVEL_US = 12  # apply looks up each level of a new name, to find conflicts
# So one entry may have only so many levels below the eighth, in all its names together.
_FREE_LEVELS = 8
_DEEP_LEVELS_MAX = 20_000


@dataclasses.dataclass(frozen=True, slots=True)
class EntryLimit:
    """The limit on the ref changes in one Raft log entry, by count and by bytes."""

    refs_max: int
    refs_key: str  # of the limit, for people
    bytes_max: int  # of names and ids

    @classmethod
    def of(cls, config: NodeConfig) -> EntryLimit:
        """Returns the configured limit on the number and bytes of ref changes in one Raft log
        entry.

        A low limit on the refs of a push also limits a transaction.
        """
        limits = config.limits
        refs_max, key = min(
            (limits.refs_per_transaction_max, "limits.refs_per_transaction_max"),
            (limits.refs_per_push_max, "limits.refs_per_push_max"),
            key=lambda limit: limit[0],
        )
        return cls(refs_max, key, config.raft.command_bytes_max - _OTHER_BYTES)

    def beside(self, other_bytes: int) -> EntryLimit:
        """Returns the limit that is left beside other content of an entry, such as push options."""
        return dataclasses.replace(self, bytes_max=self.bytes_max - other_bytes)

    def check_count(self, count: int, what: str) -> None:
        """Raises LimitExceeded for too many changes. `what` names them, such as "updates"."""
        if count > self.refs_max:
            raise LimitExceeded(
                f"{count} {what}, {self.refs_key} is {self.refs_max}",
                unchanged=True,
                limit=self.refs_key,
                next_step="send them in several requests",
            )

    def fits(self, changes: Sequence[RefChange]) -> bool:
        """Returns whether all these changes fit into one entry of the Raft log."""
        return self._count(changes, self.refs_max) == len(changes)

    def parts(self, changes: Sequence[RefChange]) -> Iterator[Sequence[RefChange]]:
        """Yields the changes in order: all together if they fit one log entry, else in parts."""
        if self.fits(changes):
            yield changes
            return
        start = 0
        while start < len(changes):
            end = start + self.next_part(changes[start : start + PART_REFS_MAX])
            yield changes[start:end]
            start = end

    def next_part(self, changes: Sequence[RefChange]) -> int:
        """Returns how many of the first changes form the next part of a split transaction."""
        return self._count(changes, min(PART_REFS_MAX, self.refs_max))

    def _count(self, changes: Sequence[RefChange], refs_max: int) -> int:
        """Returns how many of the first changes fit into one log entry; at least one."""
        left, levels_left = self.bytes_max, _DEEP_LEVELS_MAX
        for count, change in enumerate(changes[:refs_max]):
            left -= _UPDATE_BYTES + len(change.name)
            left -= len(change.new or b"") + len(change.expected or b"")
            levels_left -= _deep_levels(change)
            if left < 0 or levels_left < 0:
                return max(1, count)
        return min(len(changes), refs_max)


def apply_cost_us(changes: Sequence[RefChange]) -> int:
    """Estimates the CPU time that apply needs for a transaction, in microseconds."""
    return _LEVEL_US * sum([change.name.count(b"/") + 1 for change in changes])


def check_depth(changes: Sequence[RefChange]) -> None:
    """Raises LimitExceeded if the ref names have too many path components for one Raft entry."""
    if (levels := sum(map(_deep_levels, changes))) > _DEEP_LEVELS_MAX:
        raise LimitExceeded(
            f"the names of {len(changes)} refs have {levels} levels below level {_FREE_LEVELS},"
            f" and one transaction may have {_DEEP_LEVELS_MAX}",
            unchanged=True,
            limit="levels of ref names",
            next_step="change fewer refs at a time",
        )


def _deep_levels(change: RefChange) -> int:
    """Returns how many levels of a new value's name count toward `_DEEP_LEVELS_MAX`."""
    return max(0, change.name.count(b"/") + 1 - _FREE_LEVELS) if change.new else 0


def in_order(changes: Sequence[RefChange]) -> list[int]:
    """Returns the indexes of a large push's ref changes in the order in which to propose them: refs
    that conflict with new names, the default branch, and then the rest.

    The order depends only on the changes, so a retry gets the same order.
    """
    head = default_branch([c.name for c in changes if c.new is not None and c.expected is None])
    in_the_way = _in_the_way(changes)

    def rank(position: int) -> int:
        name = changes[position].name
        return 0 if name in in_the_way else 1 if name == head else 2

    return sorted(range(len(changes)), key=rank)  # which leaves the others as they are


def default_branch(names: Sequence[bytes]) -> bytes:
    """Returns the branch for HEAD in a repository that begins with these refs; empty if there is
    none.
    """
    branches = [name for name in names if name.startswith(_BRANCHES)]
    known = set(branches)
    preferred = (name for name in _PREFERRED_HEADS if name in known)
    return next(preferred, branches[0] if branches else b"")


def _in_the_way(changes: Sequence[RefChange]) -> set[bytes]:
    """The refs to delete whose names conflict with a ref to create."""
    deleted = {change.name for change in changes if change.new is None}
    if not deleted:
        return set()
    created = {c.name for c in changes if c.new is not None and c.expected is None}
    above_created = {above for name in created for above in _above(name)}
    return {
        name
        for name in deleted
        if name in above_created or any(above in created for above in _above(name))
    }


def _above(name: bytes) -> Iterator[bytes]:
    """Yields a ref's parent names: `refs/heads/a`, `refs/heads`, `refs` for `refs/heads/a/b`."""
    while (slash := name.rfind(b"/")) > 0:
        name = name[:slash]
        yield name
