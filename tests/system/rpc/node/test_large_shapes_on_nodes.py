"""The calls that the core and the archiver serve cost in proportion, and never hold a loop."""

import contextlib
import functools

import pytest
from support.demo import Demo, free_base_port
from support.git import WorkTree, git
from support.nodes.membership import add_command, wait_until_waiting, wipe
from support.repositories.large_shapes import HELD_S_MAX, SHAPES, SIZES, add_tags, build, cpu_s
from support.waiting import PATIENCE_S, eventually

import quorepo

pytestmark = [pytest.mark.system, pytest.mark.slow]

# Logs the CPU time of each loop between two ticks. The metric of the lag would miss most stalls of
# 100 ms, with its two probes a second, and it counts the waiting for a busy machine too.
SITECUSTOMIZE = """
import sys, time
for process in {{"core_main", "edge_main"}} & {{one.split(".")[-1] for one in sys.orig_argv}}:
    import asyncio, uvloop
    log, run = open({log!r}, "a", buffering=1), uvloop.run
    def tick(last_s):
        now_s = time.thread_time()
        log.write(f"{{process}} {{now_s - last_s:.3f}}\\n")
        asyncio.get_running_loop().call_later(0.01, tick, now_s)
    async def ticking(main):
        tick(time.thread_time())
        return await main
    uvloop.run = lambda main: run(ticking(main))
"""


def store_files(demo, client, measure):
    def verified():
        nodes = client.cluster.verify().nodes
        return not any(node.running for node in nodes) and nodes

    with measure("BackupNow"):
        client.backup.now(base=True)
    with measure("Verify"):
        client.cluster.verify(start=True)
        for node in eventually(verified, what="verified"):
            assert node.packs_checked >= len(SHAPES)
    with measure("EvictRepository"):
        client.tier.enable()
        for shape in SHAPES:
            assert [one.evicted_bytes > 0 for one in client.tier.evict(shape)] == [True] * 3


def change_members(demo, _client, measure):
    def refs(node):
        return [git("ls-remote", demo.url(node, shape)).stdout for shape in SHAPES]

    demo.prepare("n4")
    demo.restart("n4")
    wait_until_waiting(demo, "n4", "n1")
    with measure("AddNode"):
        demo.cli(*add_command(demo, "n4"))
        demo.wait_until_serving("n4")

    demo.kill("n3")
    wipe(demo, "n3")
    demo.restart("n3", QUOREPO_CLUSTER__REJOIN_EMPTY="false")
    replace = functools.partial(demo.cli, "node", "replace", "n3", "--yes")
    eventually(lambda: replace("--dry-run", check=False).returncode == 0, what="n3 waits")
    with measure("ReplaceNode"):
        replace()
        demo.wait_until_serving("n3")
    assert refs("n1") == refs("n3") == refs("n4")


# Two clusters, because an eviction waits a minute for the packs of a snapshot that was just sent.
@pytest.mark.parametrize("run_calls", [store_files, change_members])
def test_call_costs_grow_linearly_and_no_event_loop_is_blocked(tmp_path, monkeypatch, run_calls):
    log, costs, held = tmp_path / "ticks", {}, {}
    (tmp_path / "sitecustomize.py").write_text(SITECUSTOMIZE.format(log=str(log)))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))

    @contextlib.contextmanager
    def measure(name):
        for node in demo.nodes:  # an edge that starts imports its code on the loop
            eventually(functools.partial(listens, demo, node), what=f"the edge of {node}")
        pids = [node.pid for node in demo.nodes.values()]
        log.write_text("")
        start_s = sum(map(cpu_s, pids))
        yield
        costs.setdefault(name, []).append(round(sum(map(cpu_s, pids)) - start_s, 2))
        ticks = [line.split() for line in log.read_text().splitlines()]
        for process in ("core_main", "edge_main"):
            held[name, process, size] = max(float(s) for one, s in ticks if one == process)

    for size in SIZES:
        folder = tmp_path / str(size)
        folder.mkdir()
        for store in ("BACKUP", "TIER"):
            monkeypatch.setenv(f"QUOREPO_{store}__URL", (folder / store).as_uri())
        with (
            Demo(folder / "demo", base_port=free_base_port(4)) as demo,
            quorepo.Client(demo.nodes["n1"].grpc, token=demo.token, timeout_s=PATIENCE_S) as client,
        ):
            with measure("git push"):
                for shape, commits in SHAPES.items():
                    work = WorkTree(folder / shape)
                    build(work, *commits(size))
                    work.git("push", demo.url("n1", shape), "main")
                add_tags(client, "tags", size)
            run_calls(demo, client, measure)
    print(f"CPU seconds: {costs}\nlongest turns: {held}")
    assert {key: held_s for key, held_s in held.items() if held_s > HELD_S_MAX} == {}
    assert {name: cost for name, cost in costs.items() if cost[1] > 10 * cost[0] + 1.5} == {}


def listens(demo, node):
    return demo.cli("status", node=node, check=False).returncode == 0
