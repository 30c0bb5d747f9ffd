"""Damages the states of real nodes, plants bugs in them, and waits for their repair."""

import contextlib
import json
import sqlite3
from pathlib import Path

from quorepo.cluster.repair.record import read_record
from quorepo.cluster.state.generations import current_generation, state_path
from quorepo.cluster.state.machine.export import export_lines
from quorepo.storage.disk.layout import GroupLayout
from support.demo import Demo
from support.waiting import eventually

DIRECTORY, STORAGE = 0, 1


def layout_of(demo: Demo, name: str, group: int = STORAGE) -> GroupLayout:
    return GroupLayout(demo.nodes[name].data_dir, group)


def state_of(demo: Demo, name: str, group: int = STORAGE) -> Path:
    layout = layout_of(demo, name, group)
    return state_path(layout, current_generation(layout))


def edit(path: Path, statement: str, *values) -> list:
    """Runs a statement behind the log's back. On a stopped node, that also empties the WAL."""
    with contextlib.closing(sqlite3.connect(path, isolation_level=None, timeout=60)) as state:
        return state.execute(statement, values).fetchall()


def stop(demo: Demo, name: str) -> None:
    """Kills a node, moves its rows into the state files, and makes it forget earlier repairs."""
    demo.kill(name)
    for group in (DIRECTORY, STORAGE):
        edit(state_of(demo, name, group), "PRAGMA wal_checkpoint")
        (layout_of(demo, name, group).state_dir / "damage.json").unlink(missing_ok=True)


def problems(demo: Demo, ask: str) -> list[dict]:
    """Returns the problems that `cluster health` reports."""
    done = demo.cli("cluster", "health", "-o", "json", node=ask, check=False)
    assert done.stdout, done.stderr
    return json.loads(done.stdout).get("problems", [])


def wait_for_problem(demo: Demo, ask: str, kind: str, words: str = "") -> dict:
    def found() -> list[dict]:
        return [one for one in problems(demo, ask) if one["kind"] == kind and words in one["what"]]

    return eventually(found, what=f"health reports {kind}")[0]


def wait_for_repair(demo: Demo, name: str, group: int = STORAGE):
    """Waits until the node has replaced its state and serves again; returns the damage."""
    layout = layout_of(demo, name, group)

    def repair():
        record = read_record(layout)
        return record.damage is None and record.repair

    damage = eventually(repair, what=f"{name} has repaired group {group}").damage
    wait_until_ready(demo, name)
    return damage


def wait_until_ready(demo: Demo, name: str) -> None:
    def is_ready() -> bool:
        return any(node["name"] == name and node["ready"] for node in demo.status(name)["nodes"])

    eventually(is_ready, what=f"{name} serves")


def wait_until_equal(demo: Demo) -> None:
    """Waits until all nodes have the same rows, by a dump that does not use the sums."""

    def dump(name: str, group: int) -> bytes:
        uri = f"file:{state_of(demo, name, group)}?mode=ro"
        with contextlib.closing(sqlite3.connect(uri, uri=True)) as state:
            state.execute("BEGIN")
            return b"".join(export_lines(state))

    def are_equal() -> bool:
        return all(len({dump(name, group) for name in demo.nodes}) == 1 for group in (0, 1))

    eventually(are_equal, what="all nodes have the same rows")


def planted(folder: Path, code: str) -> dict[str, str]:
    """Returns the environment in which a node's core runs `code` before it starts."""
    folder.mkdir()
    is_core = "'quorepo.rpc.node.core_main' in sys.orig_argv"
    (folder / "sitecustomize.py").write_text(f"import sys\nif {is_core}:\n    exec({code!r})\n")
    return {"PYTHONPATH": str(folder)}
