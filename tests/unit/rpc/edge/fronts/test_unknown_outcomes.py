"""What the edge does about a silent front, and a front about a caller whom it does not know."""

from unittest import mock

import pytest
from aiohttp.test_utils import make_mocked_request

from quorepo.rpc.edge.fronts.pool import ConnectedFront, Fronts
from quorepo.rpc.edge.fronts.routing import HttpRouting
from quorepo.rpc.edge.lfs.tokens import SCHEME
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.storage.errors import OutcomeUnknown


@pytest.mark.parametrize(("reports", "is_up"), [(2, True), (3, False)])
def test_front_that_misses_three_polls_is_marked_down(reports, is_up):
    front = ConnectedFront(mock.Mock(), mock.Mock(), is_up=True)
    for _ in range(reports):
        front.note_missed_poll()
    assert front.is_up == is_up


async def test_cancelling_a_request_has_an_unknown_outcome_if_a_front_process_does_not_answer(
    tmp_path,
):
    fronts = Fronts(0, None, None, None, None, EdgeMetrics(), tmp_path)
    link = mock.Mock(call=mock.AsyncMock(side_effect=[b"", TimeoutError]))
    fronts._fronts.append(ConnectedFront(link, mock.Mock(), is_up=True))
    assert await fronts.cancel("id", "admin") is None
    with pytest.raises(OutcomeUnknown):
        await fronts.cancel("id", "admin")


@pytest.mark.parametrize("header", ["Bearer token", f"{SCHEME}token"])
@pytest.mark.parametrize("proof", [None, "a token's digest"])
async def test_front_process_serves_a_fetch_itself_only_if_the_login_carries_a_credential_proof(
    header, proof
):
    log_in = mock.AsyncMock(return_value=mock.Mock(proof=proof))
    routing = HttpRouting(
        cookies=None, handover=None, relay=None, site=None, sources=mock.Mock(),
        logins=mock.Mock(by_header=log_in), tokens=mock.Mock(holder=log_in),
    )  # fmt: skip
    request = make_mocked_request("POST", "/app/git-upload-pack", match_info={"path": "app"})
    assert await routing._is_local_fetch(request, header) == bool(proof)
