"""Lists the branches and tags for a web page's ref selector."""

import itertools
import re

from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.reads.visible_commits import url_name
from quorepo.storage.git.protocol.advertise import RefsView
from quorepo.storage.packs.packfile import COMMIT

_SHOWN_MAX = 15  # of each kind; the chooser links to the whole lists
_SORTED_MAX = 5000
_KEY = "ref choices"
_VERSION_START = re.compile(rb"(?<![^/])(?=\d+\.\d)")
_PRERELEASE = re.compile(rb"(?<=\d)[._]?(?=(?:dev|alpha|beta|pre|preview|rc)(?![a-z])|[abm]\d)")


async def ref_choices(states: States, view: RepositoryView) -> dict[str, list[tuple[bytes, bytes]]]:
    """Returns the "branches" and "tags" for the ref selector, each as (label, revision to use in
    links).
    """

    def chosen() -> dict[str, list[tuple[bytes, bytes]]]:
        refs = view.encoded(_KEY, lambda shown: _first_refs(view, shown)).split()
        return {
            kind: [(r.removeprefix(start), url_name(view, r)) for r in refs if r.startswith(start)]
            for kind, start in (("branches", b"refs/heads/"), ("tags", b"refs/tags/"))
        }

    return chosen() if view.has_encoded(_KEY) else await states.in_thread(chosen)


def _first_refs(view: RepositoryView, refs: RefsView) -> bytes:
    """Joins the chooser's ref names: the default branch, more branches, and the highest tags."""
    default = [refs.head] if refs.head and refs.head_oid() else []
    branches = dict.fromkeys(default + _first(refs, b"refs/heads/"))
    rows = refs.table.starting_with(b"refs/tags/")[-_SORTED_MAX:]
    highest = sorted(rows, key=lambda row: version_key(row[0]), reverse=True)[:_SHOWN_MAX]
    kind = view.packs.object_type  # a tag of a file or a folder has no page
    tags = [name for name, oid, peeled in highest if kind(peeled or oid) == COMMIT]
    return b" ".join([*branches, *tags])


def _first(refs: RefsView, prefix: bytes) -> list[bytes]:
    return list(itertools.islice(refs.table.names(prefix), _SHOWN_MAX))


def version_key(name: bytes) -> bytes:
    """Returns a key that sorts ref names as version numbers: v2.9, 2.10.dev0, 2.10a1, v2.10-rc1,
    2.10, v2.10.1.
    """
    name = _VERSION_START.sub(b"v", name.lower())
    name = _PRERELEASE.sub(b"-", name).replace(b"-dev", b"--dev")
    return re.sub(rb"[0-9]+", lambda number: number[0].zfill(12), name) + b"."
