"""Pauses a node that keeps winning the race for a branch, so that other nodes do not starve.

Within a node, writers queue (`rpc/edge/writes/branch_queues.py`). Between nodes they race, and the
node nearest the leader, or with the quickest work, could win for ever. The log shows lost races, so
the winner sees them and pauses before it continues. It cannot know how long the other node needs,
so after a pause that was too short the next pause is four times as long. It keeps working for half
of the time in any case, because the losers may have left.
"""

import asyncio
import collections
import dataclasses
from typing import Final

from cachetools import LRUCache

from quorepo.rpc.edge.reads.reads import Reads
from quorepo.storage.errors import NotFound, Unavailable

_WAIT_S_MIN: Final = 0.05  # a small commit takes 10 to 20 ms
_WAIT_S_MAX: Final = 3.2
_POLLS: Final = 10  # in one wait, whether the other is done
_LATELY_S: Final = 5.0  # who has not changed a branch for that long is in nobody's way
_LOSSES_AGE_MS: Final = 1000
_REQUESTS_SCANNED: Final = 20
_BRANCHES_MAX: Final = 1000
_OWN_LOSSES_MAX: Final = 1000

Branch = tuple[str, bytes]  # path, ref


@dataclasses.dataclass(slots=True)
class _Winner:
    """This node's last successful update of a branch, and the state of its backoff on the branch.

    Times are on the event loop's clock.
    """

    tip: bytes | None = None  # what it moved the branch to
    won_s: float = 0.0
    waited_until_s: float = 0.0
    wait_s: float = _WAIT_S_MIN
    # Losses that were answered with a wait.
    known: collections.deque[bytes] = dataclasses.field(
        default_factory=lambda: collections.deque(maxlen=2 * _REQUESTS_SCANNED)
    )


class BranchBackoff:
    """Delays this node's next update of a branch when other nodes have lost the race for it.

    One per node; lives in one event loop.
    """

    def __init__(self, reads: Reads) -> None:
        self._reads = reads
        self._winners: LRUCache[Branch, _Winner] = LRUCache(_BRANCHES_MAX)
        self._own_losses: collections.deque[bytes] = collections.deque(maxlen=_OWN_LOSSES_MAX)

    def won(self, branch: Branch, tip: bytes | None) -> None:
        """Records that this node moved the branch to `tip`, or deleted it (None)."""
        now_s = asyncio.get_running_loop().time()
        winner = self._winners.setdefault(branch, _Winner())
        if now_s - winner.won_s > _LATELY_S:
            winner.wait_s = _WAIT_S_MIN
        winner.won_s, winner.tip = now_s, tip

    def lost(self, request_id: bytes) -> None:
        """Records that a request on this node failed to update a branch because a concurrent update
        came first.
        """
        self._own_losses.append(request_id)

    async def before(self, branch: Branch, at_most_s: float) -> None:
        """Pauses this node's update of a branch if other nodes have just lost the race for it, so
        that one of them can go first.
        """
        winner, loop = self._winners.get(branch), asyncio.get_running_loop()
        if winner is None or loop.time() - winner.won_s > _LATELY_S:
            return
        path, ref = branch
        view = self._reads.cached(path)
        if view is None or view.refs.get(ref) != winner.tip:
            return  # another one won the last race
        lost = self._reads.lost_races(view, ref, _LOSSES_AGE_MS, _REQUESTS_SCANNED)
        new = [one for one in lost if one not in self._own_losses and one not in winner.known]
        if not new or loop.time() - winner.waited_until_s < winner.wait_s:
            return
        winner.known.extend(new)
        wait_s = min(winner.wait_s, at_most_s)
        if await self._is_moved(branch, winner.tip, wait_s):
            winner.wait_s = _WAIT_S_MIN
        else:
            winner.wait_s = min(_WAIT_S_MAX, 4 * winner.wait_s)
        winner.waited_until_s = loop.time()

    async def _is_moved(self, branch: Branch, tip: bytes | None, wait_s: float) -> bool:
        """Whether the branch changes within that time; returns as soon as that is known."""
        (path, ref), loop = branch, asyncio.get_running_loop()
        end_s = loop.time() + wait_s
        while loop.time() < end_s:
            await asyncio.sleep(wait_s / _POLLS)
            try:
                await self._reads.states.confirm(max(0.001, end_s - loop.time()))
                view = await self._reads.open(path, consistency="local")
            except Unavailable, NotFound:
                return False  # what comes next says so better
            if view.refs.get(ref) != tip:
                return True
        return False
