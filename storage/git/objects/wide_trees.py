"""Looks up names in a tree that is so large that only a worker process may parse it."""

from quorepo.storage.git.objects.tree_entries import named_entry, named_entry_pattern
from quorepo.storage.git.objects.tree_modes import MODE_OF, ModeAndId
from quorepo.storage.workers.excerpts import Excerpt

_SEARCHES_MAX = 16  # this many searches through a tree's bytes take as long as parsing it


class FindEntries(Excerpt[list[ModeAndId | None]]):
    """The job that returns (mode, id) for each of `names` in a tree, or None for a missing one."""

    names: list[bytes]

    def of(self, kind: int, content: bytes) -> list[ModeAndId | None]:
        """Returns (mode, id) for each requested name in a tree's content; None if it is missing."""
        found: dict[bytes, ModeAndId | None] = {}
        wanted = set(self.names)
        if len(wanted) <= _SEARCHES_MAX:
            found = {name: named_entry(content, name, len(self.oid)) for name in wanted}
            wanted = {name for name in wanted if not found[name] and may_have(content, name)}

        if wanted:
            for entry in named_entry_pattern(len(self.oid)).finditer(content):
                if entry[2] in wanted:
                    found[entry[2]] = MODE_OF[entry[1]], entry[3]
        return [found.get(name) for name in self.names]


def may_have(content: bytes, name: bytes) -> bool:
    """Returns whether a tree may have an entry of this name, by a substring search. There are false
    positives, but no false negatives.
    """
    return b" %b\0" % name in content
