"""Computes how much time is left until the deadline of a gRPC call."""

from quorepo.rpc.edge.grpc.calls.error_status import Context

_ANSWER_MARGIN_S = 0.1  # of a client's deadline, kept for the answer that says what happened
_ANSWER_SHARE_MAX = 0.1


def time_left_s(context: Context, at_most_s: float) -> float:
    """Returns how long the call may still work: the client's deadline less a margin, at most
    `at_most_s`.
    """
    remaining = context.time_remaining()
    if remaining is None:
        return at_most_s
    margin_s = min(_ANSWER_MARGIN_S, remaining * _ANSWER_SHARE_MAX)
    return max(0.001, min(at_most_s, remaining - margin_s))
