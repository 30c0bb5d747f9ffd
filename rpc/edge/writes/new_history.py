"""Limits a check of pushed history to the commits that the existing refs do not reach."""

from collections.abc import Awaitable, Callable

from quorepo.storage.errors import LimitExceeded
from quorepo.storage.history.rules.rule_jobs import COMMITS_LIMIT

# Takes the accepted tips and `commits_max` of `new_commits`. Returns the fault of each tip.
# A fault is false for a tip that has none.
type Find[Fault] = Callable[[list[bytes], int], Awaitable[list[Fault]]]

_NEAR_COMMITS_MIN = 50
_REFS_PER_COMMIT = 10  # to look up so many refs costs about as much as to check one commit


async def find_faults[Fault](
    find: Find[Fault],
    near: set[bytes],
    all_accepted: Callable[[], Awaitable[set[bytes]]],
    ref_count: int,
) -> list[Fault]:
    """Runs the check `find` on the pushed commits that no existing ref reaches, and returns the
    violations. Returns none if the commits beyond the tips in `near` have none.

    There may be very many refs, so `near` is tried first. That walk gives up when it would cost
    more than all refs do, as for a new branch on top of a long-lived one.
    """
    if not near:
        return await find([*await all_accepted()], 0)
    commits_max = _NEAR_COMMITS_MIN + ref_count // _REFS_PER_COMMIT if ref_count > len(near) else 0
    try:
        faults = await find([*near], commits_max)
    except LimitExceeded as error:
        if error.limit != COMMITS_LIMIT:
            raise
    else:
        if any(faults) and (every := await all_accepted()) != near:
            return await find([*every], 0)
        return faults
    every = await all_accepted()
    faults = await find([*every], 0)
    # The commits where a walk stops excuse their files, so the longer walk can find fewer faults.
    if any(faults) and every != near and not any(beyond_near := await find([*near], 0)):
        return beyond_near
    return faults
