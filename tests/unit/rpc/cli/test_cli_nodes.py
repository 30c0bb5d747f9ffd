"""What `quorepo status` and `quorepo node wait` show of nodes as they are called in the field."""

from pathlib import Path
from unittest.mock import Mock

import pytest
from support.cli import Run, Stub, runner

from quorepo.cluster.state.levels import BASE_LEVEL, BASE_RELEASE
from quorepo.rpc.cli.common.failures import EXIT_UNAVAILABLE, Failure
from quorepo.rpc.cli.node import wait as node_wait
from quorepo.rpc.node.default_paths import DEFAULT_CONFIG
from quorepo.v1 import cluster_pb2


def node(name: str, **how: object) -> cluster_pb2.NodeStatus:
    host = f"{name}.eu-central-1.compute.internal"
    known: dict[str, object] = {
        "name": name, "reachable": True, "ready": True, "phase": "serving", "member": "voter",
        "http_url": f"https://{host}:7420", "grpc_address": f"{host}:7421", "version": "0.1.0",
        "ssh_address": f"{host}:7425",
    }  # fmt: skip
    return cluster_pb2.NodeStatus(**{**known, **how})  # type: ignore[arg-type]


NAMES = ("ip-10-0-112-201", "ip-10-0-113-17", "ip-10-0-114-8")


def answer(*nodes: cluster_pb2.NodeStatus, leader: str = NAMES[0]) -> cluster_pb2.GetStatusResponse:
    replicas = [
        cluster_pb2.ReplicaStatus(node=n.name, role="voter", applied_index=123_456_789)
        for n in nodes
    ]
    return cluster_pb2.GetStatusResponse(
        cluster_id="ef0b4a51-b534-4584-a706-99e742776ebc",
        answered_by=NAMES[0],
        nodes=nodes,
        groups=[
            cluster_pb2.GroupStatus(
                group=1, leader=leader, term=1234, commit_index=123_456_789, replicas=replicas
            )
        ],
    )


def tell(monkeypatch: pytest.MonkeyPatch, *answers: cluster_pb2.GetStatusResponse) -> None:
    """The stub's status from now on; the last answer stays."""
    left = list(answers)
    monkeypatch.setattr(
        "quorepo.rpc.cli.status.ask_status",
        lambda _settings: left.pop(0) if len(left) > 1 else left[0],
    )


def test_status_fits_80_columns_with_real_host_names(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    serving = cluster_pb2.ServingStatus(answers_kept=1000, answers_bytes_max=2**30, workers=64)
    tell(monkeypatch, answer(
        node(NAMES[0], serving=serving), node(NAMES[1], reachable=False),
        node(NAMES[2], member="learner", ready=False, phase="catching-up"),
    ))  # fmt: skip
    shown = run("status").stdout
    assert max(map(len, shown.splitlines())) <= 80, shown
    assert "7420" not in shown
    wide = run("status", "-o", "wide").stdout
    for name in NAMES:
        assert f"https://{name}.eu-central-1.compute.internal:7420" in wide
        assert f"{name}.eu-central-1.compute.internal:7421" in wide


@pytest.mark.parametrize(
    ("work", "output", "ending"),
    [
        ({}, "table", ""),
        ({"jobs_waiting": 3}, "table", ", 3 of 64 jobs wait"),
        ({"packs_to_derive": 2}, "table", ", 2 packs to derive"),
        ({"imports_running": 1}, "table", ", 1 of 4 imports run"),
        ({"pushes_running": 5}, "table", ", 5 pushes run and 0 wait"),
        ({"pushes_waiting": 5}, "table", ", 0 pushes run and 5 wait"),
        ({"upkeep": ["prune a", "repack b"]}, "table", ", prune a; repack b"),
        (
            {},
            "wide",
            ", 0 of 64 jobs wait, 0 packs to derive, 0 of 4 imports run, "
            "0 pushes run and 0 wait, no upkeep",
        ),
    ],
)
def test_status_omits_empty_queues_only_on_a_terminal(run, monkeypatch, work, output, ending):
    serving = {"workers": 2, "jobs_waiting_max": 64, "imports_running_max": 4, **work}
    tell(monkeypatch, answer(node("n1", serving=serving), leader="n1"))

    assert "imports run" in " ".join(run("status", "-o", output).stdout.split())

    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: True, raising=False)
    shown = " ".join(run("status", "-o", output).stdout.split())
    assert f"0 of 2 workers busy{ending} Backup:" in shown


def test_a_narrow_table_does_not_break_the_id_of_the_cluster(run, monkeypatch):
    status = answer(node("n1"), leader="n1")
    tell(monkeypatch, status)
    assert run("status").stdout.startswith(f"Cluster {status.cluster_id}, as {NAMES[0]} sees it\n")


def test_status_shows_no_leader_for_a_leaderless_node(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    tell(monkeypatch, answer(node(NAMES[0], ready=False), leader=""))
    (line,) = [row for row in run("status").stdout.splitlines() if row.startswith(f" {NAMES[0]} ")]
    assert "no leader" in line
    assert "serving" not in line


def test_status_shows_an_unready_leader_as_waiting_for_a_majority(run, monkeypatch):
    tell(monkeypatch, answer(node("n1", ready=False), leader="n1"))
    assert "waits for a majority" in run("status").stdout


def test_node_wait_exits_3_while_another_voter_lags_and_0_once_it_has_caught_up(run, monkeypatch):
    status = answer(node("n1"), node("n2"), node("n3", condition={"lag_ms": 64_000}), leader="n1")
    for replica in status.groups[0].replicas:
        replica.votes = replica.reachable = True
    tell(monkeypatch, status)
    held = run("node", "wait", "n2", "--for", "0")
    assert (held.exit_code, "is behind (n3)" in held.stderr) == (3, True)
    status.nodes[2].condition.lag_ms = 0
    assert run("node", "wait", "n2", "--for", "0").exit_code == 0


def test_node_wait_exits_3_and_advises_finish_upgrade_if_the_cluster_level_is_too_low(
    run, monkeypatch
):
    held = node("n2", version=BASE_RELEASE, level=BASE_LEVEL, level_wait="held")
    status = answer(node("n1", version="1.0", level=BASE_LEVEL), held)
    status.level = BASE_LEVEL - 1
    tell(monkeypatch, status)
    waited = run("node", "wait", "n1", "--for", "0")
    assert (waited.exit_code, "cluster finish-upgrade" in waited.stderr) == (3, True)
    assert run("node", "wait", "n2", "--for", "0").exit_code == 0


def test_node_wait_warns_but_exits_0_if_the_node_serves_and_its_url_is_down(run, monkeypatch):
    tell(monkeypatch, answer(node("n1", url_state="down", url_failure="HTTP 502")))
    result = run("node", "wait", "n1")
    assert (result.exit_code, result.stdout) == (0, "n1 serves\n")
    assert "HTTP 502" in result.stderr


def test_wait_returns_when_the_node_serves(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    tell(monkeypatch, answer(node("n1")), answer(node("n1"), node("n2", ready=False)),
         answer(node("n1"), node("n2")))  # fmt: skip
    result = run("node", "wait", "n2")
    assert (result.exit_code, result.stdout) == (0, "n2 serves\n")
    assert result.stderr.splitlines() == [
        "n2: the cluster does not know it yet",
        "n2: catching up",
    ]


@pytest.mark.parametrize(
    ("token", "code"),
    [
        ({"state": "open", "node": "n2"}, 0),
        ({"state": "used", "used_by": "n2@1"}, 0),
        ({"state": "expired", "node": "n2"}, 1),
        ({"state": "open", "node": "n3"}, 1),
    ],
)
def test_wait_keeps_waiting_for_an_unknown_node_that_has_a_valid_join_token(
    run, monkeypatch, token, code
):
    tokens = cluster_pb2.ListJoinTokensResponse(tokens=[token])
    monkeypatch.setattr(Stub, "join_tokens", tokens)
    monkeypatch.setattr(node_wait, "_KNOWN_AFTER_S", -1)
    monkeypatch.setattr(node_wait, "_POLL_INTERVAL_S", 0)
    tell(monkeypatch, answer(node("n1")), answer(node("n1")), answer(node("n1"), node("n2")))
    assert run("node", "wait", "n2").exit_code == code


def test_wait_does_not_mistake_a_failed_status_call_for_an_unknown_node(run, monkeypatch):
    away, back = (answer(node("n1"), node("n2", reachable=each)) for each in (False, True))
    silence = Failure("no node answers", exit_code=EXIT_UNAVAILABLE)
    ask = Mock(side_effect=[away, silence, back])
    monkeypatch.setattr("quorepo.rpc.cli.status.ask_status", ask)
    monkeypatch.setattr(node_wait, "_KNOWN_AFTER_S", -1)
    monkeypatch.setattr(node_wait, "_POLL_INTERVAL_S", 0)
    assert run("node", "wait", "n2").exit_code == 0


def test_failed_wait_reports_the_cause_and_its_exit_code(
    run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    tell(monkeypatch, answer(node("n1"), node("n2", reachable=False)))
    late = run("node", "wait", "n2", "--for", "0")
    assert (late.exit_code, "n2 does not serve after 0 s: not reachable" in late.stderr) == (
        3,
        True,
    )
    monkeypatch.setattr(node_wait, "_KNOWN_AFTER_S", 0)
    wrong = run("node", "wait", "n9")
    assert (wrong.exit_code, "there is no node 'n9'" in wrong.stderr) == (1, True)
    monkeypatch.undo()
    nobody = runner(tmp_path, "127.0.0.1:1")("node", "wait", "n2", "--for", "0")
    assert (nobody.exit_code, "no node answers" in nobody.stderr) == (3, True)
    assert run("node", "wait", "n2", QUOREPO_TOKEN=None).exit_code == 2


@pytest.mark.parametrize(
    "command",
    [
        ("config", "show"), ("certificate", "show"), ("certificate", "renew"), ("doctor",),
        ("cluster", "recover", "--dry-run"), ("serve",), ("config", "validate"),
        ("certificate", "issue", "--node", "n4", "--out", "n4"),
    ],
)  # fmt: skip
def test_commands_without_a_config_option_read_the_default_configuration_path(
    run: Run, command: tuple[str, ...]
) -> None:
    if Path(DEFAULT_CONFIG).exists():
        pytest.skip("a node lives on this machine")
    result = run(*command)
    assert result.exit_code not in (0, 2)
    assert f"cannot read configuration {DEFAULT_CONFIG!r}" in result.stdout + result.stderr


def test_transfer_leader_shows_its_plan_only_in_a_dry_run(run):
    done = run("cluster", "transfer-leader", "--to", "n2")
    assert (done.stdout, done.stderr) == ("group 1: n1 -> n2\n", "warning: n1 is preferred\n")

    planned = run("cluster", "transfer-leader", "--to", "n2", "--dry-run")
    assert planned.stdout == ""
    assert planned.stderr == "  1. n1 hands over\nwarning: n1 is preferred\n"


def test_status_shows_a_missing_backup_and_settings_that_need_a_restart(run, monkeypatch):
    status = answer(node("n1"), leader="n1")
    status.nodes[0].needs_restart.append("backup.url")
    tell(monkeypatch, status)

    assert run("status").stdout.splitlines()[-2:] == [
        "Waiting for a restart of n1: backup.url",
        "Backup: none (no backup.url is in effect)",
    ]


def test_status_has_a_line_for_the_backup_and_the_tier(run, monkeypatch):
    status = answer(node("n1"), leader="n1")
    status.backup.enabled = True
    status.tier.enabled = True
    status.tier.stored_bytes = 2048
    tell(monkeypatch, status)

    assert run("status").stdout.splitlines()[-2:] == [
        "Backup: not known (quorepo backup status)",
        "Tier: 2.0 KiB stored, 0 B in the backlog (quorepo tier status)",
    ]
