"""Computes where a shallow client's history ends: depth, deepen-since, deepen-not, deepen-relative,
unshallow.

Owns the computation of the boundary, after git's shallow.c and upload-pack.c; the walk that sends
objects takes the result as grafts. Vocabulary: a *shallow* commit is one whose parents the client
does not have.
"""

import math
from collections.abc import Callable, Collection, Container, Iterable, Sequence
from dataclasses import dataclass
from itertools import takewhile

from quorepo.storage.errors import InvalidArgument
from quorepo.storage.git.protocol.fetch_request import INFINITE_DEPTH, FetchRequest
from quorepo.storage.git.tables.commit_reader import CommitReader, WalkRoots
from quorepo.storage.git.tables.walk import ancestors, commits_between
from quorepo.storage.packs.packfile import COMMIT


@dataclass(frozen=True)
class ShallowPlan:
    """The commits that a fetch makes shallow for the client, and those that it unshallows."""

    shallow: tuple[bytes, ...] = ()
    unshallow: tuple[bytes, ...] = ()


def client_shallow(reader: CommitReader, request: FetchRequest) -> tuple[bytes, ...]:
    """Returns the commits in the request's `shallow` lines that exist in this repository.

    The others cannot affect a walk. Raises InvalidArgument if one is not a commit.
    """
    known = []
    for oid in request.client_shallow:
        if oid not in reader.objects:
            continue
        if reader.objects.object_type(oid) != COMMIT:
            raise InvalidArgument(f"invalid shallow object {oid.hex()}")
        known.append(oid)
    return tuple(known)


def plan_shallow(
    reader: CommitReader,
    request: FetchRequest,
    wants: WalkRoots,
    visible: Callable[[], Container[bytes]],
    excluded: Sequence[bytes] = (),
    client_commits: Sequence[bytes] = (),
) -> ShallowPlan:
    """Computes the client's new shallow boundary. `excluded` are the commits that `deepen-not`
    names. `--deepen` puts no boundary into the history that the client already has below
    `client_commits`.

    `visible()` are the objects that this client may see. A client gets the parents of its boundary
    commits regardless of its wants, so no hidden commit may be accepted as such a commit.

    Raises InvalidArgument when deepen-since or deepen-not leave nothing to fetch.
    """
    if not request.deepens:
        return ShallowPlan()
    present = ends = client_shallow(reader, request)
    if present and (request.depth == INFINITE_DEPTH or request.deepen_relative):
        shown = visible()
        present = tuple(oid for oid in present if oid in shown)
    if request.depth == INFINITE_DEPTH:
        return ShallowPlan(unshallow=present)
    if request.depth:
        if request.deepen_relative:
            # From the ends of all branches, not only of those that are fetched now.
            inside, edge = _by_depth(reader, present, request.depth + 1)
            # Below one end may lie what the client has by another branch, or by the other side of
            # a merge. To end its history there would take commits away from it.
            whole = reached_above(reader, [*wants.commits, *client_commits], ends, edge)
            edge = [oid for oid in edge if oid not in whole]
        else:
            inside, edge = _by_depth(reader, wants.commits, request.depth)
    else:
        inside, edge = _by_selection(reader, request, wants.commits, excluded)
        # An end behind another end is never sent. git's server names it all the same, and the
        # client then fails to deepen a commit that it lacks.
        starts = [*wants.commits, *inside.intersection(present)]
        sent = reached_above(reader, starts, {*edge, *present} - inside, edge)
        edge = [oid for oid in edge if oid in sent]
    already_shallow = set(present)
    return ShallowPlan(
        tuple(oid for oid in edge if oid not in already_shallow),
        tuple(oid for oid in present if oid in inside),
    )


def _by_depth(
    reader: CommitReader,
    heads: Iterable[bytes],
    depth: int,
) -> tuple[set[bytes], list[bytes]]:
    """Returns (commits closer than `depth`, commits at `depth`), by their shortest distance."""
    level = list(dict.fromkeys(heads))
    seen = set(level)
    inside: set[bytes] = set()
    for _ in range(depth - 1):
        if not level:
            break
        inside.update(level)
        next_level: list[bytes] = []
        for oid in level:
            for parent in reader.get(oid).parents:
                if parent not in seen:
                    seen.add(parent)
                    next_level.append(parent)
        level = next_level
    return inside, level


def reached_above(
    reader: CommitReader, starts: Sequence[bytes], ends: Iterable[bytes], among: Sequence[bytes]
) -> set[bytes]:
    """Returns the commits of `among` that `starts` reach without passing one of `ends`."""
    edge = set(among)
    oldest = min((reader.get(oid).generation for oid in edge), default=math.inf)
    reached = ancestors(reader, starts, frozenset(ends))
    above = takewhile(lambda oid: reader.get(oid).generation >= oldest, reached)
    return edge.intersection(above)


def _by_selection(
    reader: CommitReader,
    request: FetchRequest,
    wants: Sequence[bytes],
    excluded: Collection[bytes],
) -> tuple[set[bytes], list[bytes]]:
    """Selects commits by deepen-since and deepen-not. Returns those whose parents are all selected,
    and the others, which form the shallow boundary."""
    since = request.deepen_since or 0
    too_old = _OlderThan(reader, since)
    found = commits_between(reader, wants, excluded, too_old).new
    selected = [oid for oid in found if oid not in too_old]
    if not selected:
        raise InvalidArgument("no commits selected for shallow requests")
    inside = set(selected)
    edge = [
        oid for oid in selected if any(parent not in inside for parent in reader.get(oid).parents)
    ]
    inside.difference_update(edge)
    return inside, edge


class _OlderThan:
    """The set of commits older than a date.

    A walk that takes this set as its grafts does not follow the parents of these commits.
    """

    def __init__(self, reader: CommitReader, since: int) -> None:
        self._reader = reader
        self._since = since

    def __contains__(self, oid: object) -> bool:
        return isinstance(oid, bytes) and self._reader.get(oid).date < self._since
