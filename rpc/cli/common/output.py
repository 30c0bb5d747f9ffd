"""Printing results: tables for people, JSON and YAML for programs.

Only results go to standard output; messages go to standard error. Colours need a terminal, and
NO_COLOR turns them off.

Ensures that foreign text cannot control a terminal: such text is printed by `say` or `note`, or
passes `visible`. Raw content that the user asked for, such as a file or a patch, is not filtered.
"""

from __future__ import annotations

import codecs
import json
import re
import sys
import textwrap
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

if TYPE_CHECKING:
    from rich.console import Console, RenderableType

_TITLE_WIDTH = 80
_PIPE_WIDTH = 400  # a table that is read by a program or a log is not folded at 80 columns
# What a terminal obeys (C0, DEL, C1) or a reader takes for the end of a line, as JSON writes it.
_ESCAPED = {
    code: f"\\u{code:04x}"
    for code in (*range(0x20), *range(0x7F, 0xA0), 0x2028, 0x2029)
    if chr(code) not in "\n\t"
}


def visible(text: str) -> str:
    """The text with its control characters escaped, but for newline and tab."""
    return text.translate(_ESCAPED)


def say(text: str) -> None:
    """Prints a text for people on standard output."""
    click.echo(visible(text))


def emit(document: Any, output: str, as_table: Callable[[], None]) -> None:
    """Prints a result as `-o` asks for.

    Args:
        document: of plain dicts, lists, strings, numbers, booleans and None; stable names.
        as_table: prints the same for people.
    """
    if output == "json":
        print_json(document)
    elif output == "yaml":
        print_yaml(document)
    else:
        as_table()


def emit_one(document: Mapping[str, Any], output: str) -> None:
    """Prints one document. The table format has a line for each key and its value."""

    def lines() -> None:
        width = max(map(len, document), default=0)
        for key, value in document.items():
            say(f"{key.ljust(width)}  {value}".rstrip().replace("\n", "\\u000a"))

    emit(document, output, lines)


def emit_done(document: Mapping[str, Any], output: str, sentence: str) -> None:
    """Prints the result of an action. The table format shows only `sentence`."""
    emit(document, output, lambda: say(sentence))


def note(text: str) -> None:
    """Says something beside the result, on standard error."""
    click.echo(visible(text), err=True)


def warn(*warnings: str) -> None:
    """Prints warnings on standard error."""
    for warning in warnings:
        note(f"warning: {warning}")


def _prints_utf8() -> bool:
    """Returns whether standard output is UTF-8. If not, JSON and YAML must use their escapes."""
    return codecs.lookup(getattr(sys.stdout, "encoding", None) or "utf-8").name == "utf-8"


def print_json(value: Any, indent: int | None = 2) -> None:
    """Prints one JSON document; on a single line if `indent` is None."""
    say(json.dumps(value, indent=indent, ensure_ascii=not _prints_utf8()))


def print_yaml(value: Any) -> None:
    """Prints one YAML document, and keeps the order of the keys."""
    import yaml

    class Dumper(yaml.SafeDumper):
        """A YAML dumper whose strings read back unchanged.

        By default, PyYAML writes the character U+0085 in a form that it reads back as a newline.
        Escaping the character in double quotes prevents that.
        """

    def text(dumper: Dumper, value: str) -> yaml.ScalarNode:
        style = '"' if re.search("[\x85\u2028\u2029]", value) else None
        return dumper.represent_scalar("tag:yaml.org,2002:str", value, style)

    Dumper.add_representer(str, text)
    document = yaml.dump(value, Dumper=Dumper, sort_keys=False, allow_unicode=_prints_utf8())
    click.echo(document, nl=False)


def console(*, stderr: bool = False) -> Console:
    """A console of rich on standard output or standard error; it honours NO_COLOR."""
    from rich.console import Console

    stream = sys.stderr if stderr else sys.stdout
    return Console(stderr=stderr, width=None if stream.isatty() else _PIPE_WIDTH, highlight=False)


def print_table(title: str, columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Prints a table, with columns of numbers aligned to the right."""
    draw(table(title, columns, rows))


def draw(made: RenderableType) -> None:
    """Prints what rich made, without the blanks that it puts at the ends of lines."""
    out = console()
    with out.capture() as drawn:
        out.print(made)
    for line in drawn.get().splitlines():
        click.echo(line.rstrip(), color=True)  # rich has decided on colours


def table(title: str, columns: Sequence[str], rows: Sequence[Sequence[object]]) -> RenderableType:
    """Builds the table of `print_table`, to print with `console` later."""
    from rich.box import SIMPLE_HEAD
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    made = Table(box=SIMPLE_HEAD, pad_edge=False)
    for position, column in enumerate(columns):
        numbers = any(isinstance(row[position], int) for row in rows)
        made.add_column(column, justify="right" if numbers else "left", overflow="fold")
    for row in rows:
        made.add_row(*(Text(visible(str(cell))) for cell in row))  # Text: names are no markup
    # rich would fold a title to the width of its table, even in the middle of a cluster's id.
    lines = textwrap.wrap(
        visible(title), _TITLE_WIDTH, break_long_words=False, break_on_hyphens=False
    )
    return Group(*(Text(line, style="table.title") for line in lines), made)


def moment(value: datetime) -> str:
    """Formats a time as RFC 3339, in UTC."""
    from google.protobuf.timestamp_pb2 import Timestamp

    message = Timestamp()
    message.FromDatetime(value)
    return message.ToJsonString()


def text(value: bytes | str) -> str:
    """A name or message as it is printed; what is not UTF-8 is escaped."""
    return value if isinstance(value, str) else value.decode("utf-8", "backslashreplace")
