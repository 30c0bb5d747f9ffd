"""Encodes git's ref advertisement: a repository's refs and this server's capabilities."""

import re
from collections.abc import Callable
from typing import NamedTuple

from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.phases import Phase
from quorepo.storage.git.protocol.advertise import PushClient, RefsView
from quorepo.storage.objectformat import ObjectFormat

UPLOAD_PACK = "git-upload-pack"
RECEIVE_PACK = "git-receive-pack"
_GIT_PROTOCOL_CHARACTERS_MAX = 1024
_JOINED_AT_ONCE_MAX = 10_000  # refs: 600 KB to copy
_GIT = re.compile(r"git/(\d+)\.(\d+)")  # libgit2 calls itself git/2.0, dulwich git/dulwich
_KNOWS_FORMATS, _TAKES_BOTH = (2, 28), (2, 41)


class Advertisement(NamedTuple):
    """An encoded ref advertisement and its repository, which is None if it does not exist yet."""

    body: bytes
    view: RepositoryView | None


async def encoded_refs(
    states: States, view: RepositoryView, key: str, encode: Callable[[RefsView], bytes]
) -> bytes:
    """Encodes a repository's refs for git, in a thread unless that is cheap.

    The view remembers the result under `key`.
    """
    if view.has_encoded(key) or (view.stored is not None and len(view.refs) <= _JOINED_AT_ONCE_MAX):
        return view.encoded(key, encode)
    with Phase("refs"):
        return await states.in_thread(lambda: view.encoded(key, encode))


def is_blank_sha1(view: RepositoryView) -> bool:
    """Returns whether a repository has the default object format, and neither objects nor refs."""
    return view.object_format is ObjectFormat.SHA1 and not view.pack_rows and not view.refs


def push_client(user_agent: str) -> PushClient:
    """Classifies a pushing client by its User-Agent, to decide which object formats (SHA-1,
    SHA-256) to advertise to it.
    """
    found = _GIT.match(user_agent)
    version = (int(found[1][:9]), int(found[2][:9])) if found else (0, 0)
    if version < _KNOWS_FORMATS:
        return "any"
    return "git" if version >= _TAKES_BOTH else "old git"


def protocol_version(git_protocol: str) -> int:
    """Returns the highest protocol version that a client asks for and this server has: 0, 1 or 2.

    `git_protocol` is the header Git-Protocol or the variable GIT_PROTOCOL. Source: git's
    protocol.c, determine_protocol_version_server().
    """
    version = 0
    for item in git_protocol[:_GIT_PROTOCOL_CHARACTERS_MAX].split(":"):
        if item in ("version=1", "version=2"):
            version = max(version, int(item[-1]))
    return version
