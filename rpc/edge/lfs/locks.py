"""Creates, lists and removes a repository's LFS locks, for every protocol.

Owns rights, the form of a path, and paging. A lock holds in all branches, so no method takes a ref.
"""

import dataclasses
import re
from datetime import UTC, datetime
from sqlite3 import Connection

from quorepo.cluster.state.machine.lookups.locks import LockRow, find_lock, locks_from
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S, Core
from quorepo.rpc.edge.core_client.rejections import check_result
from quorepo.rpc.edge.lfs.files import LfsFiles, caller
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Origins, Step
from quorepo.rpc.edge.request.record import current_change
from quorepo.rpc.edge.request.rights import Resource
from quorepo.storage.errors import InvalidArgument, PermissionDenied, RepositoryNotFound
from quorepo.storage.names import normalize_path

_PATH_BYTES_MAX = 1024
_PAGE_MAX = 1000
_UNPRINTABLE = re.compile("[\x00-\x1f\x7f\ud800-\udfff]")
_WINDOWS_PATH = re.compile(r"\\|^[A-Za-z]:/")


@dataclasses.dataclass(eq=False, repr=False)
class LfsLocks:
    """Creates, lists and removes Git LFS file locks, and checks the caller's permission.

    Its methods must run inside a request context (`RequestContext`), and take normalized repository
    paths.
    """

    core: Core
    files: LfsFiles
    guard: Guard
    reads: Reads
    origins: Origins

    async def lock(self, repository: str, path: str) -> tuple[LockRow, bool]:
        """Locks a file; returns the caller's new lock and True, or the existing lock and False.

        Raises: what `LfsFiles.writable` raises, InvalidArgument, LimitExceeded, OutcomeUnknown.
        """
        _check_path(path)
        if _WINDOWS_PATH.search(path):  # `unlock` takes it, because older nodes made such locks
            raise InvalidArgument(
                f"{path[:200]!a} has a backslash or a drive, so its lock would protect no file",
                next_step="give a path from the repository's root with /, as in art/cover.psd",
            )
        view = await self._changeable(repository)
        command = self.origins.new(caller().user).command()
        body = command.lock_lfs_path
        body.repository_id, body.repository_path, body.path = view.repository_id, repository, path
        lock, is_made = await self._propose(view, command)
        if not is_made and (change := current_change()) is not None:
            change.settle("refused", "ALREADY_EXISTS", locked_message(lock))
        return lock, is_made

    async def unlock(
        self,
        repository: str,
        *,
        lock_id: str = "",
        path: str = "",
        force: bool = False,
        request_id: bytes | None = None,
    ) -> LockRow:
        """Removes the Git LFS lock that has this id, or that is on this file path. Another user's
        lock needs `force`, and an admin.

        Raises: as `lock`; NotFound, PermissionDenied.
        """
        if not lock_id:
            _check_path(path)
        view = await self._changeable(repository)
        # A step, so that the kept answer to another kind of request cannot pass for this one.
        command = self.origins.new(caller().user, request_id).at(Step.UNLOCK).command()
        body = command.unlock_lfs_path
        body.repository_id, body.repository_path = view.repository_id, repository
        body.lock_id, body.path = _text(lock_id), _text(path)
        is_admin = self.guard.administers(caller(), Resource(repository, view.repository_id))
        # git-lfs also sends `force` for the caller's own lock on a file with uncommitted changes.
        body.force = force and is_admin
        lock, is_removed = await self._propose(view, command)
        if not is_removed:
            step = "ask the owner or an admin of the repository to unlock it"
            if is_admin:  # git-lfs sends no --force over SSH
                step = "as an admin, remove it with `quorepo lfs unlock REPOSITORY PATH --force`"
            raise PermissionDenied(locked_message(lock), next_step=step)
        return lock

    async def page(
        self,
        repository: str,
        *,
        path: str = "",
        lock_id: str = "",
        cursor: str = "",
        limit: int = 0,
        to_push: bool = False,
    ) -> tuple[list[LockRow], str]:
        """Returns a page of a repository's LFS locks, sorted by path, and the cursor of the next
        page, which is empty at the end.

        `to_push`: git-lfs asks before a push, which may create the repository. It would take a
        missing repository for a server without locks, and never ask again.
        """
        if to_push:
            await self.guard.authorize("write", repository)
            view = await self.reads.find(repository)
        else:
            view = await self.files.readable(normalize_path(repository))  # no past
        if view is None:
            return [], ""
        size = limit if 0 < limit < _PAGE_MAX else _PAGE_MAX

        def read(state: Connection) -> list[LockRow]:
            if not lock_id and not path:
                return locks_from(state, view.repository_id, _text(cursor), size + 1)
            lock = find_lock(state, view.repository_id, _text(lock_id), _text(path))
            return [lock] if lock else []

        locks = await self.reads.states.in_group(view.group, read)
        return locks[:size], locks[size].path if len(locks) > size else ""

    async def _changeable(self, repository: str) -> RepositoryView:
        view = await self.files.writable(repository)
        if view is None:
            raise RepositoryNotFound(repository)
        return view

    async def _propose(
        self, view: RepositoryView, command: log_pb2.Command
    ) -> tuple[LockRow, bool]:
        result = check_result(await self.core.propose(view.group, command, PROPOSE_TIMEOUT_S))
        found = result.lfs_lock
        if (change := current_change()) is not None:
            change.details |= {"file": found.path, "subject": found.owner}
        return LockRow(found.lock_id, found.path, found.owner, found.locked_ms), found.changed


def locked_message(lock: LockRow) -> str:
    """Returns the message for a request that this lock blocks."""
    return f"{lock.path!r} is locked by {lock.owner}"


def locked_at(lock: LockRow) -> str:
    """Formats a lock's time as git-lfs expects: RFC 3339, to the second."""
    return datetime.fromtimestamp(lock.locked_ms // 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _check_path(path: str) -> None:
    """Raises InvalidArgument unless the path is as git stores it: no other can match a push."""
    if _UNPRINTABLE.search(path) or not {"", ".", ".."}.isdisjoint(path.split("/")):
        raise InvalidArgument(
            f"{path[:200]!a} is not a valid file path",
            next_step="give a path from the repository's root, as in art/cover.psd",
        )
    if len(path.encode()) > _PATH_BYTES_MAX:
        raise InvalidArgument(f"the path of a lock has at most {_PATH_BYTES_MAX} bytes")


def _text(asked: str) -> str:
    """Makes a client's text valid UTF-8, and truncates it just above the longest path allowed."""
    return asked[: _PATH_BYTES_MAX + 1].encode(errors="replace").decode()
