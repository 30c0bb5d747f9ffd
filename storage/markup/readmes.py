"""Finds the files that a folder's web page may show as its README, in a folder of any size."""

import re
from collections.abc import Iterable

from quorepo.storage.git.objects.tree_entries import named_entry_pattern
from quorepo.storage.history.history_source import History
from quorepo.storage.markup.links import MARKDOWN_ENDINGS
from quorepo.storage.workers.excerpts import Excerpt, excerpt

_README = re.compile(rb"readme(\.[a-z]{1,8})?", re.IGNORECASE)
_TEXT_ENDINGS = (b"readme", b".rst", b".txt", b".text", b".adoc", b".asciidoc", b".org", b".rdoc")
_READMES_MAX = 5


def readme_names(history: History, tree: bytes) -> list[bytes]:
    """Returns the names of a tree's READMEs, the best first. Raises TooMuchWork."""
    if history.is_wide(tree):
        return excerpt(history.objects, FindReadmes(tree))
    return _best(history.tree(tree))


class FindReadmes(Excerpt[list[bytes]]):
    """The job that finds the README names in a tree that is too large to parse outside a worker."""

    def of(self, kind: int, content: bytes) -> list[bytes]:
        """Returns the names of the READMEs in a tree's content, the best first."""
        entries = named_entry_pattern(len(self.oid)).finditer(content)
        return _best(entry[2] for entry in entries)


def _best(names: Iterable[bytes]) -> list[bytes]:
    return sorted(filter(_README.fullmatch, names), key=_rank)[:_READMES_MAX]


def _rank(name: bytes) -> tuple[bool, bool]:
    """Sorts Markdown first, then other text, then the rest, such as `README.Debian`."""
    lower = name.lower()
    return not lower.endswith(MARKDOWN_ENDINGS), not lower.endswith(_TEXT_ENDINGS)
