"""All nodes restarted one after the other, as an operator upgrades them: a push through a load
balancer or to a node that is not restarting never fails, and one that failed at the restarting node
succeeds when repeated.
"""

import contextlib
import functools
import json
import os
import signal
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import WorkTree, refs_of
from support.load.balancer import Balancer
from support.load.pusher import RepeatingPusher, longest_gap_s
from support.waiting import eventually

pytestmark = pytest.mark.system

PATH = "team/repo"
NOTICES_S = 0.3  # so long the balancer goes by an answer of /readyz


@pytest.fixture
def demo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Demo]:
    monkeypatch.setenv("QUOREPO_NODE__STOP_DELAY_S", "1.5")
    with Demo(tmp_path / "demo") as demo:
        yield demo


@pytest.fixture
def balancer(demo: Demo) -> Iterator[Balancer]:
    """It follows /readyz, a little late."""

    @functools.lru_cache(maxsize=1)
    def ready(_period: float) -> list[str]:
        found = []
        for url in (node.http for node in demo.nodes.values()):
            with contextlib.suppress(OSError):
                try:
                    urllib.request.urlopen(f"{url}/readyz", timeout=5).close()
                    found.append(url.removeprefix("http://"))
                except urllib.error.HTTPError as error:
                    error.close()
        return found

    with Balancer(lambda: ready(time.monotonic() // NOTICES_S)) as balancer:
        yield balancer


def is_ready(demo: Demo, name: str) -> bool:
    """Whether the node says of itself that it serves."""
    process = demo.cli("status", "-o", "json", node=name, check=False)
    nodes = [] if process.returncode else json.loads(process.stdout)["nodes"]
    return any(node["name"] == name and node["ready"] for node in nodes)


def restart_gently(demo: Demo, name: str) -> None:
    """As systemd does it: SIGTERM, and the next start once the process is gone."""
    os.kill(demo.nodes[name].pid, signal.SIGTERM)
    eventually(lambda: not demo.nodes[name].alive(), timeout_s=60, what=f"{name} ended")
    demo.restart(name)


def test_rolling_restart_under_pushes_loses_no_acknowledged_push(
    demo: Demo, balancer: Balancer, tmp_path: Path
) -> None:
    names = list(demo.nodes)
    first = WorkTree(tmp_path / "first")
    first.commit("first")
    first.git("push", "-q", demo.url("n1", PATH), "main")
    pushers = {
        name: RepeatingPusher(demo.url(name, PATH), WorkTree(tmp_path / f"work-{name}"), name)
        for name in names
    }
    balanced = f"http://admin:{demo.token}@{balancer.address}/{PATH}"
    pushers["any"] = RepeatingPusher(balanced, WorkTree(tmp_path / "work-any"), "any")
    restarting: dict[str, tuple[float, float]] = {}
    for pusher in pushers.values():
        pusher.start()
    try:
        for name in names:
            pushers[name].wait_for_another()
            began = time.monotonic()
            restart_gently(demo, name)
            eventually(
                functools.partial(is_ready, demo, name), timeout_s=60, what=f"{name} serves again"
            )
            restarting[name] = (began, time.monotonic())
            # The node that was away takes pushes; so do the others.
            for pusher in pushers.values():
                pusher.wait_for_another()
    finally:
        for pusher in pushers.values():
            pusher.finish()
    assert pushers["any"].failures == []
    for name, (began, ended) in restarting.items():
        pusher = pushers[name]
        elsewhere = [f for f in pusher.failures if f.ended < began or f.started > ended]
        assert elsewhere == [], f"a push to {name} failed while {name} was not restarting"
        assert not pusher.open, "repeated, and still not acknowledged"
    for name in names:
        refs = refs_of(demo.url(name, PATH))
        lost = {
            ref: oid
            for pusher in pushers.values()
            for ref, oid in pusher.acknowledged.items()
            if refs.get(ref) != oid
        }
        assert lost == {}, f"acknowledged, and not on {name}"
    failed = {name: len(pusher.failures) for name, pusher in pushers.items()}
    print(
        f"{sum(len(p.acknowledged) for p in pushers.values())} pushes acknowledged, 0 lost; "
        f"failed at the restarting node and repeated: {failed}; "
        f"longest write gap {longest_gap_s(pushers.values()):.2f} s"
    )
