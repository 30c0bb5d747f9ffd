"""A sick leader that still sends heartbeats hands over, and health says why."""

import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.demo import Demo, standing_still
from support.nodes.membership import lead, readyz
from support.nodes.slow_disks import SlowDisks
from support.waiting import eventually

import quorepo

pytestmark = pytest.mark.system
needs_compiler = pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")

# No election may do the handover's work.
CALM = ("election_timeout_s_min=3", "election_timeout_s_max=4", "leader_fallback_timeout_s=8")


@pytest.fixture(scope="module")
def disks(tmp_path_factory, pytestconfig):
    """Only the slow tests have them, because `make test` must not need a C compiler."""
    if pytestconfig.getoption("--slow") and shutil.which("cc"):
        return SlowDisks(tmp_path_factory.mktemp("unfit") / "disks")
    return None


@pytest.fixture(scope="module")
def demo(tmp_path_factory, pytestconfig, disks):
    folder = tmp_path_factory.mktemp("unfit")
    settings = [f"raft.{one}" for one in CALM]
    if pytestconfig.getoption("--slow"):  # only a slow test needs archivers
        settings.append(f"backup.url={(folder / 'archive').as_uri()}")
    demo = Demo(folder / "demo", *(word for one in settings for word in ("--set", one)))
    if disks:
        demo.environment |= disks.environment
    with demo:
        yield demo


def groups(demo, ask):
    with quorepo.Client([demo.nodes[ask].grpc], token=demo.token) as client:
        return client.cluster.status().groups


def await_handover(demo, sick, ask, words):
    eventually(
        lambda: not {sick, ""} & {one.leader for one in groups(demo, ask)}, what="a handover"
    )
    eventually(lambda: words in demo.cli("cluster", "health", node=ask, check=False).stdout)


@pytest.mark.slow
@needs_compiler
def test_leader_with_a_slow_disk_transfers_leadership_unless_all_disks_are_slow(demo, disks):
    lead(demo, "n1", ask="n2")
    with disks.slow(demo.nodes["n1"].data_dir, 0.25):
        await_handover(demo, "n1", "n2", "the disk of n1 takes")
        assert 'quorepo_unfit{sign="disk_slow"} 1' in demo.metrics("n1")
        assert "quorepo_unfit_handovers_total 2" in demo.metrics("n1")

    terms = [one.term for one in groups(demo, "n2")]
    with disks.slow(demo.directory, 0.25):
        ends = time.monotonic() + 25  # longer than a handover takes
        while time.monotonic() < ends:
            assert [one.term for one in groups(demo, "n2")] == terms
            time.sleep(2)


@pytest.mark.slow
@needs_compiler
def test_leader_with_a_stalled_disk_transfers_leadership(demo, disks):
    lead(demo, "n3", ask="n2")
    with disks.slow(demo.nodes["n3"].data_dir / "disk-probe", 3.5):  # Raft itself notices nothing
        await_handover(demo, "n3", "n2", "the disk of n3")


@pytest.mark.slow
@needs_compiler
def test_when_all_disks_stall_the_leader_stays_and_some_nodes_remain_ready(demo, disks, work):
    work.commit("first")
    work.git("push", demo.url("n1", "stalled"), "main")
    terms = [one.term for one in groups(demo, "n2")]

    def is_stalled(name):
        return readyz(demo, name) == (503, "not ready: its disk hangs\n")

    with disks.hung(demo.directory / "*/disk-probe"):
        eventually(lambda: all(map(is_stalled, demo.nodes)))
        eventually(
            lambda: all(readyz(demo, name, "?service=best")[0] == 200 for name in demo.nodes)
        )
        ends = time.monotonic() + 20  # longer than a handover takes
        while time.monotonic() < ends:
            for name in demo.nodes:
                assert readyz(demo, name, "?service=best")[0] == 200
                assert "refs/heads/main" in work.git("ls-remote", demo.url(name, "stalled")).stdout
            time.sleep(1)
    eventually(lambda: not any(map(is_stalled, demo.nodes)))
    assert [one.term for one in groups(demo, "n2")] == terms


@pytest.mark.slow
@needs_compiler
def test_large_pushes_continue_while_the_leaders_pack_writes_hang(demo, disks, work):
    lead(demo, "n2", ask="n1")
    work.commit("large", {"noise": os.urandom(2_000_000)})
    packs = demo.nodes["n2"].data_dir / "*/quarantine/stage-"
    with ThreadPoolExecutor(1) as pool, disks.hung(packs):
        first = pool.submit(work.git, "push", demo.url("n1", "first"), "main", check=False)
        await_handover(demo, "n2", "n1", "a pack write hangs on n2")
        assert readyz(demo, "n2")[0] == 503

        work.commit("larger", {"noise": os.urandom(2_000_000)})
        work.git("push", demo.url("n1", "second"), "main")
        first.result()
    eventually(lambda: readyz(demo, "n2")[0] == 200)


@pytest.mark.parametrize(
    ("sick", "process", "words"),
    [
        ("n3", "edge", "the edge process of n3"),
        pytest.param("n1", "archiver", "the archiver of n1", marks=pytest.mark.slow),
    ],
)
def test_leader_with_a_hung_process_transfers_leadership(demo, sick, process, words):
    lead(demo, sick, ask="n2")
    with standing_still([demo.child_pid(sick, process)]):
        await_handover(demo, sick, "n2", words)


@pytest.mark.slow
def test_leader_with_stalled_workers_transfers_leadership_and_is_not_ready(demo, work, path):
    work.commit("first")
    work.git("push", "--quiet", demo.url("n2", path), "main")  # which starts a worker
    lead(demo, "n2", ask="n1")
    with standing_still(list(demo.worker_pids("n2"))):
        await_handover(demo, "n2", "n1", "the worker processes of n2")
        assert readyz(demo, "n2") == (503, "not ready: its workers hang\n")
    eventually(lambda: readyz(demo, "n2")[0] == 200)
