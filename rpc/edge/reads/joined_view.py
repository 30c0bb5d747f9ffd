"""A view of one repository that can also read one revision of another repository, the source.

The refs are the target's. The empty revision names the source's revision (`reads/history.py`). It
does not check who may read the source.
"""

from __future__ import annotations

from quorepo.rpc.edge.reads.repository_view import Foreign, RepositoryView
from quorepo.storage.git.protocol.advertise import RefsView
from quorepo.storage.packs.pack_set import PackSet


class JoinedView(RepositoryView):
    """A repository view that also reads another repository's objects, as for a cross-fork diff.

    It lives for one request, and reads through the two views, which cache the results.
    """

    def __init__(self, own: RepositoryView, source: RepositoryView, oid: bytes) -> None:
        self.__dict__.update(own.__dict__)
        self.foreign = Foreign(own, source, oid)
        self._own, self._source = own, source
        self._joined: PackSet | None = None

    @property
    def head(self) -> bytes:
        return self._own.head

    @property
    def packs(self) -> PackSet:
        if self._joined is None:
            self._joined = self._own.packs.joined(self._source.packs)
        return self._joined

    def refs_view(self) -> RefsView:
        return self._own.refs_view()

    def git_view(self) -> RefsView:
        return self._own.git_view()
