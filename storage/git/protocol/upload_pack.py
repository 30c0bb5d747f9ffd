"""upload-pack: lists refs, and resolves the ref names in a fetch request.

Pure. The edge also imports the parsers (`fetch_parser.py`) and encoders
(`fetch_answer.py`) from here. Workers read the objects (`fetch_jobs.py`).
Refusals use git's words.
"""

import dataclasses
from collections.abc import Callable

from quorepo.storage.errors import NotFound
from quorepo.storage.git.protocol.advertise import RefsView
from quorepo.storage.git.protocol.fetch_request import (
    FetchRequest,
    LsRefsRequest,
)
from quorepo.storage.git.protocol.pktline import FLUSH, encode
from quorepo.storage.git.protocol.ref_table import ListingFormat

_REF_RULES = (
    b"%s",
    b"refs/%s",
    b"refs/tags/%s",
    b"refs/heads/%s",
    b"refs/remotes/%s",
    b"refs/remotes/%s/HEAD",
)


def ls_refs(request: LsRefsRequest, view: RefsView) -> list[bytes]:
    """Returns the response to the `ls-refs` command as a list of byte chunks. The ref table has
    most of them already encoded.
    """
    prefixes = request.prefixes
    packets: list[bytes] = []
    if not prefixes or b"HEAD".startswith(prefixes):
        packets += _head_line(request, view)
    packets += view.table.lines(
        ListingFormat.PEELED if request.peel else ListingFormat.PLAIN, prefixes
    )
    packets.append(FLUSH)
    return packets


def included_tags(request: FetchRequest, view: RefsView) -> list[tuple[bytes, bytes]]:
    """Returns (tag id, peeled id) of each annotated tag that `include-tag` may add to the pack."""
    return [
        (oid, peeled)
        for name, oid, peeled in (view.table.tags() if request.include_tag else ())
        if peeled is not None and name.startswith(b"refs/tags/")
    ]


def excluded_tips(request: FetchRequest, view: RefsView) -> list[bytes]:
    """Resolves the names of `deepen-not` in the refs that this client may see.

    Raises NotFound when a name is unknown or ambiguous.
    """
    return [_resolve_name(name, view) for name in request.deepen_not]


def resolve_wanted_refs(
    request: FetchRequest, resolve: Callable[[bytes], bytes | None]
) -> FetchRequest:
    """Returns the request with its `want-ref` lines turned into wants. `resolve` gives the object
    id of a full name or HEAD; None where this client sees no such ref.

    Raises NotFound, in git's words, for a ref that does not exist, or no longer does.
    """
    if not request.want_refs:
        return request
    resolved = []
    for name in request.want_refs:
        oid = resolve(name)
        if oid is None:
            raise NotFound(f"unknown ref {_shown(name)}")
        resolved.append((oid, name))
    wants = dict.fromkeys([*request.wants, *(oid for oid, _ in resolved)])
    return dataclasses.replace(
        request, wants=tuple(wants), want_refs=(), wanted_refs=tuple(resolved)
    )


def full_names(name: bytes) -> set[bytes]:
    """Returns the full ref names that a short name can stand for, such as `refs/heads/main` for
    `main`.
    """
    return {rule % name for rule in _REF_RULES}


def _head_line(request: LsRefsRequest, view: RefsView) -> list[bytes]:
    oid = view.head_oid()
    target = b""
    if request.symrefs and view.detached_head is None and view.head is not None:
        target = b" symref-target:" + view.head
    if oid is not None:
        return [encode(oid.hex().encode("ascii") + b" HEAD" + target + b"\n")]
    if request.unborn and target:
        return [encode(b"unborn HEAD" + target + b"\n")]
    return []


def _resolve_name(name: bytes, view: RefsView) -> bytes:
    """git's `expand_ref`: the one ref that the abbreviated `name` may mean."""
    rows = [view.table.find(candidate) for candidate in full_names(name)]
    found = [row[1] for row in rows if row is not None]
    if name == b"HEAD" and (head := view.head_oid()) is not None:
        found.append(head)
    if len(found) != 1:
        problem = "ambiguous" if found else "unknown"
        raise NotFound(f"git upload-pack: {problem} deepen-not: {_shown(name)}")
    return found[0]


def _shown(value: bytes) -> str:
    return value[:200].decode("utf-8", "replace")
