"""The ways in which an archive fails."""

from __future__ import annotations

from quorepo.storage.errors import Rejected, Unavailable


class ArchiveUnavailable(Unavailable):
    """The store did not answer, is full, or refused the request. This says nothing of the data."""


class ArchiveRefused(ArchiveUnavailable):
    """Waiting does not help: wrong credentials, a missing bucket or folder, a missing right."""

    def __init__(self, attempt: str, cause: str, next_step: str, store_words: str = "") -> None:
        """`cause` and `next_step` name no URL and no path, so every user may see them."""
        said = f" ({store_words})" if store_words else ""
        super().__init__(f"{attempt}: {cause}{said}", next_step=next_step)
        self.cause = cause


class TierFails(Unavailable):
    """The archive needs an evicted file, and the tier does not give it. The cause is chained."""


class ArchiveDamaged(Rejected):
    """One object is missing or has wrong bytes. The other objects may be sound."""


class ArchiveUnusable(Rejected):
    """A wrong key, a newer format, an unfit store or another cluster's archive."""
