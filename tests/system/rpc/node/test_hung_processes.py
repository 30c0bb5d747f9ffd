"""Real nodes replace their hung processes, with the real timeouts."""

import re
import urllib.error
import urllib.request

import pytest
from support.demo import Demo, has_ended, standing_still
from support.git import WorkTree
from support.waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.slow


def kills(demo, name):
    found = re.findall(r'hung_processes_killed_total\{kind="(\w+)"\} (\d+)', demo.metrics(name))
    return {kind: int(count) for kind, count in found if count != "0"}


def liveness(node):
    try:
        answer = urllib.request.urlopen(f"{node.http}/healthz", timeout=PATIENCE_S)
    except urllib.error.HTTPError as error:
        answer = error
    with answer:
        return answer.status


def test_hung_processes_are_restarted_and_processes_waiting_on_them_are_not(tmp_path):
    settings = ("--set=workers.fronts=1", f"--set=backup.url=file://{tmp_path}/archive")
    (tmp_path / "archive").mkdir()
    with Demo(tmp_path / "demo", *settings) as demo:
        demo.wait_until_whole()
        tree = WorkTree(tmp_path / "work")
        tree.commit("before")
        tree.git("push", demo.url("n1", "app"), "main")

        victims = {"n1": ("core", "front"), "n2": ("edge", "archiver"), "n3": ()}
        pids = [demo.child_pid(name, kind) for name in victims for kind in victims[name]]
        assert all(pids)
        unsupervised = demo.nodes["n3"]
        with standing_still([*pids, unsupervised.pid]):
            assert liveness(unsupervised) == 200
            eventually(lambda: all(map(has_ended, pids)), timeout_s=180)
            eventually(lambda: liveness(unsupervised) == 503, timeout_s=180)

        eventually(lambda: liveness(unsupervised) == 200)
        demo.wait_until_whole()
        for name, kinds in victims.items():
            tree.commit(name)
            tree.git("push", demo.url(name, "app"), "main")
            assert kills(demo, name) == dict.fromkeys(kinds, 1)
