"""Parses addresses that name a repository at a past time or transaction, such as
`team/app.git/at/2030-01-31T14:00Z` and `team/app.git/at/1.42`.

Owns how a moment may be spelled, and its one normal form. No component of a path ends in ".git", so
an address of the past is never a path, and `normalize_path` refuses it for all that cannot read it.
"""

import functools
import re
from datetime import UTC, datetime, timedelta
from typing import NamedTuple
from urllib.parse import unquote

from quorepo.storage.errors import InvalidArgument
from quorepo.storage.names import AT, normalize_path

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MS = timedelta(milliseconds=1)
_REVISION = re.compile(r"([0-9]{1,18})\.([0-9]{1,18})")
# Stricter than `fromisoformat`, which takes "14:00.5Z" for half a second.
_TIME = re.compile(
    r"[0-9]{4}-?[0-9]{2}-?[0-9]{2}"
    r"(?:[T ][0-9]{2}(?::?[0-9]{2}(?::?[0-9]{2}(?:[.,][0-9]{1,12})?)?)?"
    r"(?:Z|[+-][0-9]{2}(?::?[0-5][0-9])?)?)?"
)
_EXAMPLE = "write a time such as 2030-01-31T14:00Z, or a revision of `quorepo ref log` such as 1.42"


class Moment(NamedTuple):
    """A point in a repository's past, given as a timestamp or as a transaction's number."""

    time_ms: int = 0
    revision: tuple[int, int] | None = None  # (incarnation, counter)

    def __str__(self) -> str:
        if self.revision is not None:
            return ".".join(map(str, self.revision))
        text = (_EPOCH + self.time_ms * _MS).isoformat(timespec="milliseconds")
        return text.replace("+00:00", "Z")


@functools.lru_cache(maxsize=4096)
def split_address(address: str) -> tuple[str, Moment | None]:
    """Splits a repository address into its normalized path and its optional `/at/...` point in
    time. Raises InvalidArgument.
    """
    path, at, when = address.partition(AT)
    if not at:
        return normalize_path(address), None
    # git-lfs appends ".git". SSH and the API do not decode a URL's escapes.
    return normalize_path(path), _parse(unquote(when.rstrip("/").removesuffix(".git")))


def path_of(address: str) -> str:
    """Returns the normalized repository path in an address such as `team/app.git/at/1.42`, without
    the suffix that selects a past state.
    """
    return split_address(address)[0]


def normalize_address(address: str) -> str:
    """Normalizes a repository address such as `/team/app.git/at/1.42`, and keeps the optional
    `/at/...` suffix that selects a past state.
    """
    path, moment = split_address(address)
    return path if moment is None else f"{path}{AT}{moment}"


def _parse(text: str) -> Moment:
    if found := _REVISION.fullmatch(text):
        return Moment(revision=(int(found[1]), int(found[2])))
    shown = f"{text[:64]!a}"
    if not _TIME.fullmatch(text.upper()):
        raise InvalidArgument(f"{shown} is no moment", next_step=_EXAMPLE)
    try:
        time = datetime.fromisoformat(text.upper())
        if time.tzinfo is None:
            lacking = "a zone" if len(text) > len("2030-01-31") else "an hour and a zone"
            raise InvalidArgument(f"the time {shown} needs {lacking}", next_step=_EXAMPLE)
        return Moment((time.astimezone(UTC) - _EPOCH) // _MS)
    except (ValueError, OverflowError) as error:
        raise InvalidArgument(f"{shown} is no time: {error}", next_step=_EXAMPLE) from None


def wrong_clock_message(after_ms: int, until_ms: int) -> tuple[str, str]:
    """Returns an error's cause and advice for a requested time that falls into a period in which
    the cluster's clock was wrong.
    """
    return (
        f"the cluster's time was wrong, so the changes between {Moment(after_ms)} and "
        f"{Moment(until_ms)} have no reliable date",
        "use one of these two times, or a revision from `quorepo ref log`",
    )
