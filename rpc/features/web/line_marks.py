"""The lines that a URL highlights on a file's web page, and the links that preserve that selection.

The lines are in the query (`?lines=2-4`), because a server never sees a URL's fragment and could
not pass it on. The fragment (`#L2`) only scrolls.
"""

import dataclasses
import functools
import re

from quorepo.rpc.features.web.locations import TreeLocation
from quorepo.rpc.features.web.page import Page
from quorepo.rpc.features.web.urls import query_of

_LINES = re.compile(r"#?L?([1-9][0-9]{0,8})(?: *[-\u2013] *L?([1-9][0-9]{0,8}))?", re.IGNORECASE)
# Each line's link repeats these, so their values must not come from the URL.
_OPTIONS = {"blob": {"plain": "1", "text": "1", "lfs": "false"}, "blame": {"ignore_revs": "0"}}


def lines_text(first: int, last: int) -> str:
    """Returns the value of `?lines=` for two ends in any order: `2-4`, or `2` for one line."""
    return str(first) if first == last else f"{min(first, last)}-{max(first, last)}"


@dataclasses.dataclass(frozen=True)
class LineSelection:
    """The lines of a file that a web page's URL highlights with `?lines=`, counted from 1. `lines`
    may be empty.
    """

    page: Page
    route: str
    lines: range

    @classmethod
    def of(cls, page: Page, route: str) -> LineSelection:
        """Reads `?lines=`: `2`, `2-4`, or `L2-L4` as GitHub writes it. Other text marks nothing."""
        found = _LINES.fullmatch(page.param("lines").strip())
        ends = [int(end) for end in found.groups() if end] if found else []
        return cls(page, route, range(min(ends), max(ends) + 1) if ends else range(0))

    @property
    def text(self) -> str:
        """The highlighted lines as the value of the URL parameter `?lines=`, such as `2-4`; empty
        if there are none.
        """
        return lines_text(self.lines[0], self.lines[-1]) if self.lines else ""

    @property
    def options(self) -> dict[str, str]:
        """The parameters of the URL that choose how the file is shown."""
        return {
            name: value
            for name, value in _OPTIONS[self.route].items()
            if (given := self.page.param(name)) and value in (given, "1")  # any text means "1"
        }

    def url(self, location: TreeLocation, route: str, **query: str) -> str:
        """Returns the URL of another page of the same file, such as its blame, that keeps the
        position in the file.
        """
        return location.url(route, None, **query, **self._place) + self._fragment

    def permalink(self, location: TreeLocation) -> str:
        """Returns the URL of this file's web page with the same highlighted lines, and with the
        commit id in place of a ref name.
        """
        return location.permalink(self.route, **self.options, **self._place) + self._fragment

    def number_links(self, numbers: range) -> list[str]:
        """Returns, for each line number on a file's web page, the relative URL that it links to.

        It marks that line. If one line is marked already, it marks the range between the two.
        """
        start = self._link_start
        if len(self.lines) != 1:
            return [f"{start}{number}#L{number}" for number in numbers]
        other = self.lines[0]
        return [f"{start}{lines_text(other, n)}#L{min(other, n)}" for n in numbers]

    @functools.cached_property
    def _link_start(self) -> str:
        return f"{query_of(dict(self.options))}{'&' if self.options else '?'}lines="

    @property
    def _place(self) -> dict[str, str]:
        """The marks, or else the first line of the part of a large file."""
        return {"lines": self.text} if self.lines else {"from": self.page.param("from")}

    @property
    def _fragment(self) -> str:
        return f"#L{self.lines[0]}" if self.lines else ""
