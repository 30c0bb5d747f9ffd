"""Learns the other members' *safeguards*: their settings that hide refs or delay deletion.

A node follows the strictest of them, so that one with an incomplete configuration file leaks and
deletes nothing. Members report only configured values, so a value ends when the last member has
dropped it. A member that is down keeps counting until it is removed.

The core saves what it has learnt in a file, which the edge and the fronts read.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path

from google.protobuf import json_format

from quorepo.internal.v1.archive_pb2 import Safeguards
from quorepo.internal.v1.core_pb2 import CoreStatus, MemberSafeguards
from quorepo.storage.disk.layout import write_durably
from quorepo.storage.processes.logs import fields
from quorepo.storage.processes.ticks import next_tick

log = logging.getLogger(__name__)

FILE_NAME = "safeguards.json"
_INTERVAL_S = 2.0
_FIRST_INTERVAL_S = 0.1  # until a new disk has heard a member


def strictest(all_safeguards: Collection[Safeguards]) -> Safeguards:
    """Combines several nodes' settings for hidden refs and retention, taking the strictest value of
    each.
    """
    return Safeguards(
        hidden_refs=sorted({prefix for one in all_safeguards for prefix in one.hidden_refs}),
        never_sweeps=any(one.never_sweeps for one in all_safeguards),
        never_prunes=any(one.never_prunes for one in all_safeguards),
        retired_retention_s=max(one.retired_retention_s for one in all_safeguards),
        undelete_retention_s=max(one.undelete_retention_s for one in all_safeguards),
        prune_grace_s=max(one.prune_grace_s for one in all_safeguards),
        history_retention_s=max(one.history_retention_s for one in all_safeguards),
    )


def config_values(safeguards: Safeguards) -> dict[str, object]:
    """Returns the settings for hidden refs and retention as configuration values, by key."""
    history_s = safeguards.history_retention_s
    return {
        "git.hidden_refs": tuple(safeguards.hidden_refs),
        "storage.sweep": not safeguards.never_sweeps,
        "storage.prune": not safeguards.never_prunes,
        "storage.retired_retention_s": safeguards.retired_retention_s,
        "storage.undelete_retention_s": safeguards.undelete_retention_s,
        "storage.prune_grace_s": safeguards.prune_grace_s,
        "storage.history_retention_s": 0.0 if history_s == math.inf else history_s,
    }


def read_safeguards(data_dir: Path) -> MemberSafeguards | None:
    """Returns the members' settings for hidden refs and retention as last saved, or None.

    A damaged file reads as incomplete. Blocks.
    """
    try:
        text = (data_dir / FILE_NAME).read_text()
        return json_format.Parse(text, MemberSafeguards(), ignore_unknown_fields=True)
    except FileNotFoundError:
        return None
    except OSError, ValueError, json_format.ParseError:
        return MemberSafeguards(incomplete=True)


class SafeguardWatch:
    """Tracks the other members' settings for hidden refs and retention (safeguards), in memory and
    on disk.

    Runs in the core's event loop.
    """

    def __init__(self, data_dir: Path, node: str, own: Safeguards, *, is_new_disk: bool) -> None:
        """Reads the file. Call it before Raft starts, because it marks a new disk as incomplete."""
        self._data_dir = data_dir
        self._node = node
        self._own = own
        self._failure = ""  # of the last write
        self.known = read_safeguards(data_dir) or MemberSafeguards(incomplete=is_new_disk)
        if is_new_disk:
            self._save(self.known)

    def in_force(self) -> Safeguards:
        """Returns the effective settings for hidden refs and retention: the strictest of all
        members.

        Nothing is swept while they are incomplete.
        """
        unheard = Safeguards(never_sweeps=self.known.incomplete)
        return strictest([self._own, unheard, *self.known.members.values()])

    def describe(self, status: CoreStatus) -> None:
        """Adds this node's and the known members' settings for hidden refs and retention to a
        status.
        """
        status.safeguards.CopyFrom(self.known)
        status.safeguards.members[self._node].CopyFrom(self._own)

    async def run(
        self,
        others: Callable[[], Collection[str] | None],
        ask: Callable[[], Awaitable[Collection[CoreStatus]]],
        last_answers: Callable[[], Collection[CoreStatus]],
    ) -> None:
        """Polls the other members' settings for hidden refs and retention, until it is cancelled.

        Args:
            others: returns the other members; None while this node's log does not show it as one.
            ask: asks them for their statuses now.
            last_answers: returns their recent statuses, which spares the calls.
        """
        while True:
            if (members := others()) is not None:
                await self.record_statuses(
                    members, await ask() if self.known.incomplete else last_answers()
                )
            await next_tick(_FIRST_INTERVAL_S if self.known.incomplete else _INTERVAL_S)

    async def record_statuses(
        self, others: Collection[str], statuses: Collection[CoreStatus]
    ) -> None:
        """Reads the other members' settings for hidden refs and retention from their statuses, and
        saves them.
        """
        answers = {status.node: status.safeguards.members for status in statuses}
        # A member's own word counts most, and hearsay only for one that this node has never heard.
        found = {name: one for members in answers.values() for name, one in members.items()}
        found |= self.known.members
        found |= {name: members.get(name, Safeguards()) for name, members in answers.items()}

        # Another new disk knows no more than this one. But founders have only each other.
        has_heard_enough = 2 * (1 + len(answers)) > 1 + len(others) or any(
            not status.safeguards.incomplete for status in statuses
        )
        known = MemberSafeguards(
            members={name: one for name, one in found.items() if name in others},
            incomplete=self.known.incomplete and not has_heard_enough,
        )
        await asyncio.to_thread(self._save, known)
        self.known = known

    def _save(self, known: MemberSafeguards) -> None:
        """Writes the file if it differs, also after damage or a failed write. Blocks."""
        if read_safeguards(self._data_dir) == known:
            return
        try:
            write_durably(self._data_dir / FILE_NAME, json_format.MessageToJson(known).encode())
            self._failure = ""
        except OSError as error:
            if self._failure != str(error):
                log.warning("cannot record the members' settings", extra=fields(error=str(error)))
            self._failure = str(error)
