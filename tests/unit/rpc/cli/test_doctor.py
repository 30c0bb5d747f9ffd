"""`quorepo doctor` on a stopped node, and each of its checks with what is wrong."""

import contextlib
import datetime
import fcntl
import json
import os
import re
import socket
import subprocess
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest
from support.cli import TOKEN, Run, Stub
from support.demo import free_base_port
from support.peer_certificates import authority
from support.waiting import eventually

from quorepo import __version__
from quorepo.cluster.last_failure import FailureRecord
from quorepo.cluster.peer.certificates import issue_certificate
from quorepo.cluster.state.failing_entry import FailingEntry
from quorepo.cluster.state.levels import BASE_LEVEL, LEVEL
from quorepo.cluster.state.rows import NodeRow
from quorepo.cluster.wrong_disk import record_wrong_disk
from quorepo.rpc.cli.demo.demo_folder import DemoLayout, prepare
from quorepo.rpc.cli.doctor import disk_checks as disk
from quorepo.rpc.cli.doctor import load_checks, run_checks
from quorepo.rpc.cli.doctor import network_checks as network
from quorepo.rpc.cli.doctor.findings import CHECKS, Machine
from quorepo.rpc.config.node_config import load_config
from quorepo.rpc.node import requirements
from quorepo.storage.disk.disk_error import format_disk_error, record_disk_error
from quorepo.v1 import cluster_pb2


@pytest.fixture
def demo(tmp_path: Path) -> DemoLayout:
    """Three nodes that were never started, with all their files."""
    return prepare(tmp_path / "demo", 3, free_base_port(3))


@pytest.fixture(scope="module", autouse=True)
def _libraries_loaded_once():
    """Each check of the libraries costs a second."""
    found = list(run_checks.check_libraries())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(run_checks, "check_libraries", lambda: found)
        yield


Findings = dict[int, list[dict[str, Any]]]


def examine(run: Run, demo: DemoLayout, *options: str) -> tuple[int, Findings]:
    arguments = ("doctor", "--config", str(demo.nodes[0].config), "-o", "json", *options)
    result = run(*arguments)
    assert result.stdout, result.output
    findings: Findings = {}
    for finding in json.loads(result.stdout)["findings"]:
        findings.setdefault(finding["number"], []).append(finding)
    assert set(findings) == set(CHECKS)
    return result.exit_code, findings


def severities(findings: Findings, number: int) -> set[str]:
    return {finding["severity"] for finding in findings[number]}


def said(findings: Findings, number: int) -> str:
    return "\n".join(f"{f['finding']}\n{f['next_step']}" for f in findings[number])


def test_recorded_disk_error_is_reported_as_an_error(demo: DemoLayout) -> None:
    config = load_config(demo.nodes[0].config)
    config.node.data_dir.mkdir(mode=0o700, exist_ok=True)
    record_disk_error(config.node.data_dir, format_disk_error("cannot sync the journal"))
    (finding,) = disk.check_data_directory(Machine(config, demo.nodes[0].config, None))
    assert finding.severity == "error"
    assert finding.what.endswith("cannot sync the journal")
    assert "quorepo node clear-disk-error" in finding.next_step


@pytest.mark.parametrize(
    ("work", "setting", "others", "advice"),
    [
        ("read x", "0", [], ""),
        ("while :; do :; done", "0", [], 'set workers.fronts = "auto"'),
        ("while :; do :; done", "auto", [], "at least four cores"),
        ("while :; do :; done", "auto", ["front"], "more fronts will not help"),
    ],
)
def test_saturated_edge_process_gets_advice_that_matches_its_fronts_setting(
    demo, monkeypatch, work, setting, others, advice
):
    monkeypatch.setattr(load_checks, "_SAMPLE_S", 0.2)
    monkeypatch.setattr(load_checks, "_SATURATED_CORES", 0.01)  # other tests use the cores too
    file = demo.nodes[0].config
    config = load_config(file, {"QUOREPO_WORKERS__FRONTS": setting})
    with contextlib.ExitStack() as stack:
        for name, script in {"edge": work, **dict.fromkeys([*others, "core"], "read x")}.items():
            command = ["sh", "-c", script, f"quorepo.rpc.node.{name}_main"]
            process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE))
            stack.callback(process.kill)
        machine, severity = Machine(config, file, process.pid), "info" if advice else "ok"
        (finding,) = eventually(
            lambda: [f for f in load_checks.check_edge_load(machine) if f.severity == severity]
        )
    assert advice in finding.next_step
    assert [f.severity for f in load_checks.check_edge_load(machine)] == ["skipped"]


def test_unstarted_node_passes_local_checks_and_gets_no_data_directory(
    run: Run, demo: DemoLayout
) -> None:
    code, findings = examine(run, demo)
    assert code == 6  # the others are not there
    assert severities(findings, 2) == {"info"}
    for number in (1, 6, 7, 8, 9, 10):
        assert severities(findings, number) == {"ok"}, said(findings, number)
    assert severities(findings, 11) == {"error"}
    assert "that n2 is running" in said(findings, 11)
    assert severities(findings, 12) == {"skipped"}
    assert severities(findings, 13) == {"skipped"}
    assert not demo.nodes[0].data_dir.exists()  # it looks, and makes nothing


def test_every_warning_or_error_has_a_next_step(run: Run, demo: DemoLayout) -> None:
    _code, findings = examine(run, demo)
    for found in findings.values():
        for finding in found:
            assert finding["next_step"] or finding["severity"] in ("ok", "info")
    table = run("doctor", "--config", str(demo.nodes[0].config)).stdout
    assert "next, for 11 (peers, from here)" in table


def test_invalid_configuration_skips_the_later_checks(run: Run, demo: DemoLayout) -> None:
    demo.nodes[0].config.write_text("[node]\nnmae = 'n1'\n")
    code, findings = examine(run, demo)
    assert code == 6
    assert "did you mean 'name'" in said(findings, 1)
    assert severities(findings, 7) == {"skipped"}


def _stopped_node(demo: DemoLayout) -> Path:
    data_dir = load_config(demo.nodes[0].config).node.data_dir
    data_dir.mkdir(mode=0o700, exist_ok=True)
    identity = {"format_version": 1, "node": "n1", "cluster_id": "c1"}
    (data_dir / "node.json").write_text(json.dumps(identity))
    return data_dir


@pytest.mark.parametrize("cluster_id", ["c1", "before a recovery"])
def test_failing_log_entry_is_reported_and_the_peer_check_is_skipped(
    run: Run, demo, cluster_id
) -> None:
    record = FailureRecord(_stopped_node(demo), "1.0", lambda: cluster_id)
    record.record(FailingEntry(1, 7, 2, "transaction", "KeyError at refs.py:1"))
    _code, findings = examine(run, demo)

    is_current = cluster_id == "c1"
    assert ("entry 7 of group 1" in said(findings, 2)) == is_current
    assert (severities(findings, 11) == {"skipped"}) == is_current


def test_doctor_advises_keeping_rather_than_wiping_a_disk_that_the_cluster_refused(
    run: Run, demo
) -> None:
    record_wrong_disk(_stopped_node(demo), "forgotten", "it is an older copy", "n2")
    _code, findings = examine(run, demo)
    assert "keep this disk" in said(findings, 2)
    assert not re.search("empty|replace", said(findings, 2))


def test_a_low_limit_of_threads_is_a_warning(run: Run, demo, monkeypatch) -> None:
    monkeypatch.setattr(requirements, "threads_max", lambda pid: 60)
    _code, findings = examine(run, demo)
    assert "only 60 processes and threads" in said(findings, 15)


def test_secret_files_readable_by_other_users_are_errors(run: Run, demo: DemoLayout) -> None:
    secrets = demo.root / "secrets"
    (secrets / "tokens").chmod(0o640)
    (secrets / "n1.key").chmod(0o604)
    _code, findings = examine(run, demo)
    assert severities(findings, 6) == {"error"}
    assert f"chmod 600 {secrets / 'tokens'}" in said(findings, 6)
    assert "cluster.tls.key_file" in said(findings, 6)
    assert severities(findings, 7) == {"error"}


@pytest.mark.parametrize(("days", "severity"), [(-1, "error"), (5, "warning"), (100, "ok")])
def test_expiring_certificate_is_a_warning_and_expired_one_an_error(
    run: Run, demo: DemoLayout, days: int, severity: str
) -> None:
    now = datetime.datetime.now(datetime.UTC)
    ca = authority()
    begin = now - datetime.timedelta(days=30)
    issued = issue_certificate(ca, "n1", begin, datetime.timedelta(days=30 + days, minutes=5))
    secrets = demo.root / "secrets"
    (secrets / "ca.pem").write_bytes(ca.certificate_pem)
    (secrets / "n1.pem").write_bytes(issued.certificate_pem)
    (secrets / "n1.key").write_bytes(issued.key_pem)
    _code, findings = examine(run, demo)
    assert severities(findings, 7) == {severity}, said(findings, 7)


def identity(demo: DemoLayout, **changes: object) -> None:
    folder = demo.nodes[0].data_dir
    folder.mkdir(mode=0o700)
    content = {"format_version": 1, "node": "n1", **changes}
    (folder / "node.json").write_text(json.dumps(content))


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"node": "n2"}, "belongs to node 'n2'"),
        ({"format_version": 99}, "run the newer quorepo"),
        ({"format_version": "x"}, "cannot be used"),
    ],
)
def test_data_directory_of_another_node_or_format_is_an_error(
    run: Run, demo: DemoLayout, changes: dict[str, object], words: str
) -> None:
    identity(demo, **changes)
    _code, findings = examine(run, demo)
    assert severities(findings, 2) == {"error"}
    assert words in said(findings, 2)


def test_missing_node_json_is_an_error_and_open_permissions_a_warning(
    run: Run, demo: DemoLayout
) -> None:
    (demo.nodes[0].data_dir / "journal").mkdir(parents=True)
    (demo.nodes[0].data_dir / "journal" / "1").touch()
    demo.nodes[0].data_dir.chmod(0o755)
    _code, findings = examine(run, demo)
    assert severities(findings, 2) == {"error", "warning"}
    assert "node.json is missing" in said(findings, 2)
    assert f"chmod 700 {demo.nodes[0].data_dir}" in said(findings, 2)


def test_core_process_is_found_only_while_it_holds_the_data_directory_lock(tmp_path: Path) -> None:
    assert disk.core_process(tmp_path) is None
    lock = tmp_path / "lock"
    lock.write_text(f"{os.getpid()}\n")
    assert disk.core_process(tmp_path) is None
    with lock.open() as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        assert disk.core_process(tmp_path) == os.getpid()
    assert disk.core_process(tmp_path) is None


def test_listen_address_in_use_is_an_error(run: Run, demo: DemoLayout) -> None:
    host, _, port = demo.nodes[0].metrics.rpartition(":")
    with socket.create_server((host, int(port))):
        _code, findings = examine(run, demo)
    assert "error" in severities(findings, 10)
    assert "listen.metrics" in said(findings, 10)
    assert f"ss -ltnp 'sport = :{port}'" in said(findings, 10)


@pytest.mark.parametrize(("latency_s", "severity"), [(0.3, "error"), (0.05, "warning"), (0, "ok")])
def test_slow_fsync_is_a_warning_or_an_error_by_latency(
    run: Run,
    demo: DemoLayout,
    monkeypatch: pytest.MonkeyPatch,
    latency_s: float,
    severity: str,
) -> None:
    monkeypatch.setattr(disk, "sync_latencies_s", lambda folder: [latency_s] * 5)
    _code, findings = examine(run, demo)
    assert severities(findings, 3) == {severity}


def test_fsync_probe_leaves_no_files(tmp_path: Path) -> None:
    assert len(disk.sync_latencies_s(tmp_path)) > 0
    assert list(tmp_path.iterdir()) == []


def test_free_space_below_the_reserve_is_an_error(
    run: Run, demo: DemoLayout, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = os.statvfs("/")
    fields = list(real)
    fields[4] = 1  # f_bavail
    monkeypatch.setattr(os, "statvfs", lambda _path: os.statvfs_result(fields))
    _code, findings = examine(run, demo)
    assert "error" in severities(findings, 4)
    assert "refuses pushes" in said(findings, 4)


@pytest.mark.parametrize(("skew_s", "severity"), [(90, "error"), (-5, "warning"), (0.4, "ok")])
def test_clock_skew_is_a_warning_or_an_error_by_size(
    demo: DemoLayout, monkeypatch: pytest.MonkeyPatch, skew_s: float, severity: str
) -> None:
    monkeypatch.setattr(network, "_skew_s", lambda machine, url: skew_s)
    other = network.PeerNode("n2", "127.0.0.1:1")
    other.http = "http://127.0.0.1:1"
    machine: Any = None
    (finding,) = network.check_clocks(machine, [other])
    assert finding.severity == severity
    if severity != "ok":
        assert "timedatectl" in finding.next_step


def test_peer_on_another_version_is_a_warning(demo: DemoLayout) -> None:
    other = network.PeerNode("n2", "127.0.0.1:1")
    other.version = "9.9"
    machine: Any = None
    (finding,) = network.check_versions(machine, [other])
    assert finding.severity == "warning"
    assert "n2 9.9" in finding.what


def test_feature_level_suffix_in_a_peers_version_is_not_reported_as_a_version_mismatch() -> None:
    """Every node of a healthy cluster was warned of."""
    row = NodeRow(
        "n2", "n2@1", "a:3", "http://a:1", "a:2", "http://a:4", f"{__version__}+level.{LEVEL}", 0
    )
    machine: Any = None
    (finding,) = network.check_versions(machine, [network.PeerNode("n2", "127.0.0.1:1", row)])
    assert finding.severity == "ok"
    assert finding.what == f"{__version__}, the same as 1 other node(s)"


@pytest.mark.parametrize(
    ("peer", "host", "asked"),
    [
        ("127.0.0.1:1", "127.0.0.1", True),  # another node of this machine
        ("192.0.2.7:1", "0.0.0.0", False),  # not loopback by its name, and yet the stub hears it
        ("192.0.2.7:1", "127.0.0.1", False),  # loopback of another machine: who is that here?
    ],
)
def test_without_tls_the_token_is_sent_only_to_nodes_on_this_machine(
    demo: DemoLayout, stub: Stub, peer: str, host: str, asked: bool
) -> None:
    file = demo.nodes[0].config
    machine = Machine(load_config(file), file, os.getpid(), TOKEN)
    assert machine.config.grpc.tls is None
    other = network.PeerNode("n2", peer)
    other.grpc = f"{host}:{stub.address.rpartition(':')[2]}"
    (finding,) = network.check_inbound_links(machine, [other])
    assert bool(stub.requests) == asked, finding
    assert (finding.severity == "skipped") == (not asked), finding
    assert asked or "n2" in finding.next_step


@pytest.mark.parametrize(
    ("level", "words"), [(BASE_LEVEL - 1, "too old"), (BASE_LEVEL, "has no connection")]
)
def test_doctor_names_a_peers_old_release_as_the_reason_why_it_does_not_connect(
    demo, monkeypatch, level, words
):
    file = demo.nodes[0].config
    machine = Machine(load_config(file), file, os.getpid(), TOKEN)
    other = network.PeerNode("n2", "127.0.0.1:1")
    other.grpc, other.level = other.peer, BASE_LEVEL - 1  # as it last registered

    client = MagicMock()
    client.return_value.__enter__.return_value.cluster.status.return_value = (
        cluster_pb2.GetStatusResponse(
            nodes=[{"name": "n2", "level": level}], groups=[{"replicas": [{"node": "n1"}]}]
        )
    )
    monkeypatch.setattr(network, "_client", client)
    (finding,) = network.check_inbound_links(machine, [other])
    assert (finding.severity, words in finding.what) == ("error", True)


def test_doctor_reports_a_refused_peer_connection_without_advice_about_the_token(
    demo: DemoLayout,
) -> None:
    file = demo.nodes[0].config
    machine = Machine(load_config(file), file, os.getpid(), TOKEN)
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        other = network.PeerNode("n2", f"127.0.0.1:{refusing.getsockname()[1]}")
        other.grpc = other.peer
        (finding,) = network.check_inbound_links(machine, [other])
    assert "connection refused" in finding.what
    assert "token" not in finding.next_step


def test_strict_option_fails_on_warnings(run: Run, demo: DemoLayout) -> None:
    one = prepare(demo.root.parent / "one", 1, free_base_port(1))
    one.nodes[0].data_dir.mkdir()
    one.nodes[0].data_dir.chmod(0o755)
    assert examine(run, one)[0] == 0
    assert examine(run, one, "--strict")[0] == 6
