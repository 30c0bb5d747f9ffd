"""Repairs a running node's damaged state: downloads a healthy peer's snapshot, and restarts the
core to install it.

Invariant: the snapshot is at least as new as the damaged state, so nothing that this replica has
applied is lost. Members repair one at a time, because each stops serving meanwhile. If a repair
fails, the replica serves again unless it was outvoted, since it cannot tell its wrong rows then.

Without a healthy peer nothing is replaced. The fault may then be in the sums, which `recount.py`
finds out. `switch.py` installs the staged snapshot at the next start.
"""

import asyncio
import logging
import random
import time
from collections.abc import Callable, Sequence

from quorepo.cluster.repair.fetching import stage_snapshot, stop_if_recurring
from quorepo.cluster.repair.peers import Peers
from quorepo.cluster.repair.recount import Recounts
from quorepo.cluster.repair.replica import Replica
from quorepo.cluster.repair.verdicts import Peer, healthy_peers, is_majority
from quorepo.cluster.snapshot.receiver import SnapshotReceiver
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

# First the other members hear of the damage, and those with the same false alarm notice theirs.
_ANNOUNCE_S = 3.0
_CATCH_UP_S = 0.2  # for a follower to apply what this replica has
_STALLED_S = 15.0  # without progress, a healthy peer that is behind counts as absent
_RETRY_S_MIN = 2.0
_RETRY_S_MAX = 300.0
_RECOUNT_S_MIN = 15.0
_RECOUNT_S_MAX = 3600.0
_RANDOM = random.SystemRandom()


class _Backoff:
    """Doubles the pause between attempts, until their circumstances change."""

    def __init__(self, pause_s_min: float, pause_s_max: float) -> None:
        self._pause_s_min = pause_s_min
        self._pause_s_max = pause_s_max
        self._circumstances: object = None
        self._pause_s = self._next_at = 0.0

    def is_due(self, circumstances: object) -> bool:
        if circumstances != self._circumstances:
            self._circumstances = circumstances
            self._pause_s = self._next_at = 0.0
        return time.monotonic() >= self._next_at

    def note_attempt(self) -> None:
        self._pause_s = min(2 * self._pause_s or self._pause_s_min, self._pause_s_max)
        self._next_at = time.monotonic() + self._pause_s


class Repairer:
    """Decides the next step for one group's damaged state. Runs in the core's event loop."""

    def __init__(
        self,
        node: str,
        replica: Replica,
        peers: Peers,
        recounts: Recounts,
        receiver: SnapshotReceiver,
        restart: Callable[[], None],
    ) -> None:
        """`restart` ends the core in an orderly way."""
        self._node = node
        self._replica = replica
        self._peers = peers
        self._recounts = recounts
        self._receiver = receiver
        self._restart = restart
        # Both kinds of attempt interrupt the service.
        self._repairs = _Backoff(_RETRY_S_MIN, _RETRY_S_MAX)
        self._recounting = _Backoff(_RECOUNT_S_MIN, _RECOUNT_S_MAX)
        self._sound_index = 0  # of the most advanced healthy peer
        self._advanced_at = 0.0

    async def step(self) -> None:
        """Makes one attempt to repair a damaged state: from a healthy peer's snapshot if there is
        one, or else by checking whether its rows are intact and only their checksums wrong.
        """
        replica = self._replica
        applied_index = replica.store.applied_index
        peers = await self._peers.ask()
        if (damage := replica.damage) is None or damage.is_staged or replica.is_recounting:
            return

        if time.monotonic() < replica.damaged_at + _ANNOUNCE_S:
            return

        sound = healthy_peers(peers, replica.group, damage.outvoted_by)
        sources = [one for one in sound if one.state(replica.group).applied_index >= applied_index]
        replica.lacks_source = not sources and not self._is_catching_up(sound)
        if replica.lacks_source:
            replica.repair_error = ""  # or health would blame it on the next source
            await self._recount(peers)
            return

        # A peer that is behind catches up first, if necessary with this replica as its leader.
        if sources and not self._peers.is_any_repairing(peers):
            await stop_if_recurring(self._node, replica.layout, replica.record, peers)
            if self._repairs.is_due({peer.node for peer in sound}) and await self._take_turn():
                await self._repair(sources)

    def _is_catching_up(self, sound: Sequence[Peer]) -> bool:
        """Returns whether a healthy peer has advanced recently. One that needs a snapshot gets none
        from damaged replicas, and must not keep them from settling a false alarm."""
        if not sound:
            return False

        index = sound[0].state(self._replica.group).applied_index
        if index != self._sound_index:
            self._sound_index = index
            self._advanced_at = time.monotonic()
        return time.monotonic() < max(self._advanced_at, self._replica.damaged_at) + _STALLED_S

    async def _take_turn(self) -> bool:
        """Announces the repair, and then checks that no peer is repairing. Of two concurrent
        attempts, at least one sees the other.
        """
        self._replica.is_repairing = True
        if not self._peers.is_any_repairing(await self._peers.ask()):
            return True

        self._replica.is_repairing = False
        await asyncio.sleep(_RANDOM.random())
        return False

    async def _repair(self, sources: Sequence[Peer]) -> None:
        replica = self._replica
        await self._receiver.cancel(replica.group)
        if (damage := replica.damage) is None:  # a recount has ended meanwhile
            replica.is_repairing = False
            return

        await replica.set_in_service(False)
        await asyncio.sleep(_CATCH_UP_S)
        replica.repair_error = await stage_snapshot(
            self._receiver, replica.layout, replica.record, sources, replica.store.applied_index
        )
        if not replica.repair_error:
            log.warning("restarting to install an intact state", extra=fields(group=replica.group))
            self._restart()
            return

        self._repairs.note_attempt()
        replica.is_repairing = False
        if not damage.outvoted_by:
            await replica.set_in_service(True)

    async def _recount(self, peers: Sequence[Peer]) -> None:
        """Leads a recount if this is the first damaged member by name, and one could decide."""
        replica = self._replica
        running = [peer for peer in peers if peer.status.groups and peer.status.condition.states]
        if any(peer.node < self._node and peer.state(replica.group).damage for peer in running):
            return

        voters = replica.voters()
        if len(voters) < 2 or not is_majority([self._node, *(one.node for one in running)], voters):
            return

        damaged = {peer.node: peer.state(replica.group).damage for peer in running}
        if self._recounting.is_due((damaged, replica.damaged_at)):
            await self._recounts.lead(running)
            self._recounting.note_attempt()
