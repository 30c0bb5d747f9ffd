"""Faults that hit all nodes alike: health or doctor names the cause, and its step ends it."""

import json
import os
import shutil

import pytest
from support.demo import Demo
from support.git import refs_of
from support.waiting import eventually

pytestmark = pytest.mark.system

# A release whose apply raises for one description, and waits at another while a file exists.
BUGS = """
import os, sys, time
if "quorepo.rpc.node.core_main" in sys.orig_argv:
    from quorepo.cluster.state.machine import settings
    def update(context, command, right=settings.update):
        text = command.SerializeToString()
        if b"hunter2" in text and os.path.exists({folder!r} + "/bug"):
            raise KeyError(text)
        while b"slow" in text and os.path.exists({folder!r} + "/slow"):
            time.sleep(0.1)
        return right(context, command)
    settings.update = update
"""


@pytest.fixture(scope="module")
def switches(tmp_path_factory):
    folder = tmp_path_factory.mktemp("bugs")
    (folder / "sitecustomize.py").write_text(BUGS.format(folder=str(folder)))
    return folder


@pytest.fixture(scope="module")
def demo(tmp_path_factory, switches):
    demo = Demo(tmp_path_factory.mktemp("alike") / "demo")
    demo.environment |= {"PYTHONPATH": str(switches), "QUOREPO_CLUSTER__REJOIN_EMPTY": "false"}
    with demo:
        yield demo


@pytest.fixture
def pushed(demo, work, path):
    """Pushes before the test, and checks afterwards that the cluster is healthy and has that."""
    oid = work.commit("acknowledged")
    work.git("push", "--quiet", demo.url("n1", path), "main")
    yield
    for name in demo.nodes:
        eventually(lambda n=name: health(demo, n).get("verdict") == "healthy", what="health")
        assert refs_of(demo.url(name, path))["refs/heads/main"] == oid


def health(demo, name):
    done = demo.cli("cluster", "health", "-o", "json", "--timeout", "8", node=name, check=False)
    return json.loads(done.stdout or "{}")


def first_problem(demo, name, kind, words=""):
    def probe():
        found = health(demo, name)
        first = next(iter(found.get("problems", ())), {})
        is_it = first.get("kind") == kind and words in first["what"]
        return is_it and found["verdict"] == "unavailable" and first

    return eventually(probe, what=f"{kind} at {name}")


def describe(demo, path, text):
    request = json.dumps({"path": path, "description": text})
    demo.cli("api", "UpdateRepository", request, "--timeout", "3", check=False)


def test_health_advises_waiting_while_all_nodes_apply_one_slow_entry(demo, switches, path, pushed):
    (switches / "slow").touch()
    describe(demo, path, "slow")
    try:
        assert first_problem(demo, "n1", "slow_entry", "n1, n2, n3")["next_step"].startswith("wait")
    finally:
        (switches / "slow").unlink()


def test_nodes_heal_after_a_cleanup_of_the_temporary_folder(demo, work, path, pushed):
    cores = {name: demo.child_pid(name, "core") for name in demo.nodes}
    for name in demo.nodes:
        shutil.rmtree(demo.core_socket(name).parent)
    for name, old in cores.items():
        eventually(lambda n=name, old=old: demo.child_pid(n, "core") not in (0, old), what="cores")
    demo.wait_until_whole()

    work.commit("large", {"large": os.urandom(1_000_000)})
    work.git("push", "--quiet", demo.url("n1", path), "main:large")


def test_health_advises_checking_the_mounts_of_nodes_with_empty_disks(demo, tmp_path, pushed):
    for name in ("n2", "n3"):
        demo.kill(name)
        demo.nodes[name].data_dir.rename(tmp_path / name)
        demo.restart(name)

    problem = first_problem(demo, "n1", "no_majority", "the disk is empty on n2, n3")
    assert problem["next_step"].startswith("keep every disk; check the mounts on n2, n3")
    assert "replace n" not in json.dumps([health(demo, name) for name in demo.nodes])

    for name in ("n2", "n3"):
        demo.kill(name)
        shutil.rmtree(demo.nodes[name].data_dir)
        (tmp_path / name).rename(demo.nodes[name].data_dir)
        demo.restart(name)


@pytest.mark.expects_traceback("KeyError|cannot be applied")
def test_entry_that_cannot_be_applied_is_reported_until_a_fixed_version_applies_it(
    demo, switches, path, pushed
):
    def doctor():
        argv = demo.nodes["n1"].argv
        config = next(word for word in argv if word.endswith(".toml")).removeprefix("--config=")
        findings = json.loads(
            demo.cli("doctor", "--config", config, "-o", "json", check=False).stdout
        )
        return [one["finding"] for one in findings["findings"] if one["severity"] == "error"]

    index = demo.status()["groups"][1]["commit_index"] + 1
    (switches / "bug").touch()
    describe(demo, path, "hunter2")
    problem = first_problem(demo, "n1", "entry_fails")
    assert f"entry {index} of group 1 (update repository) cannot be applied" in problem["what"]

    for name in demo.nodes:
        demo.kill(name)
    assert f"entry {index} of group 1" in doctor()[0]
    assert "hunter2" not in str([problem, doctor()])

    (switches / "bug").unlink()
    for name in demo.nodes:
        demo.restart(name)
    eventually(lambda: not any(demo.directory.glob("*/last-failure.json")), what="no record")
