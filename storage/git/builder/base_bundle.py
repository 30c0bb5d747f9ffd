"""Builds the bundle that git's `bundle-uri` offers: most of a repository, which a client downloads
before it fetches the rest.

This module chooses the pack, and encodes the bundle's header (gitformat-bundle.txt) and the
response to the v2 command `bundle-uri`. It offers only a closed pack (`closed_pack.py`), without
the objects that the client may not see.
"""

import hashlib
from collections.abc import Sequence

from msgspec import Struct

from quorepo.storage.git.builder.closed_pack import SplitHistory, closed_pack
from quorepo.storage.git.protocol.pktline import FLUSH, encode
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.git.tables.pack_changes import PackChanges, pack_changes
from quorepo.storage.git.tables.roots import pack_roots
from quorepo.storage.objectformat import ObjectFormat

# Change this when the builder makes other bytes of a pack with gaps or REF_DELTAs: a download may
# resume at a node of another version.
_ENCODING = b"3"


class Bundle(Struct):
    """Describes a git bundle that a client can download before it fetches the rest.

    The file is `header`, then the pack of a clone of `wants`. `digest` names that content.
    """

    digest: bytes
    header: bytes
    wants: tuple[bytes, ...]


def base_bundle(reader: CommitReader, tips: Sequence[bytes]) -> Bundle | None:
    """Describes the git bundle to offer for clones (bundle-uri), made of the objects in the
    repository's largest pack that `tips` reach. Returns None unless that pack is self-contained and
    holds most of the repository (`closed_pack`).

    The names of its refs are made up, since branches move and the bundle stays the same: git keeps
    them as refs/bundles/base-1 and so on, and only uses them as haves in its next fetch.
    """
    pack = closed_pack(reader.objects)
    if pack is None:
        return None
    history = SplitHistory(reader, pack, reader.roots(tips))
    if history.has_all:
        roots = pack_roots(reader.objects, pack)
        commits, wants, digest = roots.commits, roots.commits + roots.tags, pack.digest
        if roots.has_ref_deltas:  # then it is not sent as it is stored
            digest = hashlib.sha256(_ENCODING + digest).digest()
    else:  # then without tags, so that the deletion of one changes nothing more
        commits = wants = _newest(pack_changes(reader.objects, pack), history.inside)
        digest = hashlib.sha256(b"".join((_ENCODING, pack.digest, *commits))).digest()
    if not commits:
        return None
    lines = [
        b"%s refs/heads/base-%d\n" % (oid.hex().encode("ascii"), number)
        for number, oid in enumerate(commits, 1)
    ]
    if pack.object_format is ObjectFormat.SHA1:
        signature = b"# v2 git bundle\n"
    else:
        signature = b"# v3 git bundle\n@object-format=%s\n" % pack.object_format.name_bytes
    return Bundle(digest, signature + b"".join(lines) + b"\n", wants)


def _newest(changes: PackChanges | None, commits: Sequence[bytes]) -> tuple[bytes, ...]:
    """Returns the commits that the others do not reach; none if all reach under half the pack."""
    if changes is None or not changes.is_closed:
        return ()
    ranks = changes.ranked(commits)
    marks = changes.ancestors([parent for rank in ranks for parent in changes.parents(rank)])
    newest = tuple(sorted(oid for rank, oid in ranks.items() if not marks[rank]))
    return newest if 2 * (marks.count(1) + len(newest)) >= len(marks) else ()


def bundle_uri_answer(uri: str | None) -> bytes:
    """Encodes the response to `bundle-uri`, which is an empty list when there is no bundle."""
    if uri is None:
        return FLUSH
    pairs = ("bundle.version=1", "bundle.mode=all", f"bundle.base.uri={uri}")
    return b"".join(encode(pair.encode("ascii") + b"\n") for pair in pairs) + FLUSH
