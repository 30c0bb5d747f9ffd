"""Under which names the project can be imported. `make check` tests the order of the imports."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
LAYERS = ("storage", "cluster", "rpc")


def modules(layer: str) -> list[Path]:
    found = sorted((ROOT / layer).rglob("*.py"))
    assert found
    return found


def imported_names(path: Path) -> list[str]:
    """Relies on ruff's format, which is far cheaper than parsing all modules."""
    statement = r"(?m)^ *(?:from (?=\S+ import )|import )([\w.]+)"
    return re.findall(statement, path.read_text(encoding="utf-8"))


@pytest.mark.parametrize("layer", LAYERS)
def test_folders_are_imported_by_their_quorepo_name_only(layer: str) -> None:
    wrong = [
        f"{path.relative_to(ROOT)} imports {name}"
        for path in modules(layer)
        for name in imported_names(path)
        if name.split(".")[0] in (*LAYERS, "")
    ]
    assert wrong == []


def run_elsewhere(folder: Path, code: str) -> subprocess.CompletedProcess[str]:
    """Runs Python where nothing of the project lies beside it."""
    return subprocess.run(
        [sys.executable, "-P", "-c", code], cwd=folder, capture_output=True, text=True, check=False
    )


@pytest.mark.parametrize("layer", LAYERS)
def test_the_bare_folder_names_cannot_be_imported(tmp_path: Path, layer: str) -> None:
    result = run_elsewhere(tmp_path, f"import {layer}")
    assert result.returncode == 1
    assert f"No module named '{layer}'" in result.stderr


def test_the_project_can_be_imported_from_anywhere(tmp_path: Path) -> None:
    code = "import quorepo.cluster, quorepo.rpc, quorepo.storage, quorepo.v1.ref_pb2"
    result = run_elsewhere(tmp_path, code)
    assert result.returncode == 0, result.stderr


def test_help_imports_nothing_heavy(tmp_path: Path) -> None:
    code = """
import sys
import tomllib
from quorepo.rpc.cli.main import root
root.main(["--help"], standalone_mode=False)
heavy = {"grpc", "pydantic", "dulwich", "aiohttp", "rich", "google.protobuf"} & set(sys.modules)
assert not heavy, heavy
"""
    result = run_elsewhere(tmp_path, code)
    assert result.returncode == 0, result.stderr


def test_listing_repositories_imports_no_unrelated_client_modules(tmp_path: Path) -> None:
    code = """
import sys
import quorepo
from quorepo.rpc.cli.repo.command import print_table
quorepo.Client("127.0.0.1:1", token="token").repositories.list()
print_table("title", ["path"], [["app"]])
types = {name.rpartition(".")[2] for name in sys.modules if name.endswith("_types")}
heavy = types & {"access_types", "cluster_types", "content_types"} | {"rich"} & set(sys.modules)
assert not heavy, heavy
"""
    result = run_elsewhere(tmp_path, code)
    assert result.returncode == 0, result.stderr


def test_every_source_folder_is_a_package_listed_in_the_import_linter_layers() -> None:
    """import-linter misses a folder without `__init__.py`, and the first folder inside another."""
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]
    placed = {
        ROOT.joinpath(*f"{container}.{name}".split(".")[1:])
        for contract in contracts["contracts"]
        for container in contract.get("containers", [])
        for name in re.findall(r"[\w.]+", " ".join(contract["layers"]))
    }
    folders = {path.parent for layer in LAYERS for path in modules(layer)}
    assert folders - placed == set()
    assert [folder for folder in folders if not (folder / "__init__.py").exists()] == []
