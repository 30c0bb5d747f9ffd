"""A slow request names the seconds of its phases, in the log and to a pusher who asks."""

import asyncio
import contextlib
import json
import logging
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.callbacks import NO, SECRET, YES, serving_hook
from support.edge import TOKEN
from support.git import WorkTree, clone
from support.grpc_api import serving_api
from support.lfs_http import Lfs
from support.ssh import make_key, with_key
from support.waiting import eventually

import quorepo
from quorepo.rpc.edge.request.phases import Phase, Phases, RequestSummary, current_phases
from quorepo.rpc.edge.request.timings import Timings
from quorepo.rpc.edge.writes.transaction_gate import _turn
from quorepo.storage.workers.shares import Slots
from quorepo.types import RefUpdate
from quorepo.v1 import event_pb2

DELAY_S = 0.2  # of the part that a test makes slow


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    """An edge for which every request is slow."""
    folder = tmp_path_factory.mktemp("node")
    make_key(folder / "host")
    key = json.dumps(make_key(folder / "key"))
    (folder / "tokens.toml").touch(mode=0o600)
    (folder / "tokens.toml").write_text(f'boss = {{ role = "admin", ssh_keys = [{key}] }}')
    with serving_api(
        folder / "data",
        log={"slow_s": 0},
        ssh={"host_key_files": [folder / "host"]},
        callbacks={"allow_http": True, "allow_private": True},
        workers={"count": 1},
    ) as api:
        api.ssh_environment = with_key(folder / "key")
        yield api


@pytest.fixture
def lines(caplog):
    """Waits for the fields of so many lines with phases that have these values."""
    caplog.set_level(logging.INFO)

    def lines(count=1, having="other", **values):
        def found():
            every = [getattr(record, "fields", {}) for record in list(caplog.records)]
            every = [f for f in every if having in f.get("phases", ())]
            every = [f for f in every if all(f.get(key) == values[key] for key in values)]
            return every if len(every) >= count else None

        every = eventually(found, what=f"lines with {values}")
        for line in every:
            assert sum(line["phases"].values()) == pytest.approx(line["seconds"], abs=DELAY_S / 2)
        return every

    return lines


def table_of(pushed):
    rows = re.findall(r"remote: +(\w+) +([\d.]+) s", pushed.stderr)
    return {name: float(seconds) for name, seconds in rows}


def observed(api, kind, phase):
    registry = api.under_test.edge.base.metrics.registry
    return registry.get_sample_value(f"quorepo_{kind}_phase_seconds_sum", {"phase": phase}) or 0


@contextlib.contextmanager
def worker_taken(server):
    """The only worker seems busy until a job has waited for DELAY_S. Gives the wait for that."""
    pool = server.edge.pools.workers
    worker = server.do(pool._acquire(""))

    async def release():
        await asyncio.sleep(DELAY_S)
        pool._release(worker)

    try:
        yield lambda: eventually(lambda: pool.queued, what="a job waits")
    finally:
        server.do(release())


@pytest.mark.parametrize(("via", "answer"), [("http", YES), ("ssh", NO)])
def test_push_timings_show_a_slow_callback_whether_or_not_it_is_refused(
    api, client, work, team, lines, via, answer
):
    server, path = api.under_test, f"{team}/app"
    url = server.url(path) if via == "http" else f"ssh://git@{server.edge.config.listen.ssh}/{path}"
    work.commit("first")
    before_s = observed(api, "push", "callback"), observed(api, "push", "commit")

    def has_waited():
        contexts = list(server.edge.access.guard.contexts)
        return any(ctx.phases.seconds().get("callback", 0) >= DELAY_S for ctx in contexts)

    with serving_hook() as hook:
        hook.answer = lambda asked: eventually(has_waited) and answer
        client.callbacks.set(f"{team}/", hook.url, secret=SECRET, timeout_s=60)
        pushed = work.git(
            "push", "-q", "-o", "timing", url, "main", check=False, environment=api.ssh_environment
        )
    assert (pushed.returncode == 0) == (answer is YES), pushed.stderr
    assert hook.asked[0]["push_options"] == ["timing"]
    table = table_of(pushed)
    assert table.pop("total") == pytest.approx(sum(table.values()), abs=0.01)
    [line] = lines(having="callback", path=path, via=via)
    assert f"timing of request {line['request']}:" in pushed.stderr
    for phases in (table, line["phases"]):
        assert phases["callback"] >= DELAY_S
        assert {"confirm", "receive", "check", "verify", "commit"} <= set(phases)
    # The histogram's commit includes the callback, as it did in earlier releases.
    assert observed(api, "push", "callback") >= before_s[0] + DELAY_S
    assert observed(api, "push", "commit") >= before_s[1] + DELAY_S


def test_each_push_in_a_batch_reports_its_wait_for_the_worker(
    api, work, path, lines, tmp_path, monkeypatch
):
    server = api.under_test
    work.commit("first")
    assert not table_of(work.git("push", server.url(path), "main"))
    trees = [WorkTree(tmp_path / name, branch=name) for name in ("a", "b")]
    batches = server.edge.checks.verifier._batches
    start, held = batches._start, []
    monkeypatch.setattr(batches, "_start", held.append)
    with ThreadPoolExecutor() as threads, worker_taken(server) as job_waits:
        for tree in trees:
            tree.commit(tree.path.name)
            threads.submit(tree.git, "push", server.url(path), "HEAD")
        eventually(lambda: held and len(batches._waiting[held[0]]) == 2, what="both wait")
        monkeypatch.undo()
        server.loop.call_soon_threadsafe(start, held[0])
        job_waits()
        assert server.edge.pools.workers.queued == 1
    for line in lines(2, having="queue", path=path, outcome="applied"):
        assert line["phases"]["queue"] >= DELAY_S
    assert observed(api, "push", "queue") >= 2 * DELAY_S


def test_clone_timings_report_the_wait_for_a_worker(api, pushed, lines, tmp_path):
    with ThreadPoolExecutor() as threads, worker_taken(api.under_test) as job_waits:
        cloning = threads.submit(clone, api.under_test.url(pushed), tmp_path / "clone")
        job_waits()
    cloning.result()
    [line] = lines(having="pack", action="fetch", path=pushed, user="admin", outcome="ok")
    assert line["phases"]["queue"] >= DELAY_S
    for phase in ("negotiate", "queue", "pack", "send"):
        assert phase in line["phases"]
        assert observed(api, "fetch", phase) > 0


def test_api_calls_and_lfs_transfers_log_the_timings_of_their_phases(api, client, pushed, lines):
    tip = client.refs.get(pushed, "refs/heads/main").oid
    client.refs.update(pushed, [RefUpdate("refs/heads/new", tip, expected_oid=None)])
    lines(having="commit", via="grpc", path=pushed, outcome="applied")
    with pytest.raises(quorepo.errors.NotFound):
        client.repositories.get(f"{pushed}-none")
    lines(having="confirm", via="grpc", action="GetRepository", outcome="refused")
    lfs = Lfs(api.under_test.address, pushed, TOKEN)
    lfs.upload(b"content")
    lfs.download(b"content")
    lines(having="store", action="lfs_upload")
    lines(having="send", action="lfs_download")


def test_api_call_counts_its_wait_for_a_worker_slot_as_queue_time():
    async def phases_while_waiting():
        phases, walks = Phases(), Slots(1)
        current_phases.set([phases])

        async def walk():
            async with _turn(walks):
                return phases.current

        async with _turn(walks):
            second = asyncio.create_task(walk())
            await asyncio.sleep(0)
            waiting = phases.current
        return waiting, await second, walks.shares.taken

    assert asyncio.run(phases_while_waiting()) == ("queue", "other", 0)


def test_idle_watch_is_not_logged_as_slow(api, caplog):
    caplog.set_level(logging.INFO)
    request = event_pb2.WatchRequest()
    watch = api.events.Watch(request, metadata=(("authorization", f"Bearer {TOKEN}"),))
    contexts = api.under_test.edge.access.guard.contexts
    eventually(lambda: any(ctx.phases.current == "idle" for ctx in list(contexts)))
    watch.cancel()
    eventually(lambda: not contexts)
    assert not [r for r in caplog.records if "idle" in getattr(r, "fields", {}).get("phases", ())]


def spent(**seconds):
    phases = Phases()
    phases.spent.update(seconds)
    return phases


def read(action):
    return RequestSummary(action, "alice", "http", "127.0.0.1", "team/app", "", "ok", "")


@pytest.mark.parametrize(
    ("action", "seconds", "is_slow"),
    [
        ("fetch", {"pack": 1}, False),
        ("fetch", {"pack": 1, "send": 600}, True),
        ("lfs_download", {"wait": 1, "send": 600}, False),
        ("lfs_download", {"wait": 100, "send": 600}, True),
    ],
)
def test_slow_request_log_ignores_an_lfs_download_that_only_takes_long_to_send(
    caplog, action, seconds, is_slow
):
    caplog.set_level(logging.INFO)
    Timings(60, None).report(read(action), spent(**seconds), None)
    assert caplog.messages == ["slow request"] * is_slow


def test_slow_reads_do_not_flood_the_log(caplog):
    caplog.set_level(logging.INFO)
    timings = Timings(1, None)
    for _ in range(100):
        timings.report(read("fetch"), spent(queue=5), None)
    timings._minute_ends = 0
    timings.report(read("fetch"), spent(queue=5), None)
    assert len(caplog.records) == 61
    assert caplog.records[-1].fields["left_out"] == 40
    assert str(caplog.records[-1].fields["phases"]).startswith("queue:5.0000 other:0.")


async def test_overlapping_phases_are_not_timed_twice_and_at_most_64_steps_are_recorded():
    phases = Phases()
    current_phases.set((phases,))
    first, second = Phase("work"), Phase("send")
    for _ in range(1000):
        first.__enter__()
        second.__enter__()
        first.__exit__()
        assert phases.current == "send"
        second.__exit__()
    assert phases.current == "other"
    assert len(phases.steps) == 64
    assert sum(phases.seconds().values()) <= phases.age_s()
