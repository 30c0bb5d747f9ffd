"""Makes the periodic tasks of a process wake up together.

Waking a sleeping process costs more CPU than most polls do, and a node has dozens of them. So each
pause is shortened a little until it ends at a multiple of its interval, where the others end too.
"""

import asyncio

_GRID_S_MAX = 1.0  # longer intervals need only meet the others, and then do so sooner
_SHORTENED_MAX = 1 / 8  # of the grid, so that a slow step is still followed by a pause
_PHASE_S = 0.025  # after Raft's heartbeats, whose thread would compete for the GIL
_EARLY_S = 0.002  # an event loop may round a timer down


def tick_pause_s(now_s: float, interval_s: float) -> float:
    """Returns how long to sleep so that periodic tasks wake up at the same instants. The pause is
    at least 7/8 of `interval_s`, and at most 2 ms more than it.
    """
    grid_s = min(interval_s, _GRID_S_MAX)
    if grid_s <= _EARLY_S or interval_s == float("inf"):
        return interval_s

    late_s = (now_s + interval_s + _EARLY_S) % grid_s - _EARLY_S
    return interval_s - min(late_s, grid_s * _SHORTENED_MAX)


async def next_tick(interval_s: float) -> None:
    """Sleeps for about `interval_s`, aligned so that the periodic tasks of this process wake up
    together.
    """
    await asyncio.sleep(tick_pause_s(asyncio.get_running_loop().time() - _PHASE_S, interval_s))
