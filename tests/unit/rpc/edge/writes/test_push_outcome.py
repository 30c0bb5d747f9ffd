"""A push's report and its result follow from the statuses of its refs."""

import pytest

from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.request.slots import NotAcceptingWork
from quorepo.rpc.edge.writes.push_outcome import PushOutcome
from quorepo.storage.errors import Rejected, Unavailable
from quorepo.storage.git.protocol.receive_pack import Ng, Ok, PushCapabilities, Unknown

OK, NG = Ok(), Ng("refused")


def outcome_of(*statuses, **more):
    return PushOutcome(len(statuses), statuses=dict(enumerate(statuses)), **more)


@pytest.mark.parametrize(
    ("statuses", "error", "label"),
    [
        ([OK, OK], None, "ok"),
        ([OK, Unknown()], None, "unknown"),
        ([OK, NG], None, "partial"),
        ([NG], None, "rejected"),
        ([NG], Rejected("a rule"), "rejected"),
        ([NG], NotAcceptingWork("drained"), "rejected"),
        ([NG], Unavailable("no leader"), "failed"),
    ],
)
def test_push_result_is_labelled_failed_only_if_the_cluster_was_at_fault(statuses, error, label):
    assert outcome_of(*statuses).result_label(error) == label


def test_unpack_error_fails_only_the_refs_that_have_no_status_yet():
    outcome = PushOutcome(3, statuses={0: NG})
    outcome.refuse_pack("too large")
    expected = NG, Ng("unpacker error: too large"), Ng("unpacker error")
    assert outcome == outcome_of(*expected, unpack="too large")

    outcome.refuse_pack("too large")
    assert outcome == outcome_of(*expected, unpack="too large")


@pytest.mark.parametrize(
    ("status", "before", "after"),
    [(NG, "ok", "no leader"), (OK, "ok", "ok"), (NG, "too large", "too large")],
)
def test_outage_becomes_the_unpack_status_only_if_a_ref_failed_and_unpack_was_ok(
    status, before, after
):
    outcome = outcome_of(status, unpack=before)
    outcome.note_outage("no leader")
    assert outcome.unpack == after


def test_quiet_client_still_gets_the_refusal_explanation_before_report_status():
    changes = [RefChange(b"refs/heads/main", b"\x01" * 20, None)]
    capabilities = PushCapabilities(report_status=True, side_band_64k=True, quiet=True)

    plain = outcome_of(NG).report(changes, capabilities)
    assert outcome_of(NG, explanation="why").report(changes, capabilities) == b"0008\x02why" + plain
