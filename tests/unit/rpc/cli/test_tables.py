"""Tables look the same with and without rich."""

import itertools

import pytest

from quorepo.rpc.cli.common import output

CELLS = ["", "a", " a b ", "[bold]x", 7, 1234567, None, "\x1b[2J", "é", "日本", "a\tb", "a\nb"]


def printed(capsys, monkeypatch, part, width):
    monkeypatch.setattr(output, "_PIPE_WIDTH", width)
    output.draw(part)
    by_rich = "".join(f"{line.rstrip()}\n" for line in output._laid_out_by_rich(part))
    return capsys.readouterr().out, by_rich


@pytest.mark.parametrize("columns", [("n", "long name"), ("", "n")])
def test_table_output_matches_rich(capsys, monkeypatch, columns):
    for one, other in itertools.combinations(CELLS, 2):
        table = output.table("", columns, [(one, other), (other, "x")])
        ours, by_rich = printed(capsys, monkeypatch, table, 400)
        assert ours == by_rich


@pytest.mark.parametrize("width", range(12, 26))
def test_narrow_output_wraps_as_rich_does(capsys, monkeypatch, width):
    tables = [
        output.table("A title of words", ("name", "n"), rows) for rows in ([], [["x" * 14, 1]])
    ]
    for part in (*tables, "some words of text\n\nand more"):
        ours, by_rich = printed(capsys, monkeypatch, part, width)
        assert ours == by_rich


@pytest.mark.parametrize(("no_color", "has_styles"), [("", True), ("1", False)])
def test_table_header_is_bold_on_a_terminal_unless_no_color_is_set(
    capsys, monkeypatch, no_color, has_styles
):
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("NO_COLOR", no_color)
    output.print_table("", ["path"], [["app"]])
    assert ("\x1b[1mpath" in capsys.readouterr().out) == has_styles
