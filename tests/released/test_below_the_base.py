"""Nodes from before the base level are refused. Upgrading them one at a time loses nothing."""

import os
import signal

import pytest
from support.git import WorkTree, clone, refs_in
from support.nodes.membership import restart_log
from support.waiting import PATIENCE_S, eventually

from quorepo.cluster.state.levels import BASE_LEVEL
from quorepo.storage.errors import FatalError
from released.mixed import MixedDemo
from released.program import OURS, RELEASES, provide
from released.test_rolling_upgrade import PATH, Pusher

pytestmark = pytest.mark.system

OLD = [release for release in RELEASES if release.level < BASE_LEVEL]


def restart(demo, name, program):
    os.kill(demo.nodes[name].pid, signal.SIGTERM)
    eventually(lambda: not demo.nodes[name].alive(), what=f"{name} ended")
    demo.start_node(name, program)


def told(demo, *command):
    ran = demo.cli(*command, node="n1", check=False)
    return " ".join((ran.stdout + ran.stderr).split())


def check_the_old_peers_are_named(demo):
    advice = "install this release on n2, n3"
    eventually(lambda: advice in told(demo, "cluster", "health"), what="health names them")
    assert "cluster recover" not in told(demo, "cluster", "health")
    assert advice in told(demo, "node", "wait", "n1", "--for=0s")
    assert advice in told(demo, "doctor", f"--config={demo.directory}/config/n1.toml")
    eventually(lambda: "is too old" in restart_log(demo, "n1"), what="the refusal in the log")


@pytest.mark.parametrize(
    "release",
    [pytest.param(OLD[0], id="oldest", marks=pytest.mark.slow), pytest.param(OLD[-1], id="newest")],
)
def test_rolling_upgrade_from_an_unsupported_feature_level_loses_no_acknowledged_push(
    release, pytestconfig, tmp_path
):
    old = provide(release, pytestconfig.cache.mkdir("released"))
    with MixedDemo(tmp_path / "demo", old) as demo:
        eventually(lambda: demo.levels("n1")[0] == release.level, what="the old level")
        pusher = Pusher(demo.url("n3", PATH), WorkTree(tmp_path / "pushes"), "p")
        pusher.start()
        try:
            pusher.wait_for_another()
            demo.settings["QUOREPO_HOLD_LEVEL"] = "1"
            restart(demo, "n1", OURS)
            assert demo.process_of("n1").wait(timeout=PATIENCE_S) == FatalError.EXIT_CONFIG
            assert "cannot hold a level below" in restart_log(demo, "n1")

            del demo.settings["QUOREPO_HOLD_LEVEL"]
            demo.start_node("n1", OURS)
            check_the_old_peers_are_named(demo)
            pusher.wait_for_another()  # which n1 lacks

            restart(demo, "n2", OURS)  # n3 is now alone, and its pusher keeps trying
            demo.wait_ready("n1", "n2")
            work = WorkTree(tmp_path / "work")
            new = work.commit("new")
            work.git("push", "-q", demo.url("n1", PATH), "HEAD:refs/heads/new")
            assert demo.levels("n1")[0] == BASE_LEVEL
            assert "install this release on n3," in told(demo, "cluster", "health")

            demo.switch("n3", OURS)
            pusher.wait_for_another()
        finally:
            pusher.finish()

        refs = pusher.acknowledged | {"refs/heads/new": new}
        for name in demo.nodes:
            found = refs_in(clone(demo.url(name, PATH), tmp_path / name, "--mirror"))
            assert found.items() >= refs.items()
        assert "too old" not in told(demo, "cluster", "health")
        demo.cli("cluster", "verify", node="n1")
