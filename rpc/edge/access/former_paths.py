"""Resolves a renamed repository's former path, and tells git's users the new one.

A former path is served in place, because git drops its credentials at a redirect. Checks no right,
so the calling code must show a new path only to those who may read it.
"""

import re
import shlex
from collections.abc import Callable
from urllib.parse import quote

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.lookups.by_key import repository_in
from quorepo.rpc.edge.access.mirror_records import folder_of
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.rights import Resource
from quorepo.storage.errors import RENAMED_TO, RepositoryNotFound, Unavailable
from quorepo.storage.names import AT

UrlOf = Callable[[str], str]  # returns a path's URL, in the client's protocol

_SPECIAL = re.compile(r"[.^$*+?()[{|\\]")  # in POSIX's extended regular expressions


def moved_from(directory: Directory, path: str) -> Resource | None:
    """Returns the living repository that has a normalized path as a former one."""
    left = directory.renamed_from(path)
    return left if left and left.path else None


async def holder_of_former(directory: Directory, states: States, path: str) -> Resource:
    """Returns the repository that has a normalized path as a former one, at its present or last
    path. That is empty if there is none, or if no undeletion can bring it back.

    A rename that this node has not applied yet goes unnoticed. Raises Unavailable.
    """
    if directory.renamed_from(path) is None:
        return Resource("")

    await states.confirm()
    left = directory.renamed_from(path) or Resource("")
    if left.path:
        return left

    # The directory learns of no purge, and keeps the former paths of all deleted repositories.
    row = await states.in_group(GROUP_STORAGE, lambda db: repository_in(db, left.repository_id))
    if row is None or (row.deleted and (row.purge_ms or 0) <= directory.now_ms()):
        return left
    return left._replace(path=row.deleted_path or path)


def served_at(directory: Directory, path: str) -> Resource | None:
    """Returns the renamed repository to which a fetch at its former (normalized) path is
    redirected; None at other paths.

    A mirrored folder keeps the paths that it follows, and creates their repositories again.
    """
    try:
        moved = moved_from(directory, path)
        return moved if moved and not folder_of(directory, path) else None
    except Unavailable:  # the read of the path reports that, in its own terms
        return None


def served_resource(directory: Directory, path: str) -> Resource:
    """Returns the resource whose rights decide a fetch at a normalized path, former or not."""
    return served_at(directory, path) or directory.resource(path)


def rename_notice(old: str, address: str, url_of: UrlOf) -> str:
    """Returns the warning that the repository `old` was renamed, for a git client that is served
    from the new path in `address`.
    """
    new, at, _moment = address.partition(AT)
    advice = "use that path" if at else _set_url(old, url_of(new))
    return f"warning: repository {old!r} was renamed to {new!r}; {advice}\n"


def advise_new_url(error: BaseException, url_of: UrlOf) -> None:
    """Adds the command that updates git's remote to an error that names a new path."""
    if isinstance(error, RepositoryNotFound) and (new := error.metadata.get(RENAMED_TO)):
        error.next_step = (
            f"it was renamed to {new!r}; update any URL in .lfsconfig, and "
            + _set_url(error.path, url_of(new))
        )


def _set_url(old_path: str, new_url: str) -> str:
    """Returns advice that ends in a command. git does not send its remote's name, and `origin` may
    be another repository. So the command has a pattern, without whose match git changes nothing."""
    spellings = [_SPECIAL.sub(r"\\\g<0>", each) for each in (old_path, quote(old_path))]
    path = spellings[0] if len(set(spellings)) == 1 else f"({'|'.join(spellings)})"
    command = ["git", "remote", "set-url", "origin", new_url, f"[/:]{path}(\\.git)?/?$"]
    return f"update your remote: {shlex.join(command)}"
