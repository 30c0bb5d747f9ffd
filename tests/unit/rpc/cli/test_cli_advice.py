"""What commands print about faults that are costly to provoke, and about wrong options."""

import dataclasses
from unittest.mock import MagicMock

import pytest

from quorepo import errors
from quorepo.cluster.state.levels import BASE_LEVEL, FINISH_UPGRADE
from quorepo.rpc.cli.cluster.check.command import _setup_failure
from quorepo.rpc.cli.cluster.check.scratch_repository import ScratchRepository
from quorepo.rpc.client import codecs
from quorepo.rpc.client.by_name import from_message
from quorepo.rpc.client.mirror_types import Mirror, MirrorFolder, MirrorRef, MirrorStatus
from quorepo.rpc.client.tier_types import NodeEviction
from quorepo.v1 import cluster_pb2, import_pb2, tier_pb2

URL = "https://git.example/app"


def client_of(monkeypatch: pytest.MonkeyPatch, module: str) -> MagicMock:
    """Replaces the client of a command's module, and returns the replacement."""
    api_client = MagicMock()
    monkeypatch.setattr(f"quorepo.rpc.cli.{module}.api_client", api_client)
    client: MagicMock = api_client.return_value.__enter__.return_value
    return client


@pytest.mark.parametrize(
    ("fault", "code", "words"),
    [
        ({"healed": True}, 0, "pack ab of repository r of group 1 was corrupt; healed"),
        ({"lfs_file": True}, 6, "LFS file ab of repository r of group 1 was corrupt; NOT healed"),
        ({"kind": "diverged", "repository_id": ""}, 6, "FAILED: why; see quorepo cluster health"),
        ({"kind": "diverged", "repository_id": "", "healed": True}, 0, "FAILED: why; repaired"),
    ],
)
def test_verify_names_each_fault_and_fails_unless_it_is_healed(
    run, monkeypatch, fault, code, words
):
    pack = {"kind": "corrupt", "repository_id": "r", "digest": b"\xab", "problem": "why"}
    running = cluster_pb2.VerifyResponse()
    running.nodes.add(node="n1", running=True)
    finished = cluster_pb2.VerifyResponse()
    finished.nodes.add(node="n1", passes=1).faults.add(group=1, **pack | fault)
    client = client_of(monkeypatch, "cluster.verify")
    client.call.side_effect = [
        cluster_pb2.VerifyResponse(nodes=[{"node": "n1"}]),
        running,
        finished,
    ]
    monkeypatch.setattr("quorepo.rpc.cli.cluster.verify._POLL_S", 0)

    result = run("cluster", "verify")

    assert result.exit_code == code
    assert words in result.stdout
    assert [call.args[0].start for call in client.call.call_args_list] == [False, True, False]


def test_finish_upgrade_fails_if_the_level_did_not_rise_as_planned(run, monkeypatch):
    """The nodes were rolled back while the command waited for its confirmation."""
    client_of(monkeypatch, "cluster.command").call.side_effect = [
        cluster_pb2.FinishUpgradeResponse(former_level=15, level=16),
        cluster_pb2.FinishUpgradeResponse(former_level=15, level=15),
    ]
    result = run("cluster", "finish-upgrade", "--yes")
    assert (result.exit_code, result.stdout) == (1, "")


@pytest.mark.parametrize(
    ("levels", "words"),
    [
        ((0, 0, -1), "refuses peers before 0.15.0: n3 (0.1)"),
        ((-1, -1, -1), "ask an upgraded node with --endpoint"),
        ((1, 1, 0), "n3 run an older quorepo, so newer features are refused"),
    ],
)
def test_node_list_warns_about_nodes_on_an_older_release(run, monkeypatch, levels, words):
    answer = cluster_pb2.ListNodesResponse()
    for number, level in enumerate(levels, 1):
        answer.nodes.add(name=f"n{number}", member="voter", version="0.1", level=BASE_LEVEL + level)
    client_of(monkeypatch, "node.command").call.return_value = answer
    (line,) = run("node", "list").stderr.splitlines()
    assert words in line


def test_check_advises_cluster_health_when_the_feature_level_is_held():
    error = errors.ApiError("level 15 is held by n2", metadata={"next_step": FINISH_UPGRADE})
    assert _setup_failure(error, MagicMock(), "check").next_step == "quorepo cluster health"


@pytest.mark.parametrize(("problem", "code"), [("", 0), ("is not reachable", 7)])
def test_evict_exits_as_partly_done_if_a_member_is_unreachable(run, monkeypatch, problem, code):
    client_of(monkeypatch, "tier.command").tier.evict.return_value = [
        from_message(NodeEviction, tier_pb2.NodeEviction(node="n1", reachable=True)),
        from_message(NodeEviction, tier_pb2.NodeEviction(node="n2", problem=problem)),
    ]
    result = run("tier", "evict", "app", "--yes")
    assert (result.exit_code, "n2" in result.stdout) == (code, True)


@pytest.mark.parametrize(
    ("state", "reason", "code"),
    [
        ("CANCELLED", "", 0),
        ("FAILED", "NOT_FOUND", 0),
        ("FAILED", "OUTCOME_UNKNOWN", 4),
        ("DONE", "", 1),
    ],
)
def test_cancel_import_exits_nonzero_if_the_import_may_have_created_the_repository(
    run, monkeypatch, state, reason, code
):
    message = import_pb2.LongRunningOperation(path="app", state=f"STATE_{state}")
    operation = dataclasses.replace(codecs.long_running_operation(message), error_reason=reason)
    client_of(monkeypatch, "repo.import_export").imports.cancel.return_value = operation
    assert run("repo", "cancel-import", "n1/1").exit_code == code


def test_cluster_check_fails_if_a_member_has_never_started(run, monkeypatch):
    """It has no address, so it was only listed as skipped."""
    client_of(monkeypatch, "cluster.check.command").cluster.status.return_value.nodes = [
        cluster_pb2.NodeStatus(name="n1", member="voter", http_url="http://127.0.0.1:1"),
        cluster_pb2.NodeStatus(name="n2", member="voter"),
    ]
    monkeypatch.setattr(ScratchRepository, "create", lambda *_: pytest.fail("the check has begun"))
    monkeypatch.setattr(ScratchRepository, "remove", lambda _: True)
    result = run("cluster", "check")
    assert (result.exit_code, "n2" in result.stderr) == (3, True)


@pytest.mark.parametrize(
    ("settings", "problem", "words"),
    [
        ({}, {"waits": "restored"}, f"else: quorepo mirror remove app {URL}\n"),
        ({"folder": MirrorFolder()}, {"waits": "restored"}, "waits for its folder: restored"),
        ({}, {"last_error": "timeout"}, "earlier error: timeout"),
        ({}, {"lacks_lfs_files": True}, f"resume app {URL} --accept-missing-lfs"),
        ({}, {"left_alone": (MirrorRef("a", "big"),), "left_alone_count": 3}, "left 2 more refs"),
        ({}, {"has_diverged": True}, f"differ here: quorepo mirror resume app {URL} --overwrite"),
        ({"direction": "push"}, {"has_diverged": True}, "differ on the remote"),
        ({"folder": MirrorFolder()}, {"has_diverged": True}, "save what only app has"),
    ],
)
def test_mirror_list_shows_each_problem_with_advice(run, monkeypatch, settings, problem, words):
    status = dataclasses.replace(MirrorStatus(None, None, "", False, (), 0, "", "", ""), **problem)
    mirror = dataclasses.replace(Mirror("app", URL, "pull", (), False, 60, "a", status), **settings)
    client_of(monkeypatch, "mirror").mirrors.list.return_value = [mirror]

    assert words in run("mirror", "list").stderr


@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("access issuer add ci", "Missing option '--key'"),
        ("access issuer add ci --key k", "Missing option '--below'"),
        ("access issuer add ci --key k --below a/ --client-id c", "Missing option '--url'"),
        (f"access issuer add ci --url {URL} --below a/", "--url takes no"),
        ("login {stub} --ca-file a --ca-fingerprint b", "--ca-fingerprint, not both"),
        ("login {stub} --issuer a --with-token", "--issuer or a token, not both"),
    ],
)
def test_missing_and_contradictory_options_are_named(run, stub, command, words):
    result = run(*command.format(stub=stub.address).split())

    assert result.exit_code == 2
    assert words in result.stderr


@pytest.mark.parametrize(
    ("reachable", "packs", "progress"),
    [(True, "7", "log 40 %, 9 entries behind"), (False, "not known", "progress not known")],
)
def test_node_info_shows_figures_only_of_a_reachable_node(
    run, monkeypatch, reachable, packs, progress
):
    catch_up = {"doing": "log", "percent": 40, "entries_behind": 9}
    answer = cluster_pb2.GetNodeResponse(node={"reachable": reachable, "packs_total": 7})
    answer.replicas.add(group=1, replica={"role": "learner", "catch_up": catch_up})
    client_of(monkeypatch, "node.command").cluster.node.return_value = answer

    lines = [" ".join(line.split()) for line in run("node", "info", "n2").stdout.splitlines()]

    assert f"packs_total {packs}" in lines
    assert lines[-1] == f"group 1 learner, does not vote, {progress}"
