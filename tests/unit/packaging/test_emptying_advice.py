"""All advice to empty a data directory names the export first, on the same line."""

import ast
import re
from pathlib import Path

import pytest

from quorepo.storage.empty_disk_advice import advice_to_empty

ROOT = Path(__file__).resolve().parents[3]
ADVICE = re.compile(
    r"(?<!create )\b(empty|wipe|erase) (it|them|its|their|this|that|these|the|each|every|all)\b"
    r"|\b(remove|delete|discard) (\w+ ){1,2}(data director|disk\b)"
    r"|\bmove (\w+ ){1,3}away|\bgive \w+ (\w+ )?an empty|\brejoin with an empty|\bto be emptied"
    r"|\brm -r\w* \S*data\b",
    re.IGNORECASE,
)
KEYWORD = re.compile(r"empt[yi]|wipe|erase|director|disk|away|rm -r")  # each wording has one


def is_advice(text):
    return KEYWORD.search(text.lower()) and ADVICE.search(text)  # the first is much faster


def messages(path):
    """The strings of a module; of its docstrings, only those that become a command's help."""
    has_help, docstrings = path.is_relative_to(ROOT / "rpc/cli"), set()
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):  # parents come first
        if isinstance(node, ast.Expr) and not has_help:
            docstrings.add(id(node.value))
        elif isinstance(node, ast.JoinedStr):
            yield "".join(p.value if isinstance(p, ast.Constant) else "it" for p in node.values)
        elif isinstance(node, ast.Constant) and id(node) not in docstrings:
            yield " ".join(str(node.value).split())


def test_only_one_function_builds_the_advice_to_empty_a_data_directory():
    paths = [path for name in ("storage", "cluster", "rpc") for path in (ROOT / name).rglob("*.py")]
    paths = [path for path in paths if KEYWORD.search(path.read_text(encoding="utf-8").lower())]
    worded = {p.relative_to(ROOT) for p in paths if any(map(is_advice, messages(p)))}
    assert worded == {Path("storage/empty_disk_advice.py")}
    assert re.search(r"quorepo node export .*, then empty", advice_to_empty("n1"))


def test_docs_and_alerts_advise_an_export_before_emptying_a_data_directory():
    paths = [ROOT / "README.md", *ROOT.glob("docs/*.md"), *ROOT.glob("deploy/**/*.md")]
    unsafe = [
        f"{path.name}: {line}"
        for path in [*paths, *ROOT.glob("deploy/**/*.yml")]
        for line in path.read_text(encoding="utf-8").splitlines()
        if (found := ADVICE.search(line)) and "quorepo node export" not in line[: found.start()]
    ]
    assert unsafe == []


@pytest.mark.parametrize(
    "text",
    [
        "Empty the node's data directory",
        "the directory was put together of parts: empty it",
        "move this data directory away",
        "give this node an empty disk",
        "delete its data directory",
        "rm -rf /var/lib/quorepo/data",
    ],
)
def test_the_check_finds_reworded_advice_to_empty_a_data_directory(text):
    assert is_advice(text)
