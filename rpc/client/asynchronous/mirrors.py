"""`client.mirrors`: mirrors repositories from or to another git server (docs/mirrors.md)."""

import dataclasses
from collections.abc import Sequence
from typing import Literal

from quorepo.rpc.client import codecs
from quorepo.rpc.client.access_types import AccessChange
from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.asynchronous.listing import Listing, PagedCall
from quorepo.rpc.client.by_name import from_message
from quorepo.rpc.client.mirror_types import Mirror, MirrorFolder
from quorepo.v1 import mirror_pb2 as pb


class Mirrors:
    """The client's methods for mirroring repositories from or to another git server.

    They call MirrorService, for admins of the path. All raise `quorepo.errors.ApiError`.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def add(
        self,
        path: str,
        url: str,
        direction: Literal["pull", "push"],
        *,
        authorization: str = "",
        refs: Sequence[str] = (),
        overwrite: bool = False,
        interval_s: float | None = None,
        folder: MirrorFolder | None = None,
        request_id: str | None = None,
    ) -> AccessChange:
        """Adds a mirror, which acts as the caller. A pull mirror creates a missing repository.

        Args:
            authorization: the value of the Authorization header. The cluster never shows it.
            refs: patterns as in rules. None: all branches and tags.
            overwrite: it also overwrites refs that have diverged.
            interval_s: between two runs that nothing else caused. None: 300 s.
            folder: options for a `path` such as `github/`, which follows all repositories below
                `url`. Whoever may read that folder reads all that `authorization` can.
        """
        mirror = pb.Mirror(
            path=path,
            url=url,
            direction=pb.Mirror.Direction.Value(f"DIRECTION_{direction.upper()}"),
            refs=codecs.texts(refs),
            overwrite=overwrite,
            interval_s=interval_s or 0,
        )
        if folder is not None:
            options = dataclasses.asdict(folder)
            # Split into letters, one text with a `*` would choose them all.
            options["repositories"] = codecs.texts(options["repositories"])
            mirror.folder.CopyFrom(pb.MirrorFolder(**options))
        request = pb.AddMirrorRequest(
            request_id=codecs.request_uuid(request_id),
            mirror=mirror,
            authorization=authorization,
            serve_stale=folder is not None and not folder.refuse_stale,
        )
        return from_message(AccessChange, await self._calls.unary(request))

    async def remove(
        self, path: str, url: str = "", *, request_id: str | None = None
    ) -> AccessChange:
        """Removes a mirror and keeps the repository. `url` chooses among several mirrors."""
        request = pb.RemoveMirrorRequest(
            request_id=codecs.request_uuid(request_id), path=path, url=url
        )
        return from_message(AccessChange, await self._calls.unary(request))

    async def resume(
        self,
        path: str,
        url: str = "",
        *,
        authorization: str | None = None,
        overwrite: bool | None = None,
        accept_missing_lfs: bool = False,
        repositories: Sequence[str] | None = None,
        refs: Sequence[str] | None = None,
        interval_s: float | None = None,
        max_age_s: float | None = None,
        wait_s: float | None = None,
        refuse_stale: bool | None = None,
        expire_s: float | None = None,
        on_demand: bool | None = None,
        evict: bool | None = None,
        request_id: str | None = None,
    ) -> AccessChange:
        """Resumes a mirror, which then acts as the caller.

        The arguments from `repositories` to `evict` replace a folder's options; see
        `add` and `MirrorFolder`. None keeps an option, and `refs=()` restores the default.

        Args:
            authorization: replaces its credential.
            overwrite: replaces that option.
            accept_missing_lfs: the LFS files that are missing now cause no warning any more.
        """
        if repositories is not None and not repositories:
            raise ValueError("repositories is empty; pass '*' for all, or None to keep them")
        folder = pb.MirrorFolderChange(
            repositories=codecs.texts(repositories),
            refs=codecs.texts(refs),
            default_refs=refs is not None and not refs,
            interval_s=interval_s, max_age_s=max_age_s, wait_s=wait_s, refuse_stale=refuse_stale,
            expire_s=expire_s, on_demand=on_demand, evict=evict,
        )  # fmt: skip
        request = pb.ResumeMirrorRequest(
            request_id=codecs.request_uuid(request_id),
            path=path,
            url=url,
            authorization=authorization,
            overwrite=overwrite,
            accept_missing_lfs=accept_missing_lfs,
            folder=folder if folder.ListFields() else None,
        )
        return from_message(AccessChange, await self._calls.unary(request))

    async def sync(
        self, path: str, url: str = "", *, request_id: str | None = None
    ) -> tuple[Mirror, ...]:
        """Runs the mirrors of a path now, and waits until they finish.

        A failed run raises nothing: see each `status`.
        """
        request = pb.SyncMirrorsRequest(
            request_id=codecs.request_uuid(request_id), path=path, url=url
        )
        answer: pb.SyncMirrorsResponse = await self._calls.unary(request)
        return tuple(from_message(Mirror, mirror) for mirror in answer.mirrors)

    def list(self, path: str = "/", *, page_size: int = 100) -> Listing[Mirror]:
        """Lists the mirrors of a repository, or of all below a path."""
        call = PagedCall(
            self._calls,
            pb.ListMirrorsResponse,
            lambda: pb.ListMirrorsRequest(path=path, page_size=page_size),
            lambda answer: (from_message(Mirror, mirror) for mirror in answer.mirrors),
        )
        return Listing(call)
