"""What other replicas have promised this replica: the least that their disks must still hold.

Owns the promises that stay valid whatever Raft does to a log. Must not know how they are used.

    term         it voted, campaigned or acknowledged in this term; its vote file is not older
    acked        (term, index): it acknowledged the log up to `index` while this replica led
                 `term`. While it stays in that term, its log cannot end before `index`
    committed    acknowledged and committed: no leader of any term removes it

An acknowledged entry that was not committed may rightly be gone in a later term, so an index alone
proves nothing.
"""

from __future__ import annotations

import dataclasses

from quorepo.cluster.raft.engine import Engine, Node


@dataclasses.dataclass(frozen=True, slots=True)
class Heard:
    """Promises of one replica in one group; see the module."""

    term: int = 0
    acked: tuple[int, int] = (0, 0)
    committed: int = 0

    def and_also(self, other: Heard) -> Heard:
        """Combines two sets of promises."""
        return Heard(
            max(self.term, other.term),
            max(self.acked, other.acked),
            max(self.committed, other.committed),
        )

    def broken_by(self, term: int, last_index: int) -> str:
        """Names the promise that a disk with this term and last index breaks; empty if none."""
        if term < self.term:
            return f"it took part in term {self.term}, and its disk knows term {term}"
        index = self.committed
        if term == self.acked[0]:
            index = max(index, self.acked[1])
        if last_index < index:
            return f"it acknowledged entry {index}, and its log ends at {last_index}"
        return ""


class Promises:
    """The part of a group that remembers promises."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._heard: dict[Node, Heard] = {}
        self._led_term = 0

    def note_leading(self) -> None:
        """Notes that the coming acknowledgements belong to the current term."""
        self._led_term = self._engine.current_term

    def note_term_of(self, node: Node, term: int) -> None:
        """Notes that `node` has stored `term` durably."""
        known = self._heard.get(node)
        if known is None or known.term < term:
            self._heard[node] = (known or Heard()).and_also(Heard(term=term))

    def note_acknowledged(self) -> None:
        """Keeps the followers' acknowledgements when this replica stops leading."""
        for node in self._engine.match_index:
            self._heard[node] = self.heard_of(node, leading=True)

    def heard_of(self, node: Node, *, leading: bool) -> Heard:
        """All promises of `node`; with `leading`, its current match index counts too."""
        heard = self._heard.get(node, Heard())
        index = self._engine.match_index.get(node, 0) if leading else 0
        if not index:
            return heard
        acked = (self._led_term, index)
        return heard.and_also(Heard(self._led_term, acked, min(index, self._engine.commit_index)))
