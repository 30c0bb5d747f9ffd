"""Splits a mirror's push into smaller pushes that fit the remote's size limit.

No server announces its limit, so each run learns it from refusals. Must not know how refs travel.
"""

from __future__ import annotations

import math
import re
from collections.abc import Awaitable, Mapping, Sequence

from quorepo.rpc.edge.imports.fetching import SourceFailed
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.git.tables.walk import commits_between
from quorepo.storage.history.history_source import History
from quorepo.storage.history.revisions import peel
from quorepo.storage.limits import MIB
from quorepo.storage.packs.packfile import COMMIT

_FIRST_BYTES_MAX = 2_000_000_000  # GitHub takes 2 GiB
# git's protocol has no code for this refusal.
_TOO_LARGE = re.compile(
    r"\b(pack|push)\b[^.]{0,60}(exceeds|too large|(larger|greater) than)|push_bytes_max", re.I
)
# Some servers and gateways just hang up (0) or fail when a body is too large or too slow.
_UNCLEAR_STATUSES, _UNCLEAR_BYTES_MIN = (0, 408, 500, 502, 504), MIB
_SEARCH_PACKS, _SEARCH_BYTES_MIN = 4, 16 * MIB


class PushSizes:
    """Estimates the largest pack that a push mirror's remote accepts, from one run's refusals."""

    def __init__(self) -> None:
        self._aim = _FIRST_BYTES_MAX
        self._too_large = math.inf  # the smallest such pack
        self._last = self._largest = self._wasted = 0
        self.reason = ""  # why that pack was refused
        self.failure: SourceFailed | None = None  # set if its size is only a suspicion

    def may_try(self, size: int, can_shrink: bool) -> bool:
        """Whether a pack of so many bytes is worth its upload."""
        return size <= self._aim if can_shrink else size < self._too_large

    @property
    def may_double(self) -> bool:
        """Whether twice the last pack would still fit."""
        return 2 * self._last <= self._aim

    @property
    def may_search(self) -> bool:
        """Whether the search for the refs that a hook refuses may cost more uploads."""
        return self._wasted < max(_SEARCH_PACKS * self._largest, _SEARCH_BYTES_MIN)

    async def watch(self, size: int, push: Awaitable[list[str]]) -> list[str] | None:
        """Awaits a push of `size` bytes, and learns from it how large a pack the remote takes.

        Returns each ref's reason, or None if a smaller pack may pass. Raises as the push does.
        """
        self._last, self._largest = size, max(self._largest, size)
        try:
            reasons = await push
        except SourceFailed as error:
            is_certain = error.status == 413 or _TOO_LARGE.search(error.message)
            is_likely = error.status in _UNCLEAR_STATUSES and size >= _UNCLEAR_BYTES_MIN
            if error.wait_s or not (is_certain or is_likely):
                raise
            self.reason, self.failure = error.message, None if is_certain else error
        else:
            if not all(reasons):
                return reasons
            # git translates its explanation, but not this verdict.
            is_unread = reasons[0].startswith("unpacker error") and "fsck" not in reasons[0]
            if not (_TOO_LARGE.search(reasons[0]) or (is_unread and size >= _UNCLEAR_BYTES_MIN)):
                self._wasted += size
                return reasons
            self.reason, self.failure = reasons[0], None
        self._too_large, self._aim = size, min(self._aim, size // 2)
        return None


def steps_to(view: RepositoryView, name: bytes, theirs: Mapping[bytes, bytes]) -> list[bytes]:
    """The values that the remote's ref can take in turn; the last is ours. Blocks.

    If the whole change is a fast-forward, each step is one too. A tag has one step, because a
    client that has fetched a tag keeps that value.
    """
    history, steps = History(view.packs), [view.refs[name]]
    if name.startswith(b"refs/tags/") or view.packs.object_type(steps[0]) != COMMIT:
        return steps
    held = _commits(history, theirs)
    usable = set(commits_between(history.reader, steps, held.values()).new)
    if name in held and steps[0] in (later := _descendants(history, steps, held[name])):
        usable &= later
    while parent := next((p for p in history.commit(steps[-1]).parents if p in usable), None):
        steps.append(parent)
    return steps[::-1]


def refs_beyond(view: RepositoryView, names: Sequence[bytes], oid: bytes) -> list[bytes]:
    """Those of the refs whose history has this commit, or the commit of this tag. Blocks."""
    history = History(view.packs)
    commit, kind = peel(history, oid)
    if kind != COMMIT:
        return []
    tips = _commits(history, {name: view.refs[name] for name in names})
    later = _descendants(history, list(tips.values()), commit)
    return [name for name, tip in tips.items() if tip in later]


def _commits(history: History, refs: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """The commit of each ref that leads to one of ours."""
    peeled = {name: peel(history, oid) for name, oid in refs.items() if oid in history.objects}
    return {name: oid for name, (oid, kind) in peeled.items() if kind == COMMIT}


def _descendants(history: History, tips: Sequence[bytes], commit: bytes) -> set[bytes]:
    """A commit and its descendants in the history of the tips."""
    found = {commit}
    for oid in reversed(commits_between(history.reader, tips, [commit]).new):
        if not found.isdisjoint(history.commit(oid).parents):
            found.add(oid)
    return found
