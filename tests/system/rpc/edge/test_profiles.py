"""Profiles and metrics of the processes of real nodes."""

import contextlib
import itertools
import json
import os
import re
import signal
from pathlib import Path

import grpc
import pytest
from prometheus_client.parser import text_string_to_metric_families
from support.demo import Demo
from support.waiting import eventually

import quorepo
from quorepo.v1 import observation_pb2, observation_pb2_grpc

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def demo(tmp_path_factory):
    folder = tmp_path_factory.mktemp("profiles")
    with Demo(folder / "demo", f"--set=backup.url=file://{folder}/archive") as demo:
        yield demo


def connect(demo, name):
    return quorepo.Client(demo.nodes[name].grpc, token=demo.token)


def logged(demo, name, message):
    return (demo.directory / "logs" / f"{name}.log").read_text().count(message)


@contextlib.contextmanager
def profiling(demo, name, duration_s):
    """Yields the future of a profile that has begun, asked through n1."""
    before = logged(demo, name, "profile begins")
    request = observation_pb2.ProfileRequest(node=name, duration_s=duration_s)
    with grpc.insecure_channel(demo.nodes["n1"].grpc) as channel:
        call = observation_pb2_grpc.ObservationServiceStub(channel).Profile.future(
            request, metadata=[("authorization", f"Bearer {demo.token}")]
        )
        eventually(lambda: logged(demo, name, "profile begins") > before, what="the profile")
        yield call


def pauses(pid):
    """How often the process's threads have paused, apart from its main thread."""
    threads = (t for t in Path(f"/proc/{pid}/task").iterdir() if t.name != str(pid))
    counts = (re.search(r"\nvoluntary\w+:\s+(\d+)", (t / "status").read_text()) for t in threads)
    return sum(int(count[1]) for count in counts)


def process_figures(demo, name):
    families = text_string_to_metric_families(demo.metrics(name))
    samples = (s for family in families for s in family.samples if "process" in s.labels)
    return {(s.name, s.labels["process"]): s.value for s in samples}


def test_profile_command_shows_every_process_of_another_node(demo, tmp_path):
    file = tmp_path / "n2.json"
    ran = demo.cli("profile", "n2", "--for", "0.5s", "--file", str(file), "-o", "json", node="n1")
    shown = json.loads(ran.stdout)
    pids = {process["name"]: process["pid"] for process in shown["processes"]}
    assert pids["supervisor"] == demo.nodes["n2"].pid
    assert shown["functions"][0]["own_s"] > 0
    document = json.loads(file.read_text())
    frames, whole = document["shared"]["frames"], document["profiles"][0]
    stacks = [[frames[number]["name"] for number in stack] for stack in whole["samples"]]
    sampled = {stack[0] for stack in stacks if stack[-1] == "(this profile)"}
    assert sampled >= {"supervisor", "core", "edge", "archiver"}
    assert ["core", "thread native", "(native threads)"] in stacks
    cpu_s = sum(process["cpu_s"] for process in shown["processes"])
    assert sum(whole["weights"]) == pytest.approx(cpu_s, abs=0.002)
    assert demo.token not in file.read_text()
    again = demo.cli("profile", "n2", "--file", str(file), check=False)
    assert (again.returncode, "exists" in again.stderr) == (2, True)


def test_profile_includes_workers_that_die_or_start_while_it_is_recorded(demo, work, path):
    work.commit("First", {"file": "text"})
    work.git("push", demo.url("n2", path), "HEAD:refs/heads/main")
    work.commit("Second", {"file": "more"})
    old = demo.worker_pids("n2")
    idle = {pid: pauses(pid) for pid in old}
    counted = process_figures(demo, "n2")["process_cpu_seconds_total", "workers"]
    with profiling(demo, "n2", 8) as call:
        eventually(lambda: all(pauses(pid) > idle[pid] + 5 for pid in old), what="first reports")
        for pid in old:
            os.kill(pid, signal.SIGKILL)
        eventually(lambda: not demo.worker_pids("n2"), what="the workers' end")
        work.git("push", demo.url("n2", path), "HEAD:refs/heads/main")
        answer = call.result()
    workers = {process.pid: process for process in answer.processes if process.name == "worker"}
    assert old < workers.keys()
    new = workers[min(workers.keys() - old)]
    functions = {answer.frames[n].function for stack in new.stacks for n in stack.frames}
    assert "(start of the process)" in functions
    assert path not in str(answer)
    assert process_figures(demo, "n2")["process_cpu_seconds_total", "workers"] > counted


def test_profile_shows_the_functions_of_a_worker_that_verifies_pushes(demo, work, path):
    """A worker is a fork, so its main thread's id is not the one that it was started with."""
    work.commit("First", {"file": bytes(60_000_000)})  # quick to send, and slow to verify
    work.git("repack", "-adq")
    pushes = (f"{path}-{number}" for number in itertools.count())

    def has_functions():
        with profiling(demo, "n2", 1) as call:
            while not call.done():
                work.git("push", demo.url("n2", next(pushes)), "HEAD:refs/heads/main")
        answer = call.result()

        stacks = (s for one in answer.processes if one.name == "worker" for s in one.stacks)
        files = {answer.frames[number].file for stack in stacks for number in stack.frames}
        return any(file.endswith("storage/verify/ingest.py") for file in files)

    eventually(has_functions, what="a sample of a worker's function")


def test_a_second_profile_is_refused_until_the_first_ones_client_leaves(demo):
    ended = logged(demo, "n3", "profile has ended")
    with connect(demo, "n2") as client:
        with profiling(demo, "n3", 120) as call:
            with pytest.raises(quorepo.errors.ApiError, match="a profile of n3 is already running"):
                client.observation.profile("n3", duration_s=0.1)
            call.cancel()
        eventually(lambda: logged(demo, "n3", "profile has ended") > ended, what="the end")
        edge = demo.child_pid("n3", "edge")
        assert edge in {p.pid for p in client.observation.profile("n3", duration_s=0.1).processes}


@pytest.mark.parametrize(
    ("node", "duration_s", "message"),
    [("n9", 1, "no node 'n9'"), *(("n1", s, "0.1 to 120") for s in (-1, 121, float("nan")))],
)
def test_profile_request_with_an_unknown_node_or_invalid_duration_is_refused(
    demo, node, duration_s, message
):
    request = observation_pb2.ProfileRequest(node=node, duration_s=duration_s)
    with connect(demo, "n1") as client, pytest.raises(quorepo.errors.ApiError, match=message):
        client.call(request)


def test_every_process_has_metrics_and_all_metrics_are_documented(demo, work, path):
    work.commit("First")
    work.git("push", demo.url("n2", path), "HEAD:refs/heads/main")  # which starts a worker
    figures = process_figures(demo, "n2")
    for process in ("supervisor", "core", "edge", "archiver", "template", "workers"):
        assert figures["process_cpu_seconds_total", process] > 0
        assert figures["process_resident_memory_bytes", process] > 0
    page = (Path(__file__).resolve().parents[4] / "docs" / "metrics.md").read_text()
    listed = set(re.findall(r"^\| `(\w+)` \| (\w+) \|", page, re.MULTILINE))
    served = re.findall(r"^# TYPE (\w+) (\w+)$", demo.metrics("n2"), re.MULTILINE)
    assert len(served) > 100
    assert {each for each in served if not each[0].endswith("_created")} - listed == set()


def test_a_node_is_profiled_without_a_majority_and_with_a_core_that_hangs(demo):
    cores = [demo.child_pid(name, "core") for name in ("n2", "n3")]
    try:
        for core in cores:
            os.kill(core, signal.SIGSTOP)
        with connect(demo, "n1") as client:
            taken = client.observation.profile("n2", duration_s=0.3)
    finally:
        for core in cores:
            os.kill(core, signal.SIGCONT)
    processes = {process.name: process for process in taken.processes}
    assert processes["core"].pid == cores[0]
    assert processes["edge"].cpu_s > 0
