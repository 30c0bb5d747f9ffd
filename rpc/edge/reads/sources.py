"""The interfaces through which a read updates a mirror or a cache from its upstream server; see
`mirrors/freshness.py`.
"""

from collections.abc import AsyncGenerator, Collection
from typing import Literal, Protocol

from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.shared_calls import Notify
from quorepo.storage.errors import QuorepoError, Rejected
from quorepo.storage.git.protocol.advertise import RefsView
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation

# What a reader needs: that the repository exists, its present refs, an object or LFS file that it
# lacks, or only what it has already. A listing needs the refs, and passes through `corrected`.
Need = Literal["repository", "refs", "listing", "missing", "stored"]


class NoSpace(Rejected):
    """Raised when a cache cannot store something that its reader may get from the forge instead."""

    link: dict[str, object] | None = None  # of an LFS file: the forge's download action


class Cache(Protocol):
    """The interface through which one request reads from a cache in front of a forge.

    Its methods raise the forge's refusals, Unavailable, and Rejected for what a check refuses.
    """

    warning: str  # lines for the client, after a call
    stand_in: RepositoryView | None  # an empty view, if there is no space for the repository

    async def in_forge_format(self, view: RepositoryView) -> RepositoryView:
        """Returns the view in the forge's object format if its own is not decided yet; else
        unchanged.
        """

    async def refs(self, prefixes: Collection[bytes]) -> RefsView:
        """Returns the upstream forge's refs that begin with one of `prefixes`, and possibly more;
        all refs if `prefixes` is empty.
        """

    async def prepare(self, request: FetchRequest) -> tuple[RepositoryView, FetchRequest]:
        """Downloads from the forge the objects that a fetch needs and the cache lacks.

        Returns the only view and request to answer it from.
        """

    def proxy_fetch(self, request: FetchRequest) -> AsyncGenerator[Negotiation | bytes]:
        """Proxies a fetch to the forge when the cache is full: yields the negotiation, then the
        pack's frames.
        """

    async def lfs_files(self, files: Collection[tuple[bytes, int]]) -> dict[bytes, QuorepoError]:
        """Downloads LFS files from the forge into the cache, by id and size.

        Returns the errors of those not to be served.
        """


class Sources(Protocol):
    """The interface through which a read creates or updates a mirrored folder's repository from its
    upstream server.

    The calling code must authorize the reader first. For a path outside the mirrored folders, a
    call costs only cached lookups.
    """

    async def cache(self, path: str) -> Cache | None:
        """Returns this request's access to the forge's cache at a path, and creates its repository
        if needed; None if the path is no cache.
        """

    def is_partial(self, path: str) -> bool:
        """Returns whether the repository at a path is a cache of a forge, which has only the
        objects that its clients have requested.
        """

    async def refresh(
        self,
        path: str,
        need: Need,
        notify: Notify | None = None,
        refs: Collection[bytes] | None = None,
    ) -> bool:
        """Creates the mirror at a path, or updates it from its upstream server, as far as a read
        needs. Returns whether it waited for a run.

        `notify` gets progress and warnings. `refs` has the full names that the reader asks for;
        without it, the reader may use any ref. Raises RepositoryNotFound, Unavailable, and what the
        creation of a repository raises.
        """

    async def refresh_revision(self, path: str, revision: bytes) -> None:
        """Creates or updates the mirror at a path for a read of a git revision, which begins with a
        ref name or a full object id.
        """

    def corrected(self, path: str, listing: list[bytes]) -> list[bytes]:
        """Returns a mirror's `ls-refs` response `listing` with the upstream server's values for the
        refs that the mirror failed to update, if its mirrored folder forbids serving stale values.
        """

    def warning(self, path: str) -> str:
        """Returns a warning for the client if the mirror at a path failed its last check of the
        upstream server, or will make no more; else empty.
        """
