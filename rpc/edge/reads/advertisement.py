"""What git clients are told first: which refs a repository has and what this server can do.

Owns what is asked of the read path for it, for every protocol that carries git. Must not know HTTP
or gRPC: a protocol's own preamble is given.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable
from typing import NamedTuple

from quorepo.rpc.edge.context import EdgeContext
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.errors import RepositoryNotFound, Unavailable
from quorepo.storage.git.advertise import (
    PushClient,
    RefsView,
    advertise_capabilities_v2,
    advertise_receive_pack,
    advertise_unborn,
    advertise_upload_pack_v0,
)

UPLOAD_PACK = "git-upload-pack"
RECEIVE_PACK = "git-receive-pack"
_GIT_PROTOCOL_CHARACTERS_MAX = 1024
_GIT = re.compile(r"git/(\d+)\.(\d+)")  # libgit2 calls itself git/2.0, dulwich git/dulwich
_KNOWS_FORMATS, _TAKES_BOTH = (2, 28), (2, 41)


class Advertisement(NamedTuple):
    """What a client is sent, and the repository that it describes; None: it does not exist yet."""

    body: bytes
    view: RepositoryView | None


async def advertise_fetches(
    edge: EdgeContext,
    path: str,
    version: int,
    preamble: bytes = b"",
    *,
    may_be_old: bool = False,
) -> Advertisement:
    """The refs (protocol 0 and 1), or the capabilities (2: no preamble), for a fetch.

    `may_be_old`: the client is served without a majority, too (`StaleReads`).

    Raises:
        NotFound, Unavailable
    """
    edge.metrics.advertisements.labels(UPLOAD_PACK).inc()
    view = await (edge.old_reads if may_be_old else edge.reads).open(path)
    if version == 2:
        bundle_uri = edge.config.git.bundle_uri
        capabilities = advertise_capabilities_v2(view.object_format, bundle_uri=bundle_uri)
        return Advertisement(capabilities, view)
    body = await _encoded(
        edge,
        view,
        f"{UPLOAD_PACK} {version} {len(preamble)}",
        lambda refs: preamble + advertise_upload_pack_v0(refs, version),
    )
    return Advertisement(body, view)


async def advertise_pushes(
    edge: EdgeContext, path: str, version: int, preamble: bytes = b"", client: PushClient = "any"
) -> Advertisement:
    """The refs for a push. A client that asks for protocol 2 gets 0: git has no 2 for pushes.
    Nothing is created here. `client` decides what is offered where there is no repository yet.

    Raises:
        NotFound: no such repository, and a push may not create it.
        Unavailable
    """
    edge.metrics.advertisements.labels(RECEIVE_PACK).inc()
    spoken = 1 if version == 1 else 0

    def encode_refs(refs: RefsView) -> bytes:
        return preamble + advertise_receive_pack(refs, spoken)

    try:
        view = await edge.reads.find(path)
    except Unavailable:
        edge.metrics.pushes.labels("failed").inc()  # git ends here: no push comes
        raise
    if view is not None:
        key = f"{RECEIVE_PACK} {spoken} {len(preamble)}"
        body = await _encoded(edge, view, key, encode_refs)
        return Advertisement(body, view)
    check_push_creates(edge, path)
    return Advertisement(preamble + advertise_unborn(spoken, client), None)


def check_push_creates(edge: EdgeContext, path: str) -> None:
    """Raises RepositoryNotFound unless a push may create a repository at this free path. A push to
    the old path of a renamed repository is meant for that repository."""
    if not edge.config.push.create_on_push or edge.guard.directory.renamed_from(path):
        next_step = f"create it with: quorepo repo create {shlex.quote(path)}"
        raise RepositoryNotFound(path, next_step=next_step)


async def _encoded(
    edge: EdgeContext, view: RepositoryView, key: str, encode: Callable[[RefsView], bytes]
) -> bytes:
    """In a thread the first time; what is remembered is at hand."""
    if view.has_encoded(key):
        return view.encoded(key, encode)
    return await edge.reads.in_thread(lambda: view.encoded(key, encode))


def push_client(user_agent: str) -> PushClient:
    """Which client it is that names itself so over HTTP."""
    found = _GIT.match(user_agent)
    version = (int(found[1][:9]), int(found[2][:9])) if found else (0, 0)
    if version < _KNOWS_FORMATS:
        return "any"
    return "git" if version >= _TAKES_BOTH else "old git"


def protocol_version(git_protocol: str) -> int:
    """The highest protocol version that a client asks for and this server has: 0, 1 or 2.

    `git_protocol` is the header Git-Protocol or the variable GIT_PROTOCOL. Source: git's
    protocol.c, determine_protocol_version_server().
    """
    version = 0
    for item in git_protocol[:_GIT_PROTOCOL_CHARACTERS_MAX].split(":"):
        if item in ("version=1", "version=2"):
            version = max(version, int(item[-1]))
    return version
