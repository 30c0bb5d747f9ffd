"""Compares one replica's state with those of its peers, and acts on the result.

A replica's own checks miss rows that were written wrongly together with their sums, as by a bug in
apply. But all replicas apply the same log, so at one log index their sums must have the same total.

- If a majority has this replica's total, its state is confirmed, and may repair others.
- If a majority agrees on another total, it is outvoted, and counts as damaged.
- If totals differ without a majority, it is disputed. It serves, but is not copied.

The totals in the regular statuses only raise a suspicion; each action needs fresh reports.
`verdicts.py` makes the decisions.
"""

import logging
import time
from collections.abc import Sequence

from quorepo.cluster.repair.peers import Peers
from quorepo.cluster.repair.replica import Replica, describe_state
from quorepo.cluster.repair.scrub import StateScrub
from quorepo.cluster.repair.verdicts import Comparison, Peer, Totals, compare
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.head import Trust
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_ASK_INTERVAL_S = 3.0  # between two requests for all totals


class Comparisons:
    """Compares one group's state checksum with the peers', and marks the state as confirmed,
    disputed or damaged.

    Runs in the core's event loop.
    """

    def __init__(self, node: str, replica: Replica, peers: Peers, scrub: StateScrub) -> None:
        self._node = node
        self._replica = replica
        self._peers = peers
        self._scrub = scrub
        self._ask_at = 0.0

    async def follow(self, heard: Sequence[Peer]) -> None:
        """Compares this replica's state checksum with those in the peers' periodic statuses, and
        asks for their full lists of recent checksums if in doubt.
        """
        replica = self._replica
        found = self._compare(heard, self._totals_back_to(heard))
        is_newly_confirmed = found.is_confirmed and _awaits_confirmation(replica.store)
        is_open = found.differing or found.uncompared or replica.differs_from or is_newly_confirmed
        if is_open and time.monotonic() >= self._ask_at:
            self._ask_at = time.monotonic() + _ASK_INTERVAL_S
            await self.decide(await self._peers.ask(all_totals=True))

    async def decide(self, peers: Sequence[Peer]) -> list[str]:
        """Compares this state's recent checksums with the peers', and marks the state as confirmed,
        disputed or damaged accordingly.

        Returns the peers without a common index.
        """
        replica = self._replica
        if replica.damage is not None or replica.is_recounting or replica.store.trust is None:
            replica.differs_from = []
            return []

        store = replica.store
        found = self._compare(peers, dict(store.totals()))
        if found.outvoted_by:
            finding = f"its rows differ from those of {', '.join(found.outvoted_by)}"
            await replica.mark_damaged(replica.epoch, finding, found.outvoted_by)
            return found.uncompared

        self._dispute(found.opponents)
        if found.is_confirmed and _awaits_confirmation(store):
            await replica.use_store(
                lambda now: now.set_trust(Trust.CONFIRMED) if now is store else None
            )
        return found.uncompared

    def _dispute(self, opponents: list[str]) -> None:
        if opponents and not self._replica.differs_from:
            log.error(
                "this node's state differs from that of other voters, and no majority decides",
                extra=fields(group=self._replica.group, peers=",".join(opponents)),
            )
            self._scrub.request()  # if one side fails its own check, that settles it
        self._replica.differs_from = opponents

    def _totals_back_to(self, peers: Sequence[Peer]) -> Totals:
        """Returns this replica's state checksums back to the oldest index that a peer reports.

        To copy all of them every second would be a large part of an idle node's work.
        """
        store, group = self._replica.store, self._replica.group
        applied = store.applied_index
        oldest = min([applied, *(index for peer in peers for index in peer.state(group).totals)])
        return dict(store.totals(applied - oldest + 1))  # a batch has at least one entry

    def _compare(self, peers: Sequence[Peer], own: Totals) -> Comparison:
        replica = self._replica
        report = describe_state(replica.group, replica.record, replica.store)
        report.totals.update(own)
        report.differs_from.extend(replica.differs_from)

        states = {peer.node: peer.state(replica.group) for peer in peers}
        return compare(self._node, {**states, self._node: report}, replica.voters())


def _awaits_confirmation(store: StateStore) -> bool:
    """Returns whether a state has new checksums, or is a copy that does not yet count in
    comparisons.
    """
    is_copy = store.trust == Trust.CONFIRMED and store.origin is not None
    return store.trust == Trust.UNCONFIRMED or is_copy
