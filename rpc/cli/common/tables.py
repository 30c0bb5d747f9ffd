"""Lays out the tables that commands print.

rich folds cells and measures wide characters. Importing it takes almost as long as importing gRPC,
and it needs a millisecond for each row. So a table that needs neither is only padded here.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

if TYPE_CHECKING:
    from rich.console import RenderableType

_GAP = "   "
_MARGINS = 2  # one blank on each side


def is_plain(line: str, width: int) -> bool:
    """Returns whether a line is printable ASCII of at most `width` characters."""
    return len(line) <= width and line.isascii() and line.isprintable()


class Table:
    """A table whose texts are safe to print. rich can print it too."""

    def __init__(
        self,
        titles: Sequence[str],
        columns: Sequence[str],
        numeric: Sequence[bool],
        rows: Sequence[Sequence[str]],
    ) -> None:
        """`titles` are the lines above it. `numeric` says which columns are aligned right."""
        self._titles = titles
        self._columns = columns
        self._numeric = numeric
        self._rows = rows

    def plain_lines(self, width: int, *, has_styles: bool) -> list[str] | None:
        """Renders the table as the `rich` library would, without using that library.

        Returns None unless every line fits `width`, with one column for each character.
        """
        rows = [self._columns, *self._rows]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines = [self._padded(row, widths) for row in rows]
        if not all(is_plain(line, width - _MARGINS) for line in (*self._titles, *lines)):
            return None

        titles, head = self._titles, lines[0].rstrip()
        if has_styles:
            titles = [click.style(title, italic=True) for title in titles]
            head = click.style(head, bold=True)
        rule = "─" * len(lines[0])
        return [*titles, "", *(f" {line}" for line in (head, rule, *lines[1:])), ""]

    def _padded(self, row: Sequence[str], widths: Sequence[int]) -> str:
        return _GAP.join(
            cell.rstrip(" ").rjust(width) if is_numeric else cell.ljust(width)
            for cell, width, is_numeric in zip(row, widths, self._numeric, strict=True)
        )

    def __rich__(self) -> RenderableType:
        from rich import table
        from rich.box import SIMPLE_HEAD
        from rich.console import Group
        from rich.text import Text

        made = table.Table(box=SIMPLE_HEAD, pad_edge=False)
        for column, is_numeric in zip(self._columns, self._numeric, strict=True):
            made.add_column(column, justify="right" if is_numeric else "left", overflow="fold")
        for row in self._rows:
            made.add_row(*map(Text, row))  # Text: names are no markup
        return Group(*(Text(title, style="table.title") for title in self._titles), made)
