"""Printing results: tables for people, JSON and YAML for programs.

Only results go to standard output; messages go to standard error. Colours need a terminal, and
NO_COLOR turns them off.

Ensures that foreign text cannot control a terminal: such text is printed by `say` or `note`, or
passes `visible`. Raw content that the user asked for, such as a file or a patch, is not filtered.
"""

import codecs
import json
import os
import re
import sys
import textwrap
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from quorepo.rpc.cli.common.tables import Table, is_plain

if TYPE_CHECKING:
    from rich.console import Console

_TITLE_WIDTH = 80
_PIPE_WIDTH = 400  # a table that is read by a program or a log is not folded at 80 columns
# What a terminal obeys (C0, DEL, C1) or a reader takes for the end of a line, as JSON writes it.
_ESCAPED = {
    code: f"\\u{code:04x}"
    for code in (*range(0x20), *range(0x7F, 0xA0), 0x2028, 0x2029)
    if chr(code) not in "\n\t"
}


def visible(text: str) -> str:
    """Escapes a text's control characters, except newline and tab."""
    return text.translate(_ESCAPED)


def say(text: str) -> None:
    """Prints a text for people on standard output."""
    click.echo(visible(text))


def emit(document: Any, output: str, as_table: Callable[[], None]) -> None:
    """Prints `document` as JSON or YAML, or calls `as_table`, as the format `output` selects.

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
    """Prints one record in the format `output`: as JSON, YAML or a table.

    The table format has a line for each key and its value.
    """

    def lines() -> None:
        width = max(map(len, document), default=0)
        for key, value in document.items():
            say(f"{key.ljust(width)}  {value}".rstrip().replace("\n", "\\u000a"))

    emit(document, output, lines)


def emit_done(document: Mapping[str, Any], output: str, sentence: str) -> None:
    """Prints the result of a command that changed something: `document` as JSON or YAML, or only
    `sentence` in the table format.
    """
    emit(document, output, lambda: say(sentence))


def note(text: str) -> None:
    """Prints a message on standard error."""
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
    """Returns a rich console on standard output or standard error; it honours NO_COLOR."""
    from rich.console import Console

    stream = sys.stderr if stderr else sys.stdout
    return Console(stderr=stderr, width=None if stream.isatty() else _PIPE_WIDTH, highlight=False)


def print_table(title: str, columns: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Prints a table, with columns of numbers aligned to the right."""
    draw(table(title, columns, rows))


def table(title: str, columns: Sequence[str], rows: Sequence[Sequence[object]]) -> Table:
    """Builds a Table from a title, column names and rows, without printing it."""
    # rich would fold a title to the width of its table, even in the middle of a cluster's id.
    titles = textwrap.wrap(
        visible(title), _TITLE_WIDTH, break_long_words=False, break_on_hyphens=False
    )
    numeric = [any(isinstance(row[at], int) for row in rows) for at in range(len(columns))]
    return Table(titles, columns, numeric, [[visible(str(cell)) for cell in row] for row in rows])


def draw(*parts: Table | str) -> None:
    """Prints tables and texts on standard output, wrapped to the width of the terminal."""
    width, has_styles = _PIPE_WIDTH, False
    if sys.stdout.isatty():
        import shutil

        width = shutil.get_terminal_size().columns
        has_styles = os.environ.get("TERM") != "dumb" and not os.environ.get("NO_COLOR")

    for part in parts:
        if isinstance(part, str):
            lines = visible(part).split("\n")
            plain = lines if all(is_plain(line, width) for line in lines) else None
        else:
            plain = part.plain_lines(width, has_styles=has_styles) if _prints_utf8() else None
        lines = _laid_out_by_rich(part) if plain is None else plain
        click.echo("\n".join(line.rstrip() for line in lines), color=True)


def _laid_out_by_rich(part: Table | str) -> list[str]:
    from rich.text import Text

    out = console()
    with out.capture() as drawn:
        out.print(Text(visible(part)) if isinstance(part, str) else part)
    return drawn.get().splitlines()


def moment(value: datetime) -> str:
    """Formats a time as RFC 3339, in UTC."""
    from google.protobuf.timestamp_pb2 import Timestamp

    message = Timestamp()
    message.FromDatetime(value)
    return message.ToJsonString()


def text(value: bytes | str) -> str:
    """Decodes a name or message for printing, and escapes invalid UTF-8."""
    return value if isinstance(value, str) else value.decode("utf-8", "backslashreplace")
