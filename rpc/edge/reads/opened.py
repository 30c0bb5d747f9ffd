"""Tells whether the event loop can read a repository's objects without waiting.

Owns the opening of packs ahead of the next request. What is small enough to be answered at once is
`storage/packs/read_budget.py`'s matter.
"""

from __future__ import annotations

import contextlib

from quorepo.rpc.edge.context import EdgeContext
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.errors import QuorepoError
from quorepo.storage.git.small_fetch import open_graph
from quorepo.storage.packs.open_packs import open_newest


def are_open(edge: EdgeContext, view: RepositoryView, *, with_graph: bool) -> bool:
    """Whether the packs of a picture, and the graph of its commits, can be read without waiting. If
    not, a thread opens them for the next request.

    Raises DamagedPack.
    """
    sizes = [row.pack_bytes + row.index_bytes for row in view.pack_rows]
    if (open_graph if with_graph else open_newest)(view.packs, sizes):
        return True
    if not view.is_being_opened:
        view.is_being_opened = True
        edge.spawn(edge.reads.in_thread(lambda: _open(view)), "open packs")
    return False


def _open(view: RepositoryView) -> None:
    with contextlib.suppress(QuorepoError):  # a reader of the damaged pack gets the error
        open_graph(view.packs)
