"""The search for one order of calls that explains every answer, of several clients at a time.

Here they use the same few paths: they create, delete, rename, fork and undelete repositories, write
a text into them and read it. What others do needs a call and a state of its own
(`ref_rivals.py`).
"""

import contextlib
import dataclasses
import itertools
import math
import random
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol

# The kinds of calls, and how many of each there may be, to find much at once.
KINDS = {"read": 6, "create": 3, "delete": 3, "rename": 4, "fork": 1, "write": 4, "undelete": 3}

ABSENT = "not found"
TAKEN = "already exists"

STATES_MAX = 500_000  # bounds the memory of a search; 400 calls usually need a few thousand
KEPT_UNHEARD_MAX = 3  # bounds the time of the searches that follow one without a verdict


class NoVerdict(AssertionError):
    """The search for an order has reached its limit."""


class Timed(Protocol):
    """A call: when it began and ended, by the monotonic clock, in seconds."""

    @property
    def began(self) -> float: ...

    @property
    def ended(self) -> float: ...


@dataclasses.dataclass(frozen=True)
class Call:
    """What was asked and answered, and when; the times are of the monotonic clock, in seconds."""

    kind: str
    subject: str  # a path, or the id to undelete
    detail: str  # the new path, or the text to write
    answer: str  # the repository's id, or why not; of a read, what it found; empty: it was done
    began: float
    ended: float  # infinite when nobody heard the answer: it may be done at any time, or never

    def __str__(self) -> str:
        return f"{self.kind} {self.subject} {self.detail} -> {self.answer or 'done'}"


def choose(
    chance: random.Random,
    paths: Sequence[str],
    known: Sequence[str],
    text: str,
    kinds: Mapping[str, int] = KINDS,
) -> tuple[str, str, str]:
    """Kind, subject and detail of a call; `known` ids may be undeleted, `text` may be written."""
    kinds = {kind: weight for kind, weight in kinds.items() if kind != "undelete" or known}
    (kind,) = chance.choices(list(kinds), weights=list(kinds.values()))
    subject, detail = chance.sample(paths, 2)
    if kind == "undelete":
        subject = chance.choice(known)
    elif kind == "write":
        detail = text
    elif kind not in ("rename", "fork"):
        detail = ""
    return kind, subject, detail


@dataclasses.dataclass(frozen=True)
class State:
    """Living repositories by path, and the text of each one, deleted ones too."""

    paths: tuple[tuple[str, str], ...] = ()
    texts: tuple[tuple[str, str], ...] = ()

    def after(self, call: Call, found: str) -> Iterator[tuple[State, str]]:
        """What the next step of a call may lead to, given what its steps before found: nothing when
        the answer contradicts it. The second value is what this step found; empty: that was all.

        Most calls look up a repository by its path first, and go by its id then.
        """
        paths, texts = dict(self.paths), dict(self.texts)
        here, there = paths.get(call.subject, ""), paths.get(call.detail, "")
        if call.kind in ("create", "undelete"):
            yield from self._made(call, paths, texts, here or there)
        elif not found:
            if here:
                yield self, here
            elif call.answer == ABSENT:
                yield self, ""
        elif call.answer == ABSENT:
            lost = here != found if call.kind == "rename" else found not in paths.values()
            if lost:
                yield self, ""
        elif call.answer == TAKEN:
            if there:
                yield self, ""
        elif call.kind == "rename":  # of one that was deleted meanwhile it means nothing
            if here == found and not there:
                del paths[call.subject]
                paths[call.detail] = found
                yield _state(paths, texts), ""
            elif found not in paths.values():
                yield self, ""
        elif found in paths.values():
            yield from self._done(call, paths, texts, found, there)

    def _made(
        self, call: Call, paths: dict[str, str], texts: dict[str, str], holder: str
    ) -> Iterator[tuple[State, str]]:
        path, made = call.subject, call.answer
        if call.kind == "undelete":
            path, made = call.detail, call.subject
        if call.answer == TAKEN:
            if holder:
                yield self, ""
        elif call.answer == ABSENT:
            if made in paths.values():
                yield self, ""
        elif not holder and made not in paths.values():
            yield _state({**paths, path: made}, {made: "", **texts}), ""

    def _done(
        self, call: Call, paths: dict[str, str], texts: dict[str, str], found: str, there: str
    ) -> Iterator[tuple[State, str]]:
        """To the living repository `found`."""
        match call.kind:
            case "read":
                if call.answer == f"{found} {texts[found]}":
                    yield self, ""
            case "write":
                yield _state(paths, {**texts, found: call.detail}), ""
            case "delete":
                if call.answer in (found, ""):
                    left = {path: other for path, other in paths.items() if other != found}
                    yield _state(left, texts), ""
            case "fork":
                if not there:
                    paths[call.detail] = call.answer
                    yield _state(paths, {**texts, call.answer: texts[found]}), ""


def _state(paths: Mapping[str, str], texts: Mapping[str, str]) -> State:
    return State(tuple(sorted(paths.items())), tuple(sorted(texts.items())))


def is_explained(calls: Sequence[Timed], start: Any = State()) -> bool:
    """Returns whether one order explains all calls. Raises NoVerdict."""
    with contextlib.suppress(NoVerdict):
        return explained(calls, start)[0] == len(calls)

    # A call without an answer may never have happened, so an order that leaves some out is valid.
    # Few are needed, and the search is short without the others.
    heard = [call for call in calls if math.isfinite(call.ended)]
    unheard = [call for call in calls if math.isinf(call.ended)]
    for count in range(KEPT_UNHEARD_MAX + 1):
        for some in itertools.combinations(unheard, count):
            if explained([*heard, *some], start)[0] == len(heard) + count:
                return True
    raise NoVerdict(f"no verdict: {KEPT_UNHEARD_MAX} calls without an answer do not explain it")


def explained(calls: Sequence[Timed], start: Any = State()) -> tuple[int, list[Timed]]:
    """How many calls one order can explain at most, and those it stops at; `start.after` says what
    a call leads to.

    The order keeps every step of a call between its beginning and its end (Wing and Gong, 1993,
    with the memory of Lowe, 2017). Calls that nobody heard the answer of come last here, and into
    the order only where they help.
    """
    calls = sorted(calls, key=lambda call: (math.isinf(call.ended), call.began))
    heard = sum(not math.isinf(call.ended) for call in calls)
    best, stuck = -1, list[Timed]()
    seen = set[tuple[object, ...]]()
    # All calls before the first are done, and those in the set; what the others found so far.
    stack = [(0, frozenset[int](), frozenset[tuple[int, str]](), start)]
    while stack:
        first, done, found, state = stack.pop()
        while first in done and first < heard:
            done, first = done - {first}, first + 1
        if (first, done, found, state) in seen:
            continue
        seen.add((first, done, found, state))
        if first == heard:
            return len(calls), []
        if len(seen) >= STATES_MAX:
            raise NoVerdict(f"no verdict: the search gave up after {best} calls")
        possible = _possible(calls[:heard], first, done)
        count = first + sum(n < heard for n in done)
        if count > best:
            best, stuck = count, [calls[n] for n in possible]
        end = min(calls[n].ended for n in possible)
        unheard = [n for n in range(heard, len(calls)) if calls[n].began <= end and n not in done]
        known = dict(found)
        # The call that ended first goes on top of the stack, as it most likely took effect first.
        # A wrong guess may show only much later, and each unheard call multiplies the way back.
        for n in unheard + sorted(possible, key=lambda n: -calls[n].ended):
            for after, now_found in state.after(calls[n], known.get(n, "")):
                others = frozenset(each for each in found if each[0] != n)
                if now_found:
                    stack.append((first, done, others | {(n, now_found)}, after))
                else:
                    stack.append((first, done | {n}, others, after))
    return best, stuck


def _possible(calls: Sequence[Timed], first: int, done: frozenset[int]) -> list[int]:
    """The calls that may come next: those that began before any that is left had ended."""
    left, end = [], math.inf
    for n in range(first, len(calls)):
        if calls[n].began > end:
            break
        if n not in done:
            left.append(n)
            end = min(end, calls[n].ended)
    return left


def told(calls: Sequence[Timed], start: Any = State()) -> str:
    """What to look at when `explained` ends too early."""
    count, stuck = explained(calls, start)
    since = min((call.began for call in stuck), default=0)
    lines = [f"{count} of {len(calls)} calls have an order; the next (*) have none among"]
    for call in sorted(calls, key=lambda call: call.began):
        if call.ended >= since - 0.25 and call.began <= max(each.ended for each in stuck):
            mark = "*" if call in stuck else " "
            times = f"{call.began - since:8.4f} {call.ended - since:8.4f}"
            lines.append(f"{mark} {times} {call}")
    return "\n".join(lines)
