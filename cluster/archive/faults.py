"""The three ways in which an archive fails."""

from __future__ import annotations

from quorepo.storage.errors import Rejected, Unavailable

__all__ = ["ArchiveDamaged", "ArchiveUnavailable", "ArchiveUnusable"]


class ArchiveUnavailable(Unavailable):
    """The store did not answer, is full, or refused the request. This says nothing of the data."""


class ArchiveDamaged(Rejected):
    """One object is missing or has wrong bytes. The other objects may be sound."""


class ArchiveUnusable(Rejected):
    """A wrong key, a newer format, an unfit store or another cluster's archive."""
