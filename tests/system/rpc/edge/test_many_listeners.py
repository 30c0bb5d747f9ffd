"""Watchers and webhooks on real nodes: their cost at full size, and a snapshot under them."""

import contextlib
import itertools
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from support.demo import Demo
from support.repositories.large_shapes import cpu_s
from support.waiting import eventually
from support.webhook_receiver import SECRET, receiving

import quorepo
from quorepo.cluster.state.sums.head import drop_sums
from quorepo.v1.event_pb2 import WatchRequest
from quorepo.v1.event_pb2_grpc import EventServiceStub

ALLOWED = ("--set=callbacks.allow_http=true", "--set=callbacks.allow_private=true")


def client_of(demo, node="n1"):
    return quorepo.Client(
        demo.nodes[node].grpc, token=demo.token, timeout_s=120, attempt_timeout_s=120
    )


def watch(channel, token, path):
    login = [("authorization", f"Bearer {token}")]
    call = EventServiceStub(channel).Watch(
        WatchRequest(repository=path), metadata=login, timeout=900
    )
    next(call)
    return call


def events(call):
    return (message.event for message in call if message.HasField("event"))


@pytest.fixture
def sites(tmp_path):
    """Two nodes that are measured in turns, so that the machine's load affects both alike."""
    with (
        Demo(tmp_path / "plain", *ALLOWED, nodes=1) as plain,
        Demo(tmp_path / "full", *ALLOWED, nodes=1) as full,
    ):
        yield plain, full


def compare(sites, action, period_s):
    """Returns the ratio of an action's CPU times without the idle load, and the added idle load."""

    def spent(step, count_min=0):
        before, began, count = [cpu_s(site.nodes["n1"].pid) for site in sites], time.monotonic(), 0
        while (took := time.monotonic() - began) < period_s or count < count_min:
            for site in sites:
                if step is None:
                    time.sleep(0.1)
                else:
                    step(site)
            count += 1
        used = [cpu_s(site.nodes["n1"].pid) - at for site, at in zip(sites, before, strict=True)]
        return [each / took for each in used], count / took

    spent(action)  # warms up, and lets the first checks of rights pass
    (busy, rate), (idle, _) = spent(action, 60), spent(None)
    costs = [1000 * (one - other) / rate for one, other in zip(busy, idle, strict=True)]
    for name, cost, share in zip(("without", "with"), costs, idle, strict=True):
        print(f"{name}: {cost:.1f} ms each at {rate:.0f}/s; idle {share:.1%} of a core")
    return costs[1] / costs[0], idle[1] - idle[0]


@pytest.mark.slow
@pytest.mark.parametrize("heartbeat_s", [3600, 10])
def test_5000_idle_watchers_add_little_to_a_push(sites, work, heartbeat_s):
    def push(site, path="busy"):
        work.git("commit", "--quiet", "--allow-empty", "--message", "next")
        work.git("push", "--quiet", site.url("n1", path), "HEAD:refs/heads/main")

    sites[1].kill("n1")
    sites[1].restart("n1", QUOREPO_API__WATCH_HEARTBEAT_S=str(heartbeat_s))
    sites[1].wait_until_serving("n1")
    for site in sites:
        push(site, "team/quiet")
        with client_of(site) as client:
            token = client.users.add("ada").token
            site.cli("access", "grant", "ada", "read", "team/")
    with grpc.insecure_channel(site.nodes["n1"].grpc) as channel, ThreadPoolExecutor(16) as pool:
        calls = list(pool.map(lambda path: watch(channel, token, path), ["team/quiet", ""] * 2500))
        ratio, _ = compare(sites, push, 10)
        push(site, "team/quiet")
        assert {next(events(call)).path for call in calls} == {"team/quiet"}
    assert ratio <= 1.2


@pytest.mark.slow
def test_other_requests_pass_while_5000_watchers_of_one_repository_get_events(tmp_path):
    """A wait is counted in the node's CPU time, which does not depend on the machine's load."""
    with (
        Demo(tmp_path / "demo", nodes=1) as demo,
        client_of(demo) as client,
        grpc.insecure_channel(demo.nodes["n1"].grpc) as channel,
        ThreadPoolExecutor(16) as pool,
    ):
        client.repositories.create("app")
        token = client.users.add("ada").token
        demo.cli("access", "grant", "ada", "read", "app")
        calls = list(pool.map(lambda _: watch(channel, token, "app"), range(5000)))
        waits_s, pid = [], demo.nodes["n1"].pid

        def measure(request):
            before_s = cpu_s(pid)
            request()
            waits_s.append(cpu_s(pid) - before_s)

        for number in range(3):
            measure(lambda n=number: client.repositories.update("app", description=f"{n}"))
        received = pool.submit(
            lambda: {
                tuple(event.revision.counter for event in itertools.islice(events(call), 3))
                for call in calls
            }
        )
        while not received.done():
            measure(lambda: client.repositories.get("app"))
    print(f"the longest of {len(waits_s)} requests waited {max(waits_s):.2f} s")
    assert received.result() == {(1, 2, 3)}
    assert max(waits_s) <= 1


@pytest.mark.slow
def test_10000_idle_webhooks_barely_slow_repository_creation(sites):
    with client_of(sites[0]) as plain, client_of(sites[1]) as full, receiving() as receiver:
        clients, numbers = dict(zip(sites, (plain, full), strict=True)), itertools.count()
        plain.users.add("ada")

        def add(number):
            full.webhooks.add(f"team{number}/", receiver.url, secret=SECRET, events=["repository"])

        add(0)
        sites[1].kill("n1")
        [file] = sites[1].directory.glob("**/groups/0/**/*.sqlite3")
        with contextlib.closing(sqlite3.connect(file)) as state, state:
            drop_sums(state)
            state.executemany(
                "INSERT INTO policies SELECT kind, ?, ?, record FROM policies"
                " WHERE kind = 'webhook' AND scope = 'team0/'",
                [(f"team{number}/", f"{number:012}") for number in range(1, 10_000)],
            )
        sites[1].restart("n1")
        sites[1].wait_until_serving("n1")
        add(10_000)
        ratio, idle = compare(
            sites, lambda site: clients[site].repositories.create(f"other/{next(numbers)}"), 30
        )
        full.repositories.create("team77/app")
        assert receiver.wait(1)[0].body["repository"]["full_name"] == "team77/app"
    assert ratio <= 1.2
    assert idle < 0.05


def test_watcher_on_a_node_that_catches_up_by_raft_snapshot_misses_no_event(tmp_path):
    short_log = ("--set=raft.compaction_entries_min=8", "--set=raft.trailing_entries=2")
    with Demo(tmp_path / "demo", *short_log) as demo:
        away = min(set(demo.nodes) - {demo.leader(0), leader := demo.leader(1)})
        with (
            client_of(demo, leader) as client,
            grpc.insecure_channel(demo.nodes[away].grpc) as channel,
        ):
            client.repositories.create("app")
            call = watch(channel, demo.token, "app")
            installed = 'snapshots_total{action="received",group="1",outcome="installed"} 1'
            with demo.frozen(away):
                for number in range(150):
                    client.repositories.create(f"other/{number}")
                    if number == 100:
                        client.repositories.rename("app", "moved")
                        client.repositories.delete("moved")
            eventually(lambda: installed in demo.metrics(away))
            renamed, deleted = itertools.islice(events(call), 2)
    assert (renamed.new_path, deleted.kind) == ("moved", deleted.KIND_REPOSITORY_DELETED)
