"""`cluster verify` succeeds only if each member has finished a pass that began after the request.

The reports have only the fields of 0.14.0, and no times.
"""

import json
from unittest.mock import MagicMock

import pytest
from click.testing import CliRunner

from quorepo.rpc.cli.cluster import verify as module
from quorepo.v1 import cluster_pb2

FAULT = {"group": 1, "kind": "damaged", "repository_id": "r", "digest": b"\xab"}


def idle(passes, *faults):
    return {"passes": passes, "faults": faults}


def running(passes):
    return {"passes": passes, "running": True}


@pytest.fixture
def verify(monkeypatch):
    """Runs the command. n2 gives the reports in turn, and then the last; None is no answer."""

    def run(*reports, options=(), has_n1=True):
        starts = []

        def call(request):
            report = reports[min(len(starts), len(reports) - 1)]
            starts.append(request.start)
            answer = cluster_pb2.VerifyResponse()
            if has_n1:
                answer.nodes.add(node="n1", passes=1 + sum(starts))
            if report is not None:
                answer.nodes.add(node="n2", **report)
            elif has_n1:
                answer.unreachable.append("n2")
            return answer

        api_client = MagicMock()
        api_client.return_value.__enter__.return_value.call = call
        monkeypatch.setattr(module, "api_client", api_client)
        monkeypatch.setattr(module, "_POLL_S", 0)
        result = CliRunner().invoke(module.verify, ["-o", "json", *options], catch_exceptions=False)
        return result.exit_code, json.loads(result.stdout or "{}"), sum(starts)

    return run


@pytest.mark.parametrize(
    "reports",
    [
        pytest.param([idle(0), running(0), idle(0)], id="restarted in its first pass"),
        pytest.param([idle(4), running(4), None, idle(0)], id="restarted in a later pass"),
        pytest.param([idle(4)], id="has only an old report"),
        pytest.param([running(4), running(4), idle(5)], id="was in a pass already"),
        pytest.param([None, idle(4)], id="missed the request"),
        pytest.param([idle(4), running(4), None], id="fell silent"),
    ],
)
def test_member_without_a_new_verify_pass_is_reported_as_unreachable(verify, reports):
    code, document, _ = verify(*reports)
    assert (code, document["unreachable"]) == (3, ["n2"])


def test_verify_pass_resumed_after_a_node_restart_leaves_the_node_unverified():
    """Another member keeps the command waiting meanwhile."""
    interrupted = module._Round(cluster_pb2.VerifyResponse(nodes=[{"node": "n2"}]))
    for report in (running(0), idle(0), running(0), idle(1)):
        interrupted.note(cluster_pb2.VerifyResponse(nodes=[{"node": "n2", **report}]))
    assert interrupted.unverified() == ["n2"]


@pytest.mark.parametrize(
    ("reports", "starts"),
    [
        ([idle(4), running(4), idle(5)], 1),
        ([idle(4), running(4), idle(0), running(0), idle(1)], 2),
        ([running(4), running(4), idle(5), running(5), idle(6)], 2),
    ],
    ids=["undisturbed", "restarted", "was in a pass already"],
)
def test_verify_starts_new_passes_until_each_member_has_finished_one(verify, reports, starts):
    code, document, started = verify(*reports)
    assert (code, document["unreachable"], started) == (0, [], starts)


def test_fault_that_an_earlier_pass_healed_is_still_reported(verify):
    healed = FAULT | {"healed": True}
    code, document, _ = verify(running(0), idle(1, healed), idle(2))
    assert (code, [len(node["faults"]) for node in document["nodes"]]) == (0, [0, 1])


def test_verify_exits_on_damage_without_starting_another_pass(verify):
    code, _, started = verify(running(0), idle(1, FAULT))
    assert (code, started) == (6, 1)


def test_verify_exits_3_if_no_member_reports(verify):
    assert verify(None, has_n1=False)[0] == 3


@pytest.mark.parametrize(("report", "code"), [(idle(0), 3), (idle(1), 0), (running(0), 3)])
def test_verify_show_fails_for_a_member_that_has_never_finished_a_verification(
    verify, report, code
):
    assert verify(report, options=["--show"])[::2] == (code, 0)


def test_verify_with_no_wait_exits_0_once_the_verification_has_started(verify):
    assert verify(running(0), options=["--no-wait"])[::2] == (0, 1)


def test_verify_with_no_wait_fails_if_no_pass_has_started_and_a_member_has_finished_none(verify):
    code, document, _ = verify(idle(0), options=["--no-wait"])
    assert (code, document["unreachable"]) == (3, ["n2"])
