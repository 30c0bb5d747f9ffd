"""Computes the keys under which negotiations and packs are cached.

Invariant: a key has everything that the cached result depends on, or a client could get another
client's answer. A negotiation proves that a client may have its wants, so its key has all that the
client may see. A pack's key has only what decides its objects, so it outlasts a push.
"""

import hashlib
from collections.abc import Iterable

from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.git.builder.pack_builder import pack_options_for
from quorepo.storage.git.protocol.advertise import RefsView
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.protocol.upload_pack import included_tags
from quorepo.storage.packs.pack_set import last_repair_ns
from quorepo.storage.workers.job_frames import encode

# Above that, what concerns every ref or line of a request takes long enough for a thread.
_CHEAP_REFS_MAX = 1000
_CHEAP_LINES_MAX = 1000
_NAME_LINES = 100  # a name to look up costs as much as so many ids
_DIGEST, _TAGS = "digest", "tags"

# What changes only how an answer is framed or spoken of.
_FORM = ("no_progress", "side_band", "thin_pack", "ofs_delta", "include_tag")
_UNREAD_BY_WORKERS = ("agent", "session_id", "sideband_all", "want_refs", "wanted_refs")


def view_digest(view: RepositoryView) -> bytes:
    """Hashes a view's visible refs, HEAD and pack list. Reads packs: call it off the event loop."""

    def digest() -> bytes:
        refs = view.git_view()
        head = (refs.head or b"", refs.detached_head or b"")
        packs = view.pack_digests
        return _digest([view.repository_id.encode(), *packs, b"refs", *head, refs.table.digest])

    return view.encoded(_DIGEST, lambda _refs: digest())


def has_digest(view: RepositoryView) -> bool:
    """Returns whether the hash of a view's refs and packs (`view_digest`) is cached, so that
    getting it needs no I/O.
    """
    return view.has_encoded(_DIGEST)


def is_cheap(view: RepositoryView, request: FetchRequest) -> bool:
    """Returns whether a fetch request is so short, and its repository has so few refs, that it can
    be processed on the event loop instead of in a thread.
    """
    has_few_refs = len(view.refs) <= _CHEAP_REFS_MAX
    return has_digest(view) and has_few_refs and weighted_lines(request) <= _CHEAP_LINES_MAX


def weighted_lines(request: FetchRequest) -> int:
    """Estimates the CPU cost of processing a fetch request: each object id in it counts 1, and each
    ref name 100.
    """
    ids = len(request.wants) + len(request.haves) + len(request.client_shallow)
    return ids + _NAME_LINES * (len(request.deepen_not) + len(request.wanted_refs))


def negotiation_key(
    view: bytes, request: FetchRequest, checked: Iterable[bytes], reads_all_trees: bool = True
) -> bytes:
    """Returns the cache key for the result of a fetch's negotiation. `view` is the hash of the
    repository's refs and packs (`view_digest`). `checked` has the wants that this caller was found
    to be allowed, so only callers who passed the same check share the result.
    """
    ignored = _FORM + _UNREAD_BY_WORKERS
    fields = {name: value for name, value in vars(request).items() if name not in ignored}
    return _digest([b"negotiation", view, encode([fields, reads_all_trees]), *checked])


def source_digest(view: RepositoryView, request: FetchRequest) -> bytes:
    """Hashes the repository's id and, if the fetch uses `include-tag`, its tags: the repository's
    share of the cache key for a fetch's pack.

    The digest also changes when a scrub has replaced a damaged pack, whose bytes an answer may have
    copied.
    """

    def tags(refs: RefsView) -> bytes:
        return _digest([b"".join(tag for tag, _ in included_tags(request, refs))])

    included = view.encoded(_TAGS, tags) if request.include_tag else b""
    return _digest([view.repository_id.encode(), b"%d" % last_repair_ns(view.layout), included])


def pack_key(source: bytes, request: FetchRequest, negotiation: Negotiation) -> bytes:
    """Returns the cache key of the pack for a fetch, from the request, the result of its
    negotiation, and `source`, a hash that identifies the repository (`source_digest`). Only the
    common haves count.
    """
    form = [*pack_options_for(request, negotiation), request.include_tag, request.filter]
    return _digest(
        [
            b"answer",
            source,
            encode(form),
            *_sorted(request.wants),
            *_sorted(request.client_shallow),
            *_sorted(negotiation.common),
            *_sorted(negotiation.shallow),
            *_sorted(negotiation.unshallow),
        ]
    )


def _sorted(oids: Iterable[bytes]) -> list[bytes]:
    """Returns the distinct ids in order, followed by an empty terminator."""
    return [*sorted(set(oids)), b""]


def _digest(pieces: Iterable[bytes]) -> bytes:
    digest = hashlib.sha256()
    for piece in pieces:
        digest.update(len(piece).to_bytes(8, "big") + piece)
    return digest.digest()
