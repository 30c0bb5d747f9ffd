"""Negotiates a fetch: finds which haves are common, whether they suffice, and where a shallow
history ends.

Reads objects, writes nothing, knows no wire format. The wants are checked against the visible
tips here, so nothing may be sent for a request that did not pass through `negotiate`.
"""

from collections.abc import Sequence
from itertools import islice

from quorepo.storage.git.builder.reachability import VisibleObjects, check_wants
from quorepo.storage.git.builder.shallow import client_shallow, plan_shallow, reached_above
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.tables.commit_graph import has_commit_graphs
from quorepo.storage.git.tables.commit_reader import CommitReader, commits_and_tags
from quorepo.storage.git.tables.walk import ancestors, wants_reach_common
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.packs.read_budget import TooMuchWork, leave_event_loop

# The objects to look up times the packs to search; above this, a worker negotiates.
_LOOKUPS_MAX = 20_000
# A want this far behind the newest commits of this many tips is found faster than a round trip to a
# worker.
_STEPS_BEHIND_MAX = 100
_TIPS_MAX = 100
_HAVES_OF_A_ROUND = 16  # at least, while git has more (fetch-pack.c, INITIAL_FLUSH)


def negotiate(
    reader: CommitReader,
    request: FetchRequest,
    tips: Sequence[bytes],
    deepen_not: Sequence[bytes] = (),
    visible: VisibleObjects | None = None,
    *,
    reads_all_trees: bool = True,
) -> Negotiation:
    """Finds a fetch's common objects and shallow boundary, and whether the server is ready.

    `visible` reuses an earlier walk from the same tips. Raises as `check_wants`, and
    InvalidArgument for an impossible depth.
    """
    check_wants(reader, request.wants, tips, visible, reads_all_trees=reads_all_trees)
    if not (request.haves or request.deepens):
        return Negotiation()

    wants = reader.roots(request.wants)
    excluded = reader.roots(deepen_not).commits
    # To acknowledge a tree or file would confirm guessed content.
    common = commits_and_tags(reader.objects, request.haves)
    # Before protocol 2 the client gets its boundary before it names any have, and every later
    # round must compute the same boundary.
    uses_haves = request.deepen_relative and request.version == 2
    client_commits = reader.roots(common).commits if uses_haves else []
    plan = plan_shallow(
        reader,
        request,
        wants,
        lambda: visible or VisibleObjects(reader, tips),
        excluded,
        client_commits,
    )
    ready = False
    if common and request.wants and not request.done and not request.wait_for_done:
        ends = client_shallow(reader, request)
        grafts = {*ends, *plan.shallow}
        common_commits = reader.roots(common).commits
        ready = wants_reach_common(reader, wants.commits, common_commits, grafts)
        if request.version == 2 and len(request.haves) < _HAVES_OF_A_ROUND:
            # The client has no more to name. Like git, look past the ends, and save it a request.
            ready = ready or wants_reach_common(reader, wants.commits, common_commits)
        elif ready and uses_haves:
            # A branch that the client has not named yet may run through the new boundary.
            ready = not reached_above(reader, reader.roots(tips).commits, ends, plan.shallow)
    return Negotiation(tuple(common), ready, plan.shallow, plan.unshallow)


def try_negotiate_inline(
    objects: PackSet, request: FetchRequest, tips: Sequence[bytes]
) -> Negotiation | None:
    """Negotiates a simple fetch without a worker; returns None if that would take more than a few
    steps.

    This covers most clones, and clients that sent `done`. All wants must be `tips` or just behind
    them, and the client must not be shallow, though it may ask for depth 1.
    """
    if request.client_shallow or not (request.done or not request.haves):
        return None
    if request.deepens and (request.depth != 1 or request.deepen_relative or request.deepen_not):
        return None
    lookups = len(request.wants) + len(request.haves)
    if lookups * len(objects.packs) > _LOOKUPS_MAX:
        return None
    others = set(request.wants).difference(tips)
    if others and not _are_just_behind(objects, others, tips):
        return None
    if any(want not in objects for want in request.wants):
        return None
    shallow = CommitReader(objects).roots(request.wants).commits if request.deepens else []
    return Negotiation(tuple(commits_and_tags(objects, request.haves)), shallow=tuple(shallow))


def _are_just_behind(objects: PackSet, commits: set[bytes], tips: Sequence[bytes]) -> bool:
    """Whether a short walk from `tips` meets all these commits. False proves nothing."""
    if len(tips) > _TIPS_MAX or not has_commit_graphs(objects):
        return False
    reader = CommitReader(objects)
    try:
        walk = islice(ancestors(reader, reader.roots(tips).commits), _STEPS_BEHIND_MAX)
        return any(not commits for _ in map(commits.discard, walk))
    except TooMuchWork:
        leave_event_loop()  # a thread may afford it
        return False
