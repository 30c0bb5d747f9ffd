"""The error for a read whose worker was ended. It says which time limit ran out.

Must not know what the worker did.
"""

from __future__ import annotations

from quorepo.rpc.config.sections import ApiSection
from quorepo.storage.errors import DeadlineExceeded, LimitExceeded, QuorepoError


def took_too_long(api: ApiSection, what: str, timeout_s: float, limit: str) -> QuorepoError:
    """The error for `what`, which had `timeout_s`: what the caller's deadline left of the limit.

    `limit` is the name of a key of `[api]`.
    """
    if timeout_s < getattr(api, limit):
        return DeadlineExceeded(
            f"{what} took longer than the {timeout_s:.3g} s that the call's deadline left",
            next_step="ask for less, or give it more time",
        )
    return LimitExceeded(
        f"{what} took longer than api.{limit} ({timeout_s:g} s)",
        limit=f"api.{limit}",
        next_step="ask for less, or ask the operator to raise the limit",
    )
