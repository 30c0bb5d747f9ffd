"""Reads the machine's source: what every replica computes may depend on state and entry alone."""

import ast
from pathlib import Path

import quorepo.cluster.state

FOLDER = Path(quorepo.cluster.state.__file__).parent
PACKAGE = quorepo.cluster.state.__name__
# Apply, the digest of its result, and what it accepts.
ROOTS = ("machine.apply", "machine.export", "levels")
IMPORTS = {
    "collections",
    "contextlib",
    "dataclasses",
    "enum",
    "fnmatch",
    "google",
    "hashlib",
    "itertools",
    "json",
    "math",
    "re",
    "sqlite3",
    "typing",
}
# What may come from outside, unchecked: types, constants, errors and conversions of names.
OUTSIDE = (
    "quorepo.cluster.groups.",
    "quorepo.cluster.raft.interface.",
    "quorepo.internal.v1.",
    "quorepo.storage.disk.lfs_files.lfs_name.",
    "quorepo.storage.errors.",
    "quorepo.storage.git.protocol.refnames.",
    "quorepo.storage.objectformat.",
    "quorepo.v1.",
)
# `hash` and `id` differ between processes; `repr` of a str depends on Python's Unicode tables.
CALLS = {"set", "frozenset", "hash", "id", "repr", "open", "input", "globals", "vars", "print"}
SQL_WORDS = ("current_time", "current_date", "datetime(", "strftime(", "random(", "randomblob(")
PURE_MODULES_ELSEWHERE = [
    FOLDER.parent / "groups.py",
    FOLDER.parent.parent / "storage/git/protocol/refnames.py",
]


def imported(node: ast.AST) -> list[str]:
    """Returns the full names that a statement imports."""
    match node:
        case ast.Import(names=names):
            return [one.name for one in names]
        case ast.ImportFrom(module=module, names=names):
            return [f"{module}.{one.name}" for one in names]
    return []


def files_of(name: str) -> set[Path]:
    """Returns the files that an import of a name in the folder runs, with those of its packages."""
    path = Path(*name.split("."))
    files = (
        FOLDER / f"{part}{end}" for part in (path, *path.parents) for end in (".py", "/__init__.py")
    )
    return {file.relative_to(FOLDER) for file in files if file.is_file()}


def modules_of_apply() -> dict[Path, ast.Module]:
    """Returns all modules of the folder that ROOTS import, directly or not."""
    trees = {}
    pending = {file for root in ROOTS for file in files_of(root)}
    while pending:
        module = pending.pop()
        trees[module] = ast.parse((FOLDER / module).read_text("utf-8"))
        names = [name for node in ast.walk(trees[module]) for name in imported(node)]
        inside = {
            name.removeprefix(f"{PACKAGE}.") for name in names if name.startswith(f"{PACKAGE}.")
        }
        pending |= {file for name in inside for file in files_of(name)} - trees.keys()
    return trees


def drop_other_queries(trees: dict[Path, ast.Module]) -> None:
    """Removes the functions of lookup modules that apply never names. Readers may use sets."""
    lookups = [tree for path, tree in trees.items() if path.parent.name == "lookups"]
    unused = {
        node for tree in lookups for node in tree.body
        if isinstance(node, ast.FunctionDef) and not node.decorator_list
    }  # fmt: skip
    used = {node for tree in trees.values() for node in tree.body} - unused
    while used:
        nodes = [inner for node in used for inner in ast.walk(node)]
        names = {getattr(node, field, None) for node in nodes for field in ("id", "attr", "name")}
        used = {function for function in unused if function.name in names}
        unused -= used
    for tree in lookups:
        tree.body = [node for node in tree.body if node not in unused]


def problems(tree: ast.AST) -> list[str]:
    found = []
    allowed = (*(f"{name}." for name in IMPORTS), *OUTSIDE, f"{PACKAGE}.")
    for node in ast.walk(tree):
        where = f"line {getattr(node, 'lineno', 0)}"
        found += [f"{where}: import {n}" for n in imported(node) if not f"{n}.".startswith(allowed)]
        match node:
            case ast.Set() | ast.SetComp():
                found.append(f"{where}: a set, whose order differs between processes")
            case ast.Call(func=ast.Name(id=name)) if name in CALLS:
                found.append(f"{where}: call of {name}()")
            case ast.FormattedValue(conversion=conversion, value=value) if conversion == ord("r"):
                # repr of bytes is the same everywhere; the names below are bytes or local enums.
                if ast.unparse(value) not in ("update.name", "branch", "entry.kind"):
                    found.append(f"{where}: repr of {ast.unparse(value)}")
            case ast.Global() | ast.Nonlocal():
                found.append(f"{where}: state of the process")
            case ast.Constant(value=str(text)) if text != "current_timeline" and any(
                w in text.lower() for w in SQL_WORDS
            ):
                found.append(f"{where}: SQL that is not deterministic: {text!r}")
            case ast.Constant(value=float()):
                found.append(f"{where}: a float")
    return found


def test_apply_code_depends_only_on_the_state_and_the_entry() -> None:
    trees = modules_of_apply()
    machine = {path.relative_to(FOLDER) for path in FOLDER.glob("machine/**/*.py")}
    assert trees.keys() == {Path("__init__.py"), Path("levels.py"), *machine}
    drop_other_queries(trees)
    assert [f"{name}, {one}" for name, tree in trees.items() for one in problems(tree)] == []


def test_purity_check_covers_only_queries_that_apply_can_reach() -> None:
    queries = "def direct(): inner()\ndef inner(): set()\ndef of_readers(): set()"
    trees = {Path("apply.py"): ast.parse("a.direct()"), Path("lookups/a.py"): ast.parse(queries)}
    drop_other_queries(trees)
    assert problems(trees[Path("lookups/a.py")]) == ["line 2: call of set()"]


def test_purity_check_detects_each_forbidden_construct() -> None:
    for line in (
        "import time",
        "import random",
        "import os",
        "from os import environ",
        "from quorepo.storage.disk import layout",
        "{1, 2}",
        "{x for x in y}",
        "set(y)",
        "frozenset(y)",
        "f'{path!r}'",
        "hash(x)",
        "def f():\n    global x",
        "'SELECT random()'",
        "'VALUES (CURRENT_TIMESTAMP)'",
        "1.5",
    ):
        assert problems(ast.parse(line)), line


def test_pure_helper_modules_import_only_the_re_module() -> None:
    """They decide verdicts too, so they may import `re` and nothing else."""
    for path in PURE_MODULES_ELSEWHERE:
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            assert not isinstance(node, ast.Import) or [n.name for n in node.names] == ["re"]
            assert not isinstance(node, ast.ImportFrom)


def test_schema_has_no_defaults_that_depend_on_the_clock() -> None:
    schema = (FOLDER / "machine/schema/schema.sql").read_text("utf-8").lower()
    assert "default" not in schema
    assert not any(word in schema for word in SQL_WORDS)
