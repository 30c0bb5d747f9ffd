"""Builds the warning about the refs that an import skips, such as those of code reviews.

A review server can have millions of them, so the search is bounded, and never fails the import.
"""

import re
from collections import Counter
from collections.abc import Iterable

from quorepo.rpc.features.imports.source_client import Remote, SourceClient
from quorepo.rpc.features.imports.source_common import RequestFailed, Retries
from quorepo.storage.errors import NotFound

_LISTED_MAX = 200_000
_NAMESPACES_MAX = 10
# The source chooses the names, and the warning reaches a terminal.
_NAMESPACE = re.compile(rb"refs/[A-Za-z0-9._-]{0,40}/?")


def other_refs_warning(
    client: SourceClient, remote: Remote, imported: tuple[bytes, ...], retries: Retries
) -> str:
    """Returns a warning about the refs outside the prefixes `imported`; empty if there are none."""
    try:
        names = retries.run(lambda: client.other_names(remote, imported, _LISTED_MAX))
    except RequestFailed, NotFound, MemoryError:
        return "only branches, tags and notes are imported; the other refs could not be listed"

    parts = _counts(name for name in names if not name.endswith(b"^{}"))
    if len(names) >= _LISTED_MAX:
        parts.append(f"any beyond the first {_LISTED_MAX} refs")
    if not parts:
        return ""
    return (
        f"skipped refs that are not branches, tags or notes: {', '.join(parts)}; "
        "to keep them, push them from a `git clone --mirror` of the source"
    )


def _counts(names: Iterable[bytes]) -> list[str]:
    """Returns the number of refs in each namespace, such as "refs/notes/ (2)"."""
    counts = Counter(found[0].decode() for name in names if (found := _NAMESPACE.match(name)))
    parts = [f"{namespace} ({count})" for namespace, count in sorted(counts.items())]
    if len(parts) > _NAMESPACES_MAX:
        return [*parts[:_NAMESPACES_MAX], f"{len(parts) - _NAMESPACES_MAX} more namespaces"]
    return parts
