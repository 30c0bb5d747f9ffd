"""kill -9 of leaders and of serving edges under writes through the API, repeated with their ids.

Every write is done exactly once, and whoever watches sees every change of a ref.
"""

import collections
import os
import signal
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import clone, git, refs_of
from support.load.operators import KINDS, Operator, prepare
from support.load.watching import Watcher, check_watchers
from support.waiting import eventually

import quorepo

pytestmark = pytest.mark.system

STORAGE = 1
PATH = "kill/operations"
# What git names as the thing that a write made.
REFS_MADE = {"names": "refs/tags/tag-"}


def kill_child(demo: Demo, node: str, module: str) -> None:
    """kill -9; the node's supervisor starts it again."""
    pid = eventually(lambda: demo.child_pid(node, module), what=f"{module} of {node}")
    os.kill(pid, signal.SIGKILL)
    eventually(
        lambda: demo.child_pid(node, module) not in (0, pid),
        timeout_s=60, what=f"{module} of {node} again",
    )  # fmt: skip


def wait_until_it_serves(demo: Demo, node: str) -> None:
    eventually(
        lambda: git("ls-remote", demo.url(node, PATH), check=False).returncode == 0,
        timeout_s=60, what=f"{node} serves",
    )  # fmt: skip


def test_writes_apply_once_and_reach_all_watchers_while_nodes_and_processes_are_killed(
    own_cluster: Demo, tmp_path: Path
) -> None:
    demo = own_cluster
    names = list(demo.nodes)
    addresses = [node.grpc for node in demo.nodes.values()]

    def make_client() -> quorepo.Client:
        return quorepo.Client(addresses, token=demo.token, timeout_s=100)

    watchers = [Watcher(demo, [name]) for name in names]
    watchers += [Watcher(demo, names), Watcher(demo, names, forgetful=True)]
    with make_client() as client:
        prepare(client, PATH)
    operators = [Operator(make_client, PATH, name) for name in ("one", "two")]
    for thread in (*watchers, *operators):
        thread.start()

    def progress() -> None:
        for operator in operators:
            operator.wait_for_all_kinds()

    progress()
    leader = demo.leader(STORAGE)
    demo.kill(leader)
    progress()
    demo.restart(leader)
    wait_until_it_serves(demo, leader)
    for module in ("edge", "core"):
        for node in names:
            kill_child(demo, node, module)
            wait_until_it_serves(demo, node)
    progress()
    leader = demo.leader(STORAGE)
    heir = next(name for name in names if name != leader)
    demo.cli("cluster", "transfer-leader", "--group", str(STORAGE), "--to", heir)
    progress()
    for operator in operators:
        operator.finish()

    check_each_is_done_once(demo, operators, tmp_path)
    check_watchers(demo, watchers)
    assert min(watcher.streams for watcher in watchers) > 1, "all streams were broken"
    shown = refs_of(demo.url("n2", PATH))
    refs = {name: oid for name, oid in shown.items() if name != "HEAD" and "^{}" not in name}
    assert list(watchers[0].refs().values()) == [refs]


def check_each_is_done_once(demo: Demo, operators: list[Operator], folder: Path) -> None:
    """What was acknowledged stands in the history once, and every node shows the same refs."""
    shown = [refs_of(demo.url(name, PATH)) for name in demo.nodes]
    assert shown[0] == shown[1] == shown[2]
    mirror = clone(demo.url("n1", PATH), folder / "mirror", "--mirror")
    git("fsck", "--strict", "--no-dangling", cwd=mirror)
    log = git("log", "--all", "--format=%s", cwd=mirror).stdout.splitlines()
    commits = collections.Counter(log)
    for operator in operators:
        assert set(operator.done.values()) == set(KINDS)
        for words, kind in operator.done.items():
            if kind == "names":
                assert shown[0].get(f"refs/tags/tag-{words}")
                assert f"refs/heads/short-{words}" not in shown[0]
            else:
                assert commits[words] == 1, f"{words} was done {commits[words]} times"
