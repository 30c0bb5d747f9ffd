"""One template with very many forks: the last fork costs as much as the first, and the nodes are
quiet afterwards. `--forks` sets the size; 200,000 need about 25 GB and six million inodes.

    pytest --slow -s --forks 2000 tests/system/cluster/packs/test_many_forks.py
"""

from __future__ import annotations

import os
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.git import refs_of
from support.waiting import PATIENCE_S

import quorepo

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(12 * 3600)]

TEMPLATE = "many/template"
CALLERS = 8
IDLE_S_MAX = 660  # a sweep falls into this time


def cpu_s(pid):
    """The CPU seconds of a process and all its descendants, ended ones too."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        lists = [file.read_text() for file in Path(f"/proc/{pid}/task").glob("*/children")]
    except (FileNotFoundError, ProcessLookupError):
        return cpu_s(pid) if Path(f"/proc/{pid}").exists() else 0.0  # a thread ended, or all did
    own = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
    return own + sum(cpu_s(int(child)) for children in lists for child in children.split())


def cpu_by_node(demo):
    return [cpu_s(node.pid) for node in demo.nodes.values()]


def cpu_ms_each(demo, action, paths):
    """Calls `action` for each path; returns the CPU of a call on all nodes together."""
    before = sum(cpu_by_node(demo))
    with ThreadPoolExecutor(CALLERS) as callers:
        list(callers.map(action, paths))
    return 1000 * (sum(cpu_by_node(demo)) - before) / len(paths)


def terms(demo):
    """Every election raises a term."""
    return [re.findall(r"(?m)^quorepo_raft_term\{.*", demo.metrics(name)) for name in demo.nodes]


def test_the_last_fork_costs_as_much_as_the_first_and_idle_nodes_stay_idle(
    own_cluster, work, request
):
    demo, count = own_cluster, request.config.getoption("--forks")
    paths = [f"many/fork-{number}" for number in range(count)]
    sample = min(2000, count // 4)
    first_commit = work.commit("template")
    work.git("push", "--quiet", demo.url("n1", TEMPLATE), "main")
    second_commit = work.commit("an agent's work")

    with quorepo.Client(demo.nodes["n1"].grpc, token=demo.token, timeout_s=PATIENCE_S) as client:

        def fork(path):
            client.repositories.fork(TEMPLATE, path)

        def push(path):
            work.git("push", "--quiet", demo.url("n1", path), "main")

        cpu_ms_each(demo, fork, [f"many/warm-{number}" for number in range(2 * CALLERS)])
        terms_before = terms(demo)
        first_ms = cpu_ms_each(demo, fork, paths[:sample])
        cpu_ms_each(demo, fork, paths[sample:-sample])
        last_ms = cpu_ms_each(demo, fork, paths[-sample:])
        push_ms = cpu_ms_each(demo, push, paths[::20] + paths[1::20])
        delete_ms = cpu_ms_each(demo, client.repositories.delete, paths[1::2])
        assert not client.repositories.exists(paths[1])

    idle_s = max(10, IDLE_S_MAX * min(1, count / 200_000))
    before = cpu_by_node(demo)
    ends = time.monotonic() + idle_s
    while (left_s := ends - time.monotonic()) > 0:
        assert demo.process.poll() is None, demo.output()
        time.sleep(min(1.0, left_s))
    idle = max(now - then for now, then in zip(cpu_by_node(demo), before, strict=True)) / idle_s
    print(
        f"\nms of CPU on three nodes: first forks {first_ms:.1f}, last forks {last_ms:.1f}, "
        f"push {push_ms:.1f}, deletion {delete_ms:.1f}; the busiest idle node: {idle:.1%} of a core"
    )
    assert all(terms_before)
    assert terms(demo) == terms_before, "there was an election"
    assert last_ms < 1.5 * first_ms
    assert idle < 0.05
    for name in demo.nodes:
        assert refs_of(demo.url(name, paths[0]))["refs/heads/main"] == second_commit
        assert refs_of(demo.url(name, paths[2]))["refs/heads/main"] == first_commit
