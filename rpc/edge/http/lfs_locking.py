"""Serves the locking API of Git LFS (docs/api/locking.md of git-lfs)."""

import dataclasses

from aiohttp import web
from msgspec import Struct

from quorepo.cluster.state.machine.lookups.locks import LockRow
from quorepo.rpc.edge.http.lfs_endpoint import LfsEndpoint, answer
from quorepo.rpc.edge.lfs.locks import LfsLocks, locked_at, locked_message
from quorepo.storage.errors import InvalidArgument


# The requests also have a `ref`, which serves only servers that give rights by branch.
class _Lock(Struct):
    path: str


class _Unlock(Struct):
    force: bool = False


class _Verify(Struct):
    cursor: str = ""
    limit: int = 0


@dataclasses.dataclass(eq=False, repr=False)
class LfsLocking:
    """The HTTP handlers that create, list, verify and release Git LFS locks."""

    endpoint: LfsEndpoint
    locks: LfsLocks

    def routes(self) -> list[web.RouteDef]:
        """Returns the routes for creating, listing, verifying and releasing locks."""
        return [
            self.endpoint.route("POST", "locks", self._lock),
            self.endpoint.route("GET", "locks", self._list),
            self.endpoint.route("POST", "locks/verify", self._verify),
            self.endpoint.route("POST", "locks/{id}/unlock", self._unlock),
        ]

    async def _lock(self, request: web.Request) -> web.Response:
        async with self.endpoint.admitted(request, "upload", "lfs_lock", is_change=True) as (
            path,
            _,
        ):
            asked = await self.endpoint.read_json_body(request, _Lock)
            lock, is_made = await self.locks.lock(path, asked.path)
            if is_made:
                return answer({"lock": _json(lock)}, 201)
            return answer({"lock": _json(lock), "message": locked_message(lock)}, 409)

    async def _unlock(self, request: web.Request) -> web.Response:
        async with self.endpoint.admitted(request, "upload", "lfs_unlock", is_change=True) as (
            path,
            _,
        ):
            force = (await self.endpoint.read_json_body(request, _Unlock)).force
            lock = await self.locks.unlock(path, lock_id=request.match_info["id"], force=force)
            return answer({"lock": _json(lock)})

    async def _list(self, request: web.Request) -> web.Response:
        async with self.endpoint.admitted(request, "download", "lfs_locks") as (path, _):
            query = request.query
            try:
                limit = int(query.get("limit") or 0)
            except ValueError:
                raise InvalidArgument("the limit is not a number") from None
            locks, cursor = await self.locks.page(
                path,
                path=query.get("path", ""),
                lock_id=query.get("id", ""),
                cursor=query.get("cursor", ""),
                limit=limit,
            )
            return _page(cursor, locks=locks)

    async def _verify(self, request: web.Request) -> web.Response:
        async with self.endpoint.admitted(request, "upload", "lfs_locks") as (path, caller):
            asked = await self.endpoint.read_json_body(request, _Verify)
            locks, cursor = await self.locks.page(
                path, cursor=asked.cursor, limit=asked.limit, to_push=True
            )
            ours = [lock for lock in locks if lock.owner == caller.user]
            theirs = [lock for lock in locks if lock.owner != caller.user]
            return _page(cursor, ours=ours, theirs=theirs)


def _page(cursor: str, **lists: list[LockRow]) -> web.Response:
    body: dict[str, object] = {name: list(map(_json, locks)) for name, locks in lists.items()}
    return answer(body | {"next_cursor": cursor} if cursor else body)


def _json(lock: LockRow) -> dict[str, object]:
    owner = {"name": lock.owner}
    return {"id": lock.lock_id, "path": lock.path, "locked_at": locked_at(lock), "owner": owner}
