"""`quorepo cluster check` passes on sound nodes, and fails behind proxies that misbehave."""

import contextlib
import http.client
import json
import os
import signal
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler

import pytest
from support.mock_server import MockServer
from support.nodes.shared_clusters import ssh_key

import quorepo
from quorepo.storage.git.protocol.pktline import FLUSH, encode

pytestmark = pytest.mark.any_cluster

ONLY_URL = ("--skip=http", "--skip=grpc")


@pytest.fixture
def demo(reused_cluster):
    return reused_cluster


@pytest.fixture
def client(demo):
    with quorepo.Client([one.grpc for one in demo.nodes.values()], token=demo.token) as client:
        yield client


def check(demo, *options):
    done = demo.cli("cluster", "check", "-o", "json", *options, check=False)
    assert demo.token not in done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    return done.returncode, json.loads(done.stdout)


@contextlib.contextmanager
def running(demo, *options):
    """Yields the command's process once it pushes; `path` is its repository."""
    with subprocess.Popen(
        [sys.executable, "-m", "quorepo", "cluster", "check", "-o", "json", *options],
        env={**os.environ, "QUOREPO_TOKEN": demo.token, "QUOREPO_ENDPOINT": demo.nodes["n1"].grpc},
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    ) as process:  # fmt: skip
        try:
            process.path = next(one for one in process.stderr if "scratch" in one).split()[-1]
            wait_until_all_push(process)
            yield process
        finally:
            process.kill()


def wait_until_all_push(process):
    next(line for line in process.stderr if "acknowledged" in line and "waiting" not in line)


def finish(process):
    printed, messages = process.communicate(timeout=120)
    assert "Traceback" not in messages
    return process.returncode, json.loads(printed), messages


@contextlib.contextmanager
def proxy(demo, answer):
    """Yields options for a proxy. `answer(path, body, forward)` gives status and body, or None."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            while "Transfer-Encoding" in self.headers:
                size = int(self.rfile.readline(), 16)
                body += self.rfile.read(size + 2)[:size]
                if not size:
                    break
            if answered := answer(self.path, body, lambda: self.forward(body)):
                self.send_response(answered[0])
                self.end_headers()
                self.wfile.write(answered[1])

        def do_POST(self):
            self.do_GET()

        def forward(self, body):
            node = http.client.HTTPConnection(demo.nodes["n2"].http.removeprefix("http://"))
            headers = {key: self.headers.get(key, "") for key in ("Authorization", "Content-Type")}
            with contextlib.closing(node):
                node.request(self.command, self.path, body or None, headers)
                response = node.getresponse()
                return response.status, response.read()

    with MockServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        try:
            yield f"--url=http://127.0.0.1:{server.server_port}", "--large-push=2MiB"
        finally:
            server.shutdown()


def at_the_first_small_push(fault):
    faults = [fault]

    def answer(path, body, forward):
        if faults and b" refs/heads/check-" in body[:200]:
            return faults.pop()(body, forward)
        return forward()

    return answer


def test_healthy_cluster_passes_at_every_listener_and_the_check_cleans_up(
    demo, client, monkeypatch, tmp_path, tmp_path_factory
):
    key = ssh_key(tmp_path_factory)
    monkeypatch.setenv(
        "GIT_SSH_COMMAND",
        f"ssh -F none -i {key} -oIdentityAgent=none -oUserKnownHostsFile={tmp_path}/hosts "
        "-oStrictHostKeyChecking=accept-new",
    )
    other = client.repositories.create("sound/other")
    with proxy(demo, lambda path, body, forward: forward()) as url:
        code, report = check(demo, "--ssh", "--folder=sound/", *url)
    assert (code, report["problems"], report["skipped"]) == (0, [], []), report
    assert [one["pushes"]["ok"] for one in report["listeners"]] == [3] * 10
    assert all(one["reads"]["ok"] for one in report["listeners"])
    assert report["large_pushes"][0]["reads"]["ok"] == 4
    assert [one.revision for one in client.repositories.list("sound/")] == [other.revision]
    assert report["repository"] not in [one.path for one in client.repositories.list_deleted()]


@pytest.mark.parametrize("service", ["git-upload-pack", "git-receive-pack"])
def test_refs_cached_by_a_proxy_are_reported_as_stale_and_not_as_lost(demo, service):
    cache = {}

    def answer(path, body, forward):
        return cache.setdefault(path, forward()) if f"?service={service}" in path else forward()

    with proxy(demo, answer) as url:
        code, report = check(demo, "--skip=grpc", *url)
    assert (code, report["lost_pushes"]) == (6, 0)
    assert [one["node"] for one in report["listeners"] if one["reads"]["stale"]] == [None]


def test_push_dropped_by_a_proxy_is_reported_as_lost_despite_later_pushes(demo):
    def acknowledge(body, forward):
        ref = body.partition(b"\0")[0].split()[-1]
        report = encode(b"unpack ok\n") + encode(b"ok %s\n" % ref) + FLUSH
        return 200, encode(b"\1" + report) + FLUSH

    with proxy(demo, at_the_first_small_push(acknowledge)) as url:
        code, report = check(demo, "--duration=3s", *ONLY_URL, *url)
    assert (code, report["lost_pushes"], report["stale_reads"]) == (6, 1, 0)


@pytest.mark.parametrize("arrives", [True, False])
def test_a_push_without_an_answer_is_unknown_and_not_lost(demo, arrives):
    def hang_up(body, forward):
        if arrives:
            forward()

    with proxy(demo, at_the_first_small_push(hang_up)) as url:
        code, report = check(demo, "--duration=4s", *ONLY_URL, *url)
    assert [report[f"{kind}_pushes"] for kind in ("unknown", "failed", "lost")] == [1, 0, 0]
    assert report["listeners"][0]["pushes"]["ok"] <= 3  # one push a second
    assert code == 0


def test_load_balancer_outage_longer_than_max_outage_fails_the_check(demo):
    refusals = [(503, b"")] * 3  # a second apart

    def answer(path, body, forward):
        return refusals.pop() if refusals and b" refs/heads/check-" in body[:200] else forward()

    with proxy(demo, answer) as url:
        code, report = check(demo, "--duration=5s", "--max-outage=1s", *ONLY_URL, *url)
    assert code == 6
    assert "exceeds --max-outage (1 s)" in report["problems"][-1]


def test_report_shows_a_proxy_size_limit_and_the_skipped_checks(demo):
    with proxy(demo, lambda _, body, send: (413, b"") if len(body) > 2**20 else send()) as url:
        done = demo.cli("cluster", "check", *ONLY_URL, *url, check=False)
    assert done.returncode == 6
    for words in (
        "(large): push: HTTP 413",
        "size limit",
        "1 failed, 0 with unknown",
        "pass --ssh",
    ):
        assert words in done.stdout


def test_a_refused_ssh_login_gets_advice(demo, monkeypatch):
    monkeypatch.setenv("GIT_SSH_COMMAND", "ssh -F none -oUserKnownHostsFile=/dev/null")
    code, report = check(demo, "--ssh", *ONLY_URL)
    assert (code, "known_hosts" in report["problems"][-1]) == (6, True)


@pytest.mark.parametrize("option", ["--folder=../x", "--large-push=2GiB"])
def test_wrong_option_is_a_usage_error_that_names_it(demo, option):
    done = demo.cli("cluster", "check", f"--url={demo.nodes['n1'].http}", option, check=False)
    assert (done.returncode, option.partition("=")[0] in done.stderr) == (2, True)
    assert "--url" not in done.stderr


def test_a_damaged_pack_fails_the_check(demo):
    def answer(path, body, forward):
        status, content = forward()
        return status, content.replace(b"PACK\0\0\0\2", b"PACK\0\0\0\3")

    with proxy(demo, answer) as url:
        code, report = check(demo, *ONLY_URL, *url)
    assert code == 6
    assert "wrong data" in report["problems"][0]


def test_a_run_that_can_check_nothing_does_not_pass(demo, client):
    done = demo.cli("cluster", "check", *ONLY_URL, check=False)
    assert (done.returncode, "nothing to check" in done.stderr) == (2, True)
    client.repositories.create("full/one")
    demo.cli("access", "rule", "set", "full/", "*", "--max-repositories=1")
    done = demo.cli("cluster", "check", "--folder=full", check=False)
    assert (done.returncode, "--folder" in done.stderr) == (1, True)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_check_reports_and_cleans_up(demo, client, number):
    with running(demo, "--duration=1h") as process:
        assert client.repositories.get(process.path).expire_time
        process.send_signal(number)
        code, report, _ = finish(process)
    assert (code, report["verdict"], report["lost_pushes"]) == (130, "interrupted", 0)
    assert not client.repositories.exists(process.path)


def test_cleanup_keeps_another_repository_created_at_the_checks_path(demo, client):
    with running(demo, "--duration=1h") as process:
        client.repositories.delete(process.path)
        next(line for line in process.stderr if "waiting" in line)
        other = client.repositories.create(process.path)  # so no push has recreated it
        next(process.stderr)
        process.terminate()
        _, report, _ = finish(process)
    assert (report["lost_pushes"], report["repository_removed"]) == (None, False)
    assert client.repositories.get(process.path).revision == other.revision


def test_frozen_node_is_not_counted_as_a_cluster_outage(demo):
    with running(demo, "--duration=1h") as process:
        name = demo.follower(1)
        with demo.frozen(name):
            lines = (one for one in process.stderr if one.endswith(f"{name} (grpc)\n"))
            alone = (one for one in lines if one.count("(") == 2)
            counts = [int(next(alone).split()[4]) for _ in range(3)]
        wait_until_all_push(process)
        process.terminate()
        _, report, _ = finish(process)
    assert counts[0] < counts[-1]
    assert report["outages"][name]["longest_s"] > report["outage"]["longest_s"] + 2
    assert (report["lost_pushes"], report["stale_reads"]) == (0, 0)


def test_check_fails_but_reports_no_lost_push_while_the_node_it_connected_to_is_down(demo):
    with running(demo, "--duration=15s") as process:
        demo.kill("n1")
        code, report, _ = finish(process)
    assert (code, report["lost_pushes"], report["repository_removed"]) == (6, 0, True)
    assert [name for name, one in report["outages"].items() if one["ongoing"]] == ["n1"]
    assert report["outages"]["n1"]["longest_s"] > report["outage"]["longest_s"]
    code, report = check(demo, "--endpoint", demo.nodes["n2"].grpc)
    assert (code, {one.split()[0] for one in report["problems"]}) == (6, {"n1"})


def test_verdict_is_unverified_if_the_majority_is_lost_at_the_end(demo):
    with running(demo, "--duration=10s", "--timeout=6s") as process:
        demo.kill("n2")
        demo.kill("n3")
        code, report, messages = finish(process)
    assert (code, report["verdict"], report["lost_pushes"]) == (3, "unverified", None)
    assert report["outage"]["ongoing"]
    assert f"quorepo repo delete {process.path}" in messages
