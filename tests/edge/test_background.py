"""A background job never ends in silence: it is tried again, counted, and named by health."""

import asyncio
import dataclasses
import datetime
import logging
import operator
import os
import tempfile
import time

import pytest
from support.edge import TOKEN
from support.grpc_api import serving_api
from support.peer_certificates import authority, now
from support.waiting import eventually

from quorepo.cluster.peer.authority import issue_listener_certificate
from quorepo.cluster.state.changes import Changes
from quorepo.rpc.config.listener_config import ListenerTls
from quorepo.rpc.edge import background
from quorepo.rpc.edge.access import users_file
from quorepo.rpc.edge.access.tls import ListenerCertificate
from quorepo.rpc.edge.audit.audit_entries import Entry
from quorepo.rpc.edge.audit.trail import AuditTrail
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.config_watch import ConfigWatch
from quorepo.rpc.edge.core_client.rejections import NotDue
from quorepo.rpc.edge.maintenance import derivation
from quorepo.storage.disk.schedules import Schedule
from quorepo.storage.errors import FatalError, Unavailable, WorkerBug

FAILURES = "quorepo_background_job_failures_total"
SUCCESS = "quorepo_background_job_success_timestamp_seconds"


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    storage = {"history_retention_s": 400 * 86400}  # so that the edge has all jobs
    with serving_api(tmp_path_factory.mktemp("node") / "data", storage=storage) as api:
        yield api


@pytest.fixture
def node(api, monkeypatch):
    monkeypatch.setattr(background, "_BACKOFF_S_MIN", 0.01)
    monkeypatch.setattr(background, "_BACKOFF_S_MAX", 0.08)
    return api.under_test


@pytest.fixture
def fatal(node, monkeypatch):
    """The errors that would have ended the process."""
    errors = []
    monkeypatch.setattr(node.edge.base.job_runner, "on_fatal", errors.append)
    return errors


def sample(node, metric, job):
    return node.edge.base.metrics.registry.get_sample_value(metric, {"name": job.name})


def failing_first(job, *errors):
    """The same job without its pauses, whose first steps raise these errors; None: a real step."""
    left = list(errors)

    async def step():
        if left and (error := left.pop(0)) is not None:
            raise error
        return await job.step()

    return dataclasses.replace(job, step=step, interval_s=0.01, schedule=None), left


async def nothing():
    pass


def lines(caplog, job):
    own = [one for one in caplog.records if one.name == background.__name__]
    return [one for one in own if one.fields["name"] == job.name]


def jobs_of_the_process(edge, folder):
    """Those that edge_main.py and the gRPC server add to the edge's own."""
    issued = issue_listener_certificate(authority(), ["localhost"], now(), datetime.timedelta(30))
    for name, content in (("certificate", issued.certificate_pem), ("key", issued.key_pem)):
        (folder / name).touch(0o600)
        (folder / name).write_bytes(content)
    tls = ListenerTls(certificate_file=folder / "certificate", key_file=folder / "key")
    return [
        ListenerCertificate("http", tls, edge.config.cluster.tls, (), edge.base.metrics).job(),
        ConfigWatch(
            edge.checks.fsck, edge.base.metrics, edge.config, folder / "quorepo.toml"
        ).job(),
        # Under another name, because the server that runs has this job too.
        dataclasses.replace(edge.grpc_server("127.0.0.1:1")._readiness_job(), name="readiness 2"),
    ]


def test_each_job_works_again_after_a_failure(node, fatal, monkeypatch, tmp_path):
    monkeypatch.setattr(derivation, "_PAUSE_S", 0.01)

    async def all_jobs():
        return [*node.edge.jobs(), *jobs_of_the_process(node.edge, tmp_path)]

    jobs = [failing_first(job, ZeroDivisionError())[0] for job in node.do(all_jobs())]
    assert {"file of users", "history", "webhooks", "short merges"} < {job.name for job in jobs}
    began = time.time()
    with node.running(*jobs):
        for job in jobs:
            eventually(lambda job=job: sample(node, SUCCESS, job) > began, what=job.name)
    assert {job.name: sample(node, FAILURES, job) for job in jobs} == {j.name: 1 for j in jobs}
    assert fatal == []


def test_a_failure_of_a_vital_job_ends_the_process(node, fatal):
    for job in node.edge.vital_jobs():
        fatal.clear()
        with node.running(failing_first(job, Unavailable("no state"), ZeroDivisionError())[0]):
            eventually(lambda: fatal)
        assert list(map(str, fatal)) == [
            f"the background job {job.name!r} failed: ZeroDivisionError()"
        ]


def test_a_fatal_error_of_any_job_ends_the_process(node, fatal):
    error = FatalError("the disk fails")
    group = BaseExceptionGroup("", [Unavailable("no leader"), error])
    with node.running(failing_first(BackgroundJob("disk", nothing, 0), group)[0]):
        assert eventually(lambda: fatal) == [error]


@pytest.mark.parametrize(
    "error",
    [
        asyncio.CancelledError(),
        ExceptionGroup("", [Unavailable("no leader"), KeyError()]),
        WorkerBug("KeyError"),
        ExceptionGroup("", [Unavailable("no leader"), WorkerBug("KeyError")]),
    ],
    ids=[
        "what it waits for is cancelled",
        "a bug beside a wait",
        "a bug in a worker",
        "that beside a wait",
    ],
)
def test_unexpected_exception_or_exception_group_in_a_step_counts_as_a_failure(
    node, request, error
):
    job, _ = failing_first(BackgroundJob(request.node.name, nothing, 0), error)
    with node.running(job):
        eventually(lambda: sample(node, SUCCESS, job))
    assert sample(node, FAILURES, job) == 1


def test_health_names_a_job_while_it_keeps_failing(node, client, caplog):
    divisors = [0]

    async def divide():
        return 1 / divisors[0]

    def problems():
        found = node.do(node.edge.health.health_watch.check()).assessment.problems
        return [problem.what for problem in found if problem.kind == "job_failing"]

    job = BackgroundJob("sums", divide, 0.01)
    with node.running(job):
        [what] = eventually(problems)
        assert what.endswith("on n1, so their work is not done there: sums")
        assert client.cluster.status().nodes[0].failing_jobs == ("sums",)
        eventually(lambda: job.backoff_s == 0.08, what="the longest backoff")
        [line] = lines(caplog, job)
        assert (line.levelno, line.exc_info[0]) == (logging.ERROR, ZeroDivisionError)
        divisors[0] = 1
        eventually(lambda: not problems())


@pytest.mark.parametrize("error", [Unavailable("no state yet"), NotDue("not yet")], ids=repr)
def test_transient_error_is_logged_once_while_it_lasts_and_not_counted_as_a_failure(
    node, caplog, error
):
    job, left = failing_first(
        node.edge.maintenance.expiry.job(), error, error, error, None, error, error, None
    )
    with caplog.at_level(logging.INFO), node.running(job):
        failures = sample(node, FAILURES, job)
        eventually(lambda: not left)
    assert [(one.levelno, one.fields["error"]) for one in lines(caplog, job)] == [
        (logging.INFO, str(error))
    ] * 2
    assert sample(node, FAILURES, job) == failures


def test_removed_token_is_revoked_even_if_the_first_read_of_the_file_fails(
    node, tmp_path, monkeypatch
):
    path = tmp_path / "tokens"
    path.touch(0o600)
    path.write_text(f'admin = "{TOKEN}"\n')
    file = users_file.UsersFile(path, users_file.FileUsers({"admin": TOKEN, "gone": "x" * 20}))
    errors, load = [MemoryError()], users_file.load_users

    def load_or_fail(path):
        if errors:
            raise errors.pop()
        return load(path)

    monkeypatch.setattr(users_file, "load_users", load_or_fail)
    with node.running(dataclasses.replace(file.job(), interval_s=0.01)):
        eventually(lambda: list(file.users.roles) == ["admin"])
    assert not errors


def test_users_file_is_reloaded_even_if_its_size_and_mtime_are_unchanged(node, tmp_path):
    path = tmp_path / "tokens"
    path.touch(0o600)
    file = users_file.UsersFile(path, users_file.FileUsers({"admin": TOKEN}))
    with node.running(dataclasses.replace(file.job(), interval_s=0.05)):
        for name in ("old", "new"):
            path.write_text(f'{name} = "{TOKEN}"\n')
            os.utime(path, (0, 0))
            eventually(lambda name=name: list(file.users.roles) == [name])


def failing(node):
    async def ask():
        return node.edge.base.job_runner.failing()

    return node.do(ask())


def test_hung_job_is_logged_and_listed_as_failing_until_it_resumes(node, fatal, caplog):
    released = asyncio.Event()
    job = BackgroundJob(
        "stuck", released.wait, 3600, starts_immediately=True, is_vital=True, hangs_after_s=0.01
    )
    with node.running(job):
        assert eventually(lambda: failing(node)) == failing(node) == ["stuck"]
        assert [one.fields["error"] for one in lines(caplog, job)] == ["it hangs for over 0.01 s"]
        node.loop.call_soon_threadsafe(released.set)
        eventually(lambda: 0 < job.succeeded_at < time.time() - 0.02)
        assert failing(node) == fatal == []  # the pause between two steps is no hang


def test_audit_write_failure_is_reported_but_not_fatal(node, fatal, tmp_path):
    (folder := tmp_path / "audit").touch()
    trail = AuditTrail(folder, 2**20, node.edge.replica.disk, node.edge.base.clock.now_ms)
    trail.reads.count(Entry(action="fetch"))
    with node.running(dataclasses.replace(trail.job(), interval_s=0.01)):
        assert eventually(lambda: failing(node)) == ["audit"]
        folder.unlink()
        eventually(lambda: not failing(node))
    assert fatal == []


def test_leader_only_job_runs_only_on_the_leader(node):
    taken = []

    def job(group):
        async def step():
            taken.append(group)

        return BackgroundJob(f"of group {group}", step, 0.01, leader_of=group)

    led, other = job(1), job(7)
    with node.running(led, other):
        eventually(lambda: taken and sample(node, SUCCESS, other))
    assert set(taken) == {1}


def test_shutdown_stops_writing_jobs_first_and_the_others_in_reverse_start_order(node):
    closed = []

    def job(name, **how):
        async def close():
            closed.append(name)

        return BackgroundJob(name, nothing, 0.01, close=close, **how)

    with node.running(job("first"), job("writes", stops_first=True), job("last")):
        node.loop.call_soon_threadsafe(node.edge.base.job_runner.begin_stop)
        assert eventually(lambda: closed) == ["writes"]
    assert closed == ["writes", "last", "first"]


@pytest.mark.parametrize("part", ["maintenance.expiry", "webhooks.dispatch", "mirrors.runner"])
def test_an_idle_job_reads_no_state_until_the_next_change(node, part, monkeypatch):
    edge, looks = node.edge, []
    in_thread = edge.replica.states.in_thread

    def noted(read):
        looks.append(time.monotonic())
        return in_thread(read)

    def rests():
        return looks and time.monotonic() > looks[-1] + 0.3  # many of the job's pauses

    with tempfile.TemporaryFile() as file:
        changes = Changes(file.fileno())
    monkeypatch.setattr(edge.base.job_runner, "changes", changes)
    monkeypatch.setattr(edge.replica.states, "changes", changes)
    monkeypatch.setattr(edge.replica.states, "in_thread", noted)
    job = dataclasses.replace(operator.attrgetter(part)(edge).job(), interval_s=0.01)
    with node.running(job):
        eventually(rests, timeout_s=15, what="a rest")
        rested = time.time()
        eventually(lambda: sample(node, SUCCESS, job) > rested, what="a rest counts as a success")
        looks.clear()
        changes.increment()
        eventually(lambda: looks, what="a look after the change")


def test_health_names_an_overdue_job_until_it_has_run(node, client):
    data_dir, runs = node.edge.config.node.data_dir, []
    for name in "weekly", "tier-check", "comparison":  # the node no longer has the last two
        Schedule(data_dir, name, 7 * 86400, clock=lambda: time.time() - 8 * 86400).start()

    def problems():
        node.do(node.edge.health.node_reports.job().step())
        found = node.do(node.edge.health.health_watch.check()).assessment.problems
        return [problem.what for problem in found if problem.kind == "job_overdue"]

    async def step():
        runs.append(1)

    assert problems() == ["periodic jobs are overdue on n1: weekly"]
    assert client.cluster.status().nodes[0].overdue_jobs == ("weekly",)
    for _start in range(2):
        job = BackgroundJob("weekly", step, 0.01, schedule=Schedule(data_dir, "weekly", 7 * 86400))
        with node.running(job):
            eventually(lambda job=job: job.succeeded_at)
    assert (runs, problems()) == ([1], [])
