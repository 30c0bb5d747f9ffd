"""One template with very many forks: the last fork costs as much as the first, and the nodes are
quiet afterwards. `--forks` sets the size; 200,000 need about 14 GB and three million inodes.

    pytest --slow -s --forks 2000 tests/system/cluster/packs/test_many_forks.py
"""

import contextlib
import http.client
import os
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from support import raw_http
from support.git import refs_of
from support.repositories import packing
from support.waiting import PATIENCE_S, eventually

import quorepo

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(12 * 3600)]

TEMPLATE, MAIN = "many/template", "refs/heads/main"
CALLERS = 64
STEP_MAX = 4000  # calls between two lines of progress
IDLE_MINUTES_MIN, IDLE_MINUTES_MAX = 2, 11  # a sweep falls into the longer time
COMMIT, TREE, BLOB = 1, 2, 3


def processes(pid):
    """The fields of /proc/<pid>/stat behind the name, of a process and all its descendants."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        lists = [file.read_text() for file in Path(f"/proc/{pid}/task").glob("*/children")]
    except FileNotFoundError, ProcessLookupError:
        return processes(pid) if Path(f"/proc/{pid}").exists() else []  # a thread ended, or all did
    return [fields, *(one for child in " ".join(lists).split() for one in processes(int(child)))]


def by_node(demo, columns):
    trees = [processes(node.pid) for node in demo.nodes.values()]
    return [sum(int(number) for fields in tree for number in fields[columns]) for tree in trees]


def cpu_s(demo):
    """Of each node; ended processes count too."""
    return [ticks / os.sysconf("SC_CLK_TCK") for ticks in by_node(demo, slice(11, 15))]


def memory(demo):
    """The resident memory of each node's processes."""
    sizes = (pages * os.sysconf("SC_PAGE_SIZE") >> 20 for pages in by_node(demo, slice(21, 22)))
    return f"{'/'.join(map(str, sizes))} MiB"


def terms(demo):
    """Every election raises a term."""
    return [re.findall(r"(?m)^quorepo_raft_term\{.*", demo.metrics(name)) for name in demo.nodes]


def tell(line):
    print(f"{time.strftime('%H:%M:%S')} {line}", flush=True)


def cpu_ms_each(demo, action, paths, step):
    """Calls `action` for each path. Returns the CPU of a call on all nodes together, by steps."""
    costs = []
    with ThreadPoolExecutor(CALLERS) as callers:
        for start in range(0, len(paths), step):
            some, before, began = paths[start : start + step], sum(cpu_s(demo)), time.monotonic()
            list(callers.map(action, some))
            costs.append(1000 * (sum(cpu_s(demo)) - before) / len(some))
            tell(
                f"{action.__name__} {start + len(some)} of {len(paths)}: {costs[-1]:.1f} ms of CPU "
                f"each, {len(some) / (time.monotonic() - began):.0f} a second, {memory(demo)}"
            )
    return costs


def work_for(path, parent):
    """The id of a commit that only this fork gets, and the request that pushes it."""
    blob = path.encode()
    tree = packing.tree(("100644", b"work", packing.object_id(BLOB, blob)))
    commit = packing.commit(packing.object_id(TREE, tree), [bytes.fromhex(parent)])
    pack, oid = packing.PackWriter(), packing.object_id(COMMIT, commit).hex()
    for kind, content in ((COMMIT, commit), (TREE, tree), (BLOB, blob)):
        pack.whole(kind, content)
    return oid, raw_http.commands(f"{parent} {oid} {MAIN}") + pack.finish()


def is_pushed(demo, path, parent):
    """One attempt, without git's processes. A busy machine may refuse it, or lose its answer."""
    oid, body = work_for(path, parent)
    headers = {"Content-Type": raw_http.PUSH_TYPE, "Authorization": f"Bearer {demo.token}"}
    address = urlsplit(demo.nodes["n1"].http).netloc
    with contextlib.closing(http.client.HTTPConnection(address, timeout=PATIENCE_S)) as connection:
        connection.request("POST", f"/{path}/git-receive-pack", body, headers)
        answer = connection.getresponse().read()
    if f"ok {MAIN}".encode() in answer:
        return True
    tell(f"push to {path}: {answer!r}")
    return refs_of(demo.url("n1", path))[MAIN] == oid


def idle_share(demo, minutes):
    """The share of a core that the busiest node takes. A scrape comes every 15 seconds."""
    before, began = cpu_s(demo), time.monotonic()
    for minute in range(1, minutes + 1):
        while (left_s := began + 60 * minute - time.monotonic()) > 0:
            assert demo.process.poll() is None, demo.output()
            terms(demo)
            time.sleep(min(15.0, left_s))
        idle_s = time.monotonic() - began
        shares = [(now - then) / idle_s for now, then in zip(cpu_s(demo), before, strict=True)]
        told = "/".join(f"{share:.1%}" for share in shares)
        tell(f"idle for {minute} of {minutes} minutes: {told} of a core, {memory(demo)}")
    return max(shares)


def test_the_last_fork_costs_as_much_as_the_first_and_idle_nodes_stay_idle(
    own_cluster, work, request
):
    demo, count = own_cluster, request.config.getoption("--forks")
    paths = [f"many/fork-{number}" for number in range(count)]
    step = min(STEP_MAX, count // 4)
    parent = work.commit("template")
    work.git("push", "--quiet", demo.url("n1", TEMPLATE), "main")

    with quorepo.Client(demo.nodes["n1"].grpc, token=demo.token, timeout_s=PATIENCE_S) as client:

        def fork(path):
            client.repositories.fork(TEMPLATE, path)

        def push(path):
            eventually(lambda: is_pushed(demo, path, parent), what=f"a push to {path}")

        cpu_ms_each(demo, fork, [f"many/warm-{number}" for number in range(CALLERS)], CALLERS)
        terms_before = terms(demo)
        forks = cpu_ms_each(demo, fork, paths, step)
        pushes = cpu_ms_each(demo, push, paths[::20] + paths[1::20], step)
        deletions = cpu_ms_each(demo, client.repositories.delete, paths[1::2], step)
        assert not client.repositories.exists(paths[1])

    terms_busy = terms(demo)
    idle = idle_share(
        demo, max(IDLE_MINUTES_MIN, IDLE_MINUTES_MAX * min(count, 200_000) // 200_000)
    )
    terms_idle = terms(demo)
    tell(
        f"ms of CPU on three nodes: first forks {forks[0]:.1f}, last forks {forks[-1]:.1f}, "
        f"push {sum(pushes) / len(pushes):.1f}, deletion {sum(deletions) / len(deletions):.1f}; "
        f"the busiest idle node: {idle:.1%} of a core; {memory(demo)}; elections under load: "
        f"{terms_busy != terms_before}, while idle: {terms_idle != terms_busy}"
    )
    for name in demo.nodes:
        assert refs_of(demo.url(name, paths[0]))[MAIN] == work_for(paths[0], parent)[0]
        assert refs_of(demo.url(name, paths[2]))[MAIN] == parent
    assert all(terms_before)
    assert terms_idle == terms_before, "there was an election"
    assert forks[-1] < 1.5 * forks[0]
    assert idle < 0.05
