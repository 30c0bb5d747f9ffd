"""The interface through which reads update on-demand mirrors; see `mirrors/freshness.py`."""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal, Protocol

from quorepo.rpc.edge.shared_calls import Tell

# What a reader needs: that the repository exists, its present refs, an object or LFS file that it
# lacks, or only what it has already. A listing needs the refs, and passes through `corrected`.
Need = Literal["repository", "refs", "listing", "missing", "stored"]


class Sources(Protocol):
    """The interface that creates or updates an on-demand mirror before it is read.

    The calling code must authorize the reader first. For a path outside the mirrored folders, a
    call costs only cached lookups.
    """

    async def refresh(
        self, path: str, need: Need, tell: Tell | None = None, refs: Collection[bytes] | None = None
    ) -> bool:
        """Creates or updates the mirror at a path. Returns whether it waited for a run.

        `tell` gets progress and warnings. `refs` has the full names that the reader asks for;
        without it, the reader may use any ref. Raises RepositoryNotFound, Unavailable, and what the
        creation of a repository raises.
        """

    async def refresh_revision(self, path: str, revision: bytes) -> None:
        """`refresh` for a text that begins with the name of a ref, or with a full object id."""

    def corrected(self, path: str, listing: bytes) -> bytes:
        """An answer to `ls-refs` without the old values that the folder must not serve."""

    def warning(self, path: str) -> str:
        """A line to show if the last check of the source failed or none will come; else empty."""
