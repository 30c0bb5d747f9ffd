"""What others wrote cannot command the terminal of who reads it: control characters are shown."""

import json
from pathlib import Path
from typing import Any

import pytest
import yaml
from support.cli import runner, serving
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import Api

from quorepo.rpc.cli.common.failures import Failure
from quorepo.rpc.cli.common.output import (
    emit_done,
    emit_one,
    note,
    print_json,
    print_table,
    print_yaml,
)
from quorepo.storage.errors import NotFound

# Clears the screen by ESC and by C1's CSI, sets a title, goes back to the begin of the line.
HOSTILE = "fix\x1b[2J\x9b2J\x1b]0;title\x07\rgood\x7f"
SHOWN = r"fix\u001b[2J\u009b2J\u001b]0;title\u0007\u000dgood\u007f"


def commands_in(text: str) -> list[str]:
    """The characters that a terminal obeys, but for the ends of lines."""
    return [character for character in text if not character.isprintable() and character != "\n"]


def test_control_characters_in_a_commit_subject_are_escaped(
    api: Api, work: WorkTree, path: str, tmp_path: Path
) -> None:
    work.commit(HOSTILE, {"a\x9b2J.txt": "a\n"})
    work.git("push", "--quiet", api.under_test.url(path), "main")
    run = runner(tmp_path / "home", api.under_test.edge.config.listen.grpc)
    listed = run("log", path, QUOREPO_TOKEN=TOKEN)
    assert listed.exit_code == 0, listed.output
    assert SHOWN in listed.stdout
    assert commands_in(listed.stdout) == []
    as_json = run("log", path, "-o", "json", QUOREPO_TOKEN=TOKEN).stdout
    assert json.loads(as_json)[0]["message"] == f"{HOSTILE}\n"
    assert commands_in(as_json) == []


def test_all_human_readable_output_escapes_control_characters(
    capsys: pytest.CaptureFixture[str],
) -> None:
    print_table(HOSTILE, ("name",), [[HOSTILE]])
    emit_one({"name": HOSTILE}, "table")
    emit_done({}, "table", HOSTILE)
    note(HOSTILE)
    Failure(HOSTILE, next_step=HOSTILE).show()
    out, err = capsys.readouterr()
    assert (out.count(SHOWN), err.count(SHOWN)) == (4, 3)
    assert commands_in(out + err) == []


def test_line_break_in_a_value_is_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    emit_one({"name": "a\nowner  root", "owner": "b"}, "table")
    assert capsys.readouterr().out == "name   a\\u000aowner  root\nowner  b\n"
    print_table("", ("name",), [["a\u2028b"], ["c"]])
    assert "\n a\\u2028b\n c\n" in capsys.readouterr().out


def test_control_characters_in_a_server_error_are_escaped(tmp_path: Path) -> None:
    with serving() as stub:
        stub.error = NotFound(f"ref {HOSTILE} does not exist")
        run = runner(tmp_path / "home", stub.address)
        assert commands_in(run("repo", "info", "a").stderr) == []


@pytest.mark.parametrize("text", [HOSTILE, "a\x85b", "a\u2028b", "two\nlines\n", "\tü", "yes", ""])
def test_json_and_yaml_output_escapes_control_characters_and_round_trips(
    text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    read: Any
    for printed, read in ((print_json, json.loads), (print_yaml, yaml.safe_load)):
        printed({"name": text, "names": [text]})
        out = capsys.readouterr().out
        assert read(out) == {"name": text, "names": [text]}
        assert [c for c in commands_in(out) if c != "\u2028"] == []
