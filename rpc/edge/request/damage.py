"""Decides which error a request reports when this node's SQLite state is damaged."""

import contextlib
from collections.abc import Iterator

from quorepo.storage.errors import DamagedState, OutcomeUnknown, Unavailable


@contextlib.contextmanager
def skipped_if_unavailable() -> Iterator[None]:
    """Skips an optional lookup if the state is absent or busy, but not if it is damaged."""
    try:
        yield
    except DamagedState:
        raise
    except Unavailable:
        pass


def after_proposal(damage: DamagedState) -> OutcomeUnknown:
    """Returns the "outcome unknown" error for a write that found this node's SQLite state damaged
    after its Raft proposal.

    A rejection would say that it failed.
    """
    return OutcomeUnknown(
        f"the change may have been applied, but {damage.message}",
        next_step="retry with the same request id on another node",
    )
