"""Parses a commit's headers and message, for the API's answers and for copies of the commit.

It reads every commit that a push accepts under any fsck setting, so it raises nothing. fsck always
checks the tree and the parents; every other header may be missing, repeated or broken.
"""

import functools
import re
from typing import NamedTuple

# A header continues in the lines that begin with a space.
_HEADER = re.compile(rb"\n(author|committer|encoding|gpgsig|gpgsig-sha256) (.*+(?:\n .*+)*+)")
_PARENTS = re.compile(rb"(?:\nparent \w+)*")
_DATE = re.compile(
    rb"\s*(?:([0-9]{1,19}|-[0-9]{1,18})(?!\S)|\S*)\s*(?:([-+][0-9]{1,6})(?!\S))?",
)


class CommitText(NamedTuple):
    """The parts of a commit as it is stored. Ids are hex."""

    tree: bytes
    parents: list[bytes]
    author: bytes | None  # `Name <mail> seconds +hhmm`, if it is well-formed
    committer: bytes | None
    encoding: bytes
    signature: bytes  # for the repository's object format, without its last newline
    message: bytes


def commit_text(content: bytes, hash_bytes: int) -> CommitText:
    """Parses a stored commit. Of repeated headers the first counts, but signatures are joined."""
    headers, _, message = content.partition(b"\n\n")
    tree_end = 5 + 2 * hash_bytes
    parents = _PARENTS.match(headers, tree_end)
    assert parents is not None  # the pattern matches the empty string
    own = b"gpgsig" if hash_bytes == 20 else b"gpgsig-sha256"
    first: dict[bytes, bytes] = {}
    signatures = []
    for name, value in _HEADER.findall(headers, parents.end()):
        if name == own:
            signatures.append(value)
        elif name not in first:
            # Like git, ignore the lines that continue a person.
            first[name] = value if name == b"encoding" else value.partition(b"\n")[0]
    return CommitText(
        headers[5:tree_end],
        parents[0].split()[1::2],
        first.get(b"author"),
        first.get(b"committer"),
        first.get(b"encoding", b"").replace(b"\n ", b"\n"),
        b"\n ".join(signatures).replace(b"\n ", b"\n"),
        message,
    )


def person_and_date(line: bytes | None) -> tuple[bytes, int, int]:
    """Splits an author or a committer into `Name <mail>`, Unix seconds, and minutes east of UTC.

    Like git, it reads a broken time as 1970 and a broken zone as UTC.
    """
    if line is None:
        return b"", 0, 0
    end = line.rfind(b">") + 1
    if not end:
        return line + b">", 0, 0
    date = _DATE.match(line, end)
    assert date is not None  # the pattern matches the empty string
    seconds, zone = date.groups(b"0")
    return line[:end], int(seconds), zone_minutes(zone)


@functools.lru_cache(maxsize=256)
def zone_minutes(zone: bytes) -> int:
    """Converts `+hhmm` or `-hhmm` to minutes."""
    number = int(zone)
    hours, minutes = divmod(abs(number), 100)
    return -(hours * 60 + minutes) if number < 0 else hours * 60 + minutes
