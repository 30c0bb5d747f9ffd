"""Reads and parses the body of an upload-pack request, unless its reply is already cached."""

import dataclasses
from functools import partial

from quorepo.rpc.edge.fetch.fetch_keys import has_digest, view_digest
from quorepo.rpc.edge.fetch.parts import FetchDependencies
from quorepo.rpc.edge.fetch.small_replies import SmallReply
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.uploads import BodyMemory, Incoming
from quorepo.storage.git.protocol.fetch_parser import parse_v0_request, parse_v2_request
from quorepo.storage.git.protocol.fetch_request import FetchRequest, V2Request
from quorepo.storage.limits import StorageLimits
from quorepo.storage.packs.pack_set import last_repair_ns
from quorepo.storage.packs.read_budget import require_long_read

# A request of that size is parsed in less time than a thread takes to begin.
_PARSED_AT_ONCE_BYTES = 8 * 1024
# A request above that size is a long read, and its reply is not cached under its bytes.
_LARGE_BODY_BYTES = 1024 * 1024


@dataclasses.dataclass(slots=True)
class Command:
    """A parsed upload-pack request, with its key in the cache of small responses and any response
    cached there.
    """

    request: V2Request
    reply_key: tuple[int, int, bytes] | None  # its key in `SmallReplies`, after the view's digest
    cached: SmallReply | None  # the cached reply to an identical request

    def bypass_reply_cache(self) -> None:
        """Makes this upload-pack request neither read from nor write to the cache of small fetch
        responses.
        """
        self.reply_key = None
        self.cached = None


async def read_command(
    parts: FetchDependencies,
    view: RepositoryView,
    version: int,
    incoming: Incoming,
    *,
    may_share: bool,
) -> Command:
    """Reads an upload-pack request's body, and parses it unless a response to the same bytes is
    cached.
    """
    body = await incoming.read_all(
        parts.limits.fetch_request_bytes_max, "limits.fetch_request_bytes_max"
    )

    if len(body) > _LARGE_BODY_BYTES:
        with BodyMemory.holding(body):
            parse = partial(_parse_large, parts.limits, view, version, body)
            return Command(await parts.reads.states.in_thread(parse), None, None)

    reply_key = (last_repair_ns(view.layout), version, body) if may_share else None
    cached = None
    if reply_key and has_digest(view):  # computing the digest could block the event loop
        cached = parts.small_replies.get((view_digest(view), *reply_key))

    parse = partial(_parse, parts.limits, view, version, body)
    if cached:
        request: V2Request = cached.request
    elif len(body) <= _PARSED_AT_ONCE_BYTES:
        request = parse()
    else:
        request = await parts.reads.states.in_thread(parse)
    return Command(request, reply_key, cached)


def _parse(limits: StorageLimits, view: RepositoryView, version: int, body: bytes) -> V2Request:
    bounds = {
        "lines_max": limits.negotiation_lines_max,
        "filters_max": limits.filters_combined_max,
    }
    if version == 2:
        return parse_v2_request(body, view.object_format, **bounds)
    return parse_v0_request(body, view.object_format, version=version, **bounds)


def _parse_large(
    limits: StorageLimits, view: RepositoryView, version: int, body: bytes
) -> V2Request:
    """Parses a request as a long read, and replaces its wants with the view's equal objects.

    The request stays in memory during the whole download. Shared ids take a ninth of the space.
    """
    require_long_read()
    request = _parse(limits, view, version, body)
    if not isinstance(request, FetchRequest):
        return request
    tips = {oid: oid for oid in view.git_view().tips()}
    return dataclasses.replace(request, wants=tuple(tips.get(w, w) for w in request.wants))
