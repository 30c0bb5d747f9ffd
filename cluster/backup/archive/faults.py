"""The errors of the backup archive."""

from quorepo.storage.errors import Rejected, Unavailable


class ArchiveUnavailable(Unavailable):
    """Raised when the object store does not answer, is full, or refuses a request.

    The archived data may still be intact.
    """


class ArchiveRefused(ArchiveUnavailable):
    """Raised when the object store refuses a request for a cause that waiting does not fix.

    Such causes are wrong credentials, a missing bucket or folder, and a missing permission.
    """

    def __init__(self, attempt: str, cause: str, next_step: str, store_words: str = "") -> None:
        """`cause` and `next_step` name no URL and no path, so every user may see them."""
        said = f" ({store_words})" if store_words else ""
        super().__init__(f"{attempt}: {cause}{said}", next_step=next_step)
        self.cause = cause


class ArchiveGone(ArchiveRefused):
    """Raised when a folder that has held the archive is empty or missing.

    A missing mount looks the same as a lost archive, so only an operator can tell them apart.
    """

    def __init__(self, location: str) -> None:
        super().__init__(
            f"cannot write to {location}",
            "the archive's folder is empty or missing, so it is probably not mounted",
            "mount the folder of backup.url on that machine; only if the archive is permanently "
            "lost, begin it again with quorepo backup now --base",
        )


class TierFails(Unavailable):
    """Raised when the backup cannot read an evicted file from the tier (the store for cold packs).

    The original error is in `__cause__`.
    """


class ArchiveDamaged(Rejected):
    """Raised when one object of the archive is missing or corrupt. The others may be intact."""


class BaseOfDamagedNode(ArchiveDamaged):
    """Raised for an archived snapshot that is stored intact, but whose rows fail their checksums
    because its node was damaged.
    """


class ArchiveUnusable(Rejected):
    """Raised when the backup archive as a whole cannot be used.

    The key is wrong, the format is too new, the store is unsuitable, or the archive belongs to
    another cluster.
    """


class ArchiveTooNew(ArchiveUnusable):
    """Raised when this release cannot apply an archived log from the entry `index` on.

    It has a level or a state format of a newer release, or this release has a bug for that entry.
    """

    def __init__(self, folder: str, why: str, index: int, other_step: str = "") -> None:
        step = "use the quorepo that wrote the archive, or a newer one"
        super().__init__(
            f"{folder} cannot be applied: {why}",
            next_step=f"{step}; or {other_step}" if other_step else step,
        )
        self.index = index
