"""Reports to a mirrored folder's clients which refs a mirror's last run failed to update."""

import re
from collections.abc import Collection

from quorepo.rpc.features.mirrors.records import HEAD, State
from quorepo.storage.git.protocol.pktline import FLUSH, encode

_NAMED_MAX = 3


def describe(state: State, first: Collection[bytes] = ()) -> str:
    """Returns a message about a few refs that a mirror failed to update, preferring those in
    `first`; empty if there are none.
    """
    named = sorted(state.left_alone, key=lambda ref: ref[0].encode() not in first)[:_NAMED_MAX]
    parts = [f"{name} was not updated: {reason}" for name, reason in named]
    if more := state.left_alone_count - len(named):
        parts.append(f"{more} more refs were not updated")
    return "; ".join(parts)


def absent(state: State) -> set[bytes]:
    """Returns the refs that a pull mirror failed to create, and therefore does not have at all."""
    if state.behind is None:
        return set()

    names = {name.encode() for name, _ in state.left_alone} - state.behind.source_values.keys()
    # A skipped branch or tag `HEAD` must not fail those who ask for the default branch.
    return names - {b"refs/heads/HEAD", b"refs/tags/HEAD"}


def named_by(state: State, revision: bytes) -> set[bytes]:
    """Returns the refs that a mirror failed to update, and that a git revision such as `main~1` may
    refer to.
    """
    behind = state.behind.source_values if state.behind else ()
    return names_in(revision) & {*absent(state), *behind}


def names_in(revision: bytes) -> set[bytes]:
    """Returns the full ref names that a text such as `main~1` or `main.tar.gz` may refer to."""
    text = revision or HEAD
    starts = (text[: end.start()] for end in re.finditer(rb"[/.~^@:]|$", text[:1024]))
    folders = (b"", b"refs/", b"refs/heads/", b"refs/tags/")
    return {folder + (start or HEAD) for start in starts for folder in folders}


def with_source_values(listing: bytes, values: dict[bytes, bytes]) -> bytes:
    """Replaces stale ref values in an `ls-refs` response with the source's values.

    git lists all branches even to clone one. This way only a client that wants a skipped ref fails.
    """
    lines = listing.removesuffix(FLUSH).splitlines(keepends=True)
    for number, line in enumerate(lines):
        _, name, *attributes = line.split()
        if (oid := values.get(name)) is not None:
            target = [each for each in attributes if each.startswith(b"symref-target:")]
            lines[number] = oid and encode(b" ".join([oid.hex().encode(), name, *target]) + b"\n")
    return b"".join([*lines, FLUSH])
