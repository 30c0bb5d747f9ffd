"""A node that gets SIGTERM hands over its leaderships and finishes the pushes that have begun."""

import contextlib
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import WorkTree, refs_of, through_the_api
from support.git_lfs import LfsTree
from support.load.balancer import Balancer
from support.ssh import make_key, needs_openssh, with_key
from support.waiting import PATIENCE_S, eventually, listens

pytestmark = [pytest.mark.system, needs_openssh]

STORAGE = 1
LARGE = 2_000_000  # above git's http.postBuffer, so git cannot send the request again
HALF = LARGE // 2


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Demo]:
    folder = tmp_path_factory.mktemp("stop")
    make_key(folder / "key")
    with Demo(folder / "demo", "--ssh-key", f"{folder}/key.pub").with_lfs_over_ssh() as demo:
        yield demo


def large_tree(path: Path) -> WorkTree:
    work = WorkTree(path)
    work.commit("large", {"noise": os.urandom(LARGE)})
    return work


def wait_in_hook(work: WorkTree, go: Path) -> Path:
    """git will wait between the advertisement and its push. Returns the file that shows it."""
    hook, waits = work.path / ".git/hooks/pre-push", work.path / ".git/waits"
    hook.parent.mkdir(exist_ok=True)
    hook.write_text(f"#!/bin/sh\ntouch {waits}\nuntil [ -e {go} ]; do sleep 0.05; done\n")
    hook.chmod(0o755)
    return waits


def test_pushes_under_way_survive_the_stop_of_the_leader(demo: Demo, tmp_path: Path) -> None:
    name = demo.leader(STORAGE)
    node, other = demo.nodes[name], next(one for one in demo.nodes if one != name)
    http = [node.http.removeprefix("http://")]
    ssh_of = {one["name"]: one["ssh"] for one in demo.status()["nodes"]}
    ssh = [ssh_of[name]]
    key, go = with_key(demo.directory.parent / "key"), tmp_path / "go"
    works = {way: large_tree(tmp_path / way) for way in ("http", "ssh", "api", "http2", "ssh2")}
    for way in ("lfs", "sshlfs"):
        works[way] = LfsTree(tmp_path / way)
        works[way].commit("large", {f"{n}.bin": os.urandom(LARGE) for n in range(2)})
    targets = {"http": http, "lfs": http, "ssh": ssh, "sshlfs": ssh, "api": [node.grpc]}
    hooks = [wait_in_hook(works[way], go) for way in ("http2", "ssh2")]
    with ThreadPoolExecutor(len(works)) as threads, contextlib.ExitStack() as stack:
        stack.callback(go.touch)
        slow = {
            way: stack.enter_context(Balancer(lambda to=to: to, HALF))
            for way, to in targets.items()
        }
        fast = stack.enter_context(Balancer(lambda: http))
        ways = {
            "http": (f"http://admin:{demo.token}@{slow['http'].address}/", {}),
            "lfs": (f"http://admin:{demo.token}@{slow['lfs'].address}/", {}),
            "http2": (f"http://admin:{demo.token}@{fast.address}/", {}),
            "ssh": (f"ssh://git@{slow['ssh'].address}/", key),
            "sshlfs": (f"ssh://git@{slow['sshlfs'].address}/", key),
            "ssh2": (f"ssh://git@{ssh[0]}/", key),
            "api": ("cluster:", through_the_api(slow["api"].address, demo.token)),
        }
        pushes = [
            threads.submit(works[way].git, "push", f"{url}team/{way}", "main", environment=more)
            for way, (url, more) in ways.items()
        ]
        for way, line in slow.items():
            assert line.holding.wait(PATIENCE_S), way
        eventually(lambda: all(hook.exists() for hook in hooks), what="git waits in its hooks")

        os.kill(node.pid, signal.SIGTERM)
        addresses = (http[0], ssh[0], node.grpc)
        eventually(lambda: not any(map(listens, addresses)), what="it takes no connections")
        http[0], ssh[0] = demo.nodes[other].http.removeprefix("http://"), ssh_of[other]
        eventually(lambda: demo.leader(STORAGE, ask=other) != name, what="another node leads")
        assert node.alive()

        go.touch()
        for line in slow.values():
            line.release.set()
        for push in pushes:
            push.result()
        eventually(lambda: not node.alive(), what="it ends after its last push")
    for way, work in works.items():
        assert refs_of(demo.url(other, f"team/{way}"))["refs/heads/main"] == work.head()
    demo.restart(name)
    demo.wait_until_serving(name)


@pytest.mark.slow
def test_stuck_push_delays_shutdown_only_until_the_stop_timeout(demo: Demo, tmp_path: Path) -> None:
    demo.kill("n1")
    demo.restart("n1", QUOREPO_NODE__STOP_TIMEOUT_S="0.2")
    demo.wait_until_serving("n1")
    work, log = large_tree(tmp_path / "work"), demo.directory.parent / "n1.restart.log"
    http = [demo.nodes["n1"].http.removeprefix("http://")]
    with ThreadPoolExecutor(1) as threads, Balancer(lambda: http, HALF) as line:
        url = f"http://admin:{demo.token}@{line.address}/team/stuck"
        push = threads.submit(work.git, "push", url, "main", check=False)
        assert line.holding.wait(PATIENCE_S)
        demo.process_of("n1").terminate()
        eventually(lambda: "writes outlast node.stop_timeout_s" in log.read_text(), what="it tells")
        assert demo.process_of("n1").wait(PATIENCE_S) == 0
    assert push.result().returncode
    assert "killing" not in log.read_text()
