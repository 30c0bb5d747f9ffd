"""The names that git gives a commit: its short id, the refs at it, and `git describe`."""

import itertools
import re
from collections.abc import Sequence

from msgspec import Struct

from quorepo.storage.history.files.wildmatch import compile_wildcards
from quorepo.storage.history.history_source import History
from quorepo.storage.history.log.log_walk import LogQuery, commits_of, count_commits

_TAGS = b"refs/tags/"
_DIGITS_MIN, _DIGITS_DEFAULT_MIN = 4, 7
_CANDIDATES_MAX = 10  # of `git describe`
_TAGGED_AT = re.compile(rb"^tagger .*> (\d{1,19})", re.MULTILINE)


class Refs(Struct):
    """A repository's refs and HEAD. `rows` are (name, id, peeled id of a tag), sorted by name."""

    rows: Sequence[tuple[bytes, bytes, bytes | None]] = ()
    head: bytes | None = None
    detached_head: bytes | None = None


def abbreviated(history: History, oid: bytes, digits: int | None = None) -> bytes:
    """Returns the shortest unique prefix of an object id. The default length grows with the
    repository.
    """
    packs, text = history.objects.packs, oid.hex()
    if digits is None:
        bits = sum(pack.object_count for pack in packs).bit_length()
        digits = max(_DIGITS_DEFAULT_MIN, (bits + 1) // 2)
    digits = max(digits, _DIGITS_MIN)
    while any(set(pack.oids_beginning_with(text[:digits], 2)) - {oid} for pack in packs):
        digits += 1
    return text[:digits].encode()


def decorations(refs: Refs, commit: bytes, pointer: bytes, tag: bytes) -> list[bytes]:
    """Returns the labels of `git log --decorate`, in its order."""
    labels = [b"HEAD"] if refs.detached_head == commit else []
    for name, oid, peeled in reversed(refs.rows):
        if (peeled or oid) == commit and not name.startswith(b"refs/replace/"):
            short = re.sub(rb"^refs/(heads|tags|remotes)/", b"", name)
            if name == refs.head:
                labels.insert(0, b"HEAD" + pointer + short)
            else:
                labels.append(tag + short if name.startswith(_TAGS) else short)
    return labels


def describe(
    history: History,
    refs: Refs,
    commit: bytes,
    *,
    lightweight: bool,
    digits: int | None,
    match: Sequence[bytes],
    exclude: Sequence[bytes],
) -> bytes:
    """Names a commit as `git describe` does; returns b"" if no tag is in its history.

    The name is the nearest tag, with distance and short id unless the tag is at the commit.
    """
    tags = _eligible_tags(refs, match, exclude, lightweight=lightweight)

    # The walk is lazy, so it ends at the last candidate.
    tagged = (oid for oid in commits_of(history, LogQuery((commit,))) if oid in tags)
    candidates_max = 1 if commit in tags else min(len(tags), _CANDIDATES_MAX)
    candidates = itertools.islice(tagged, candidates_max)
    distances = {oid: count_commits(history, LogQuery((commit,), (oid,))) for oid in candidates}
    if not distances:
        return b""

    nearest = min(distances, key=distances.__getitem__)
    name, _ = max(tags[nearest], key=lambda tag: _tagged_at(history, tag[1]))
    if nearest == commit or digits == 0:
        return name
    return b"%b-%d-g%b" % (name, distances[nearest], abbreviated(history, commit, digits))


def _eligible_tags(
    refs: Refs, match: Sequence[bytes], exclude: Sequence[bytes], *, lightweight: bool
) -> dict[bytes, list[tuple[bytes, bytes | None]]]:
    """Returns the tags that `describe` may use, by the commit that they point to.

    Each is a short name with the id of its tag object, or with None if it is lightweight.
    """
    wanted = [compile_wildcards(_flat(pattern)) for pattern in match]
    unwanted = [compile_wildcards(_flat(pattern)) for pattern in exclude]

    tags: dict[bytes, list[tuple[bytes, bytes | None]]] = {}
    for name, oid, peeled in refs.rows:
        if name.startswith(_TAGS) and (peeled or lightweight):
            short = name.removeprefix(_TAGS)
            flat = _flat(short)
            is_wanted = not wanted or any(pattern.match(flat) for pattern in wanted)
            if is_wanted and not any(pattern.match(flat) for pattern in unwanted):
                tags.setdefault(peeled or oid, []).append((short, oid if peeled else None))
    return tags


def _flat(name: bytes) -> bytes:
    """Replaces slashes by a byte that no ref has, so that `*` matches them as in `git describe`."""
    return name.replace(b"/", b"\x01")


def _tagged_at(history: History, tag: bytes | None) -> int:
    """Returns a tag's date, or -1 if it is lightweight: git prefers the newest annotated tag."""
    if tag is None:
        return -1
    found = _TAGGED_AT.search(history.read(tag)[1].partition(b"\n\n")[0])
    return int(found[1]) if found else 0
