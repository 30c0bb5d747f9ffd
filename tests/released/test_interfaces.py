"""Scripts and applications of the last release find their commands, options and Python names."""

import json
from pathlib import Path
from typing import Any

from released.comparison import lost
from released.outputs import COMMANDS
from released.program import OURS, Program, only_the_last_release

SURFACE = str(Path(__file__).with_name("surface.py"))
# Each has its upgrade step in the changelog. Empty this list when a version begins.
INTENDED_BREAKS = []


def surface(program: Program) -> dict[str, Any]:
    told: dict[str, Any] = json.loads(program.run(SURFACE).stdout)
    return told


@only_the_last_release
def test_commands_options_and_python_names_of_the_last_release_still_exist(
    released: Program,
) -> None:
    was = surface(released)
    assert "quorepo node list" in was["commands"]
    assert "commit_files" in was["python"]["a client"]["members"]["operations"]["members"]
    assert lost(was, surface(OURS)) == INTENDED_BREAKS


@only_the_last_release
def test_every_command_with_an_output_option_is_covered_by_a_compatibility_test(
    released: Program,
) -> None:
    """By test_last_release.py, on a cluster."""
    elsewhere = {
        "cluster recover",  # needs a lost majority: system/cluster/members/test_recover.py
        "cluster take-over",  # needs a second site: system/cluster/backup/test_second_site.py
        "node export",  # needs a stopped node: system/rpc/cli/test_node_export.py
        "mcp",  # a server: edge/cli/test_cli_mcp.py
        "config schema",  # test_configuration.py has a value for each key of it
    }
    printing = {
        name.removeprefix("quorepo ")
        for name, known in surface(released)["commands"].items()
        if "--output" in known["options"] and name != "quorepo"
    }
    assert {name for name in printing if f"\n{name}" not in COMMANDS} == elsewhere & printing


def test_comparison_detects_a_removed_command_option_or_python_name() -> None:
    """Of each kind, made in what ours offers."""
    ours = surface(OURS)
    changed = json.loads(json.dumps(ours))
    commands, python = changed["commands"], changed["python"]
    del commands["quorepo repo optimize"]
    del commands["quorepo repo list"]["options"]["--contains"]
    commands["quorepo status"]["needs"].append("--interval")
    commands["quorepo status"]["options"]["-o"]["choices"].remove("yaml")
    commands["quorepo log"]["number of arguments"].remove(2)
    changed["exit codes"].remove("4")
    del python["quorepo.types.Ref"]["members"]["oid"]
    python["quorepo.errors.NotFound"]["caught as"].remove("ApiError")
    python["a client"]["members"]["refs"]["members"]["get"]["by_position"].reverse()
    python["quorepo.types.Signature"]["call"]["needs"].append("zone")
    told = lost(ours, changed)
    assert len(told) == 10, told
    assert lost({"commands": {}, "python": {}}, ours) == []  # what came is none
