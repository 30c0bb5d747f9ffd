"""Tracks each peer's votes and acknowledgements (its promises), to detect a disk rollback.

Owns the promises that stay valid whatever Raft does to a log.

    term         it voted, campaigned or acknowledged in this term; its vote file is not older
    acked        (term, index): it acknowledged the log up to `index` while this replica led
                 `term`. While it stays in that term, its log cannot end before `index`
    committed    acknowledged and committed: no leader of any term removes it

An acknowledged entry that was not committed may rightly be gone in a later term, so an index alone
proves nothing.
"""

import dataclasses

from quorepo.cluster.raft.engine import Engine, Node


@dataclasses.dataclass(frozen=True, slots=True)
class Promised:
    """The term and the log entries that one replica acknowledged, and so must still have on disk.

    It covers one group. The module's docstring explains the fields.
    """

    term: int = 0
    acked: tuple[int, int] = (0, 0)
    committed: int = 0

    def merged_with(self, other: Promised) -> Promised:
        """Returns the field-wise maximum of two records of a replica's acknowledged term and
        entries.
        """
        return Promised(
            max(self.term, other.term),
            max(self.acked, other.acked),
            max(self.committed, other.committed),
        )

    def broken_by(self, term: int, last_index: int) -> str:
        """Describes which acknowledged term or entry a disk with this term and last index has lost;
        "" if none.
        """
        if term < self.term:
            return f"it took part in term {self.term}, and its disk knows term {term}"
        index = self.committed
        acked_term, acked_index = self.acked
        if term == acked_term:
            index = max(index, acked_index)
        if last_index < index:
            return f"it acknowledged entry {index}, and its log ends at {last_index}"
        return ""


class Promises:
    """Records what each peer voted and acknowledged, to detect a disk that later forgets it."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._promised: dict[Node, Promised] = {}
        self._led_term = 0

    def note_leading(self) -> None:
        """Records the term in which this replica leads, so that its followers' acknowledgements are
        attributed to that term.
        """
        self._led_term = self._engine.current_term

    def note_term_of(self, node: Node, term: int) -> None:
        """Notes that `node` has stored `term` durably."""
        known = self._promised.get(node)
        if known is None or known.term < term:
            self._promised[node] = (known or Promised()).merged_with(Promised(term=term))

    def note_acknowledged(self) -> None:
        """Saves each follower's match index when this replica stops leading, so that a later
        rollback of that follower's disk can still be detected.
        """
        for node in self._engine.match_index:
            self._promised[node] = self.promised_by(node, leading=True)

    def promised_by(self, node: Node, *, leading: bool) -> Promised:
        """Returns the term and entries that `node` has acknowledged, and so must not forget.

        With `leading`, its current match index counts too.
        """
        promised = self._promised.get(node, Promised())
        index = self._engine.match_index.get(node, 0) if leading else 0
        if not index:
            return promised
        acked = (self._led_term, index)
        return promised.merged_with(
            Promised(self._led_term, acked, min(index, self._engine.commit_index))
        )
