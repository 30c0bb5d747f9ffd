"""How much of a client's deadline a call may use."""

from types import SimpleNamespace

import pytest

from quorepo.rpc.edge.grpc.calls.call_deadlines import time_left_s


@pytest.mark.parametrize("deadline_s", [0.02, 0.1, 0.25, 5])
def test_call_uses_most_of_its_deadline_and_reserves_time_for_the_response(deadline_s):
    context = SimpleNamespace(time_remaining=lambda: deadline_s)
    assert 0.85 * deadline_s < time_left_s(context, 10) < deadline_s
