"""A view of one repository, the target, that can also read a git revision of another, the source,
as for a diff across forks.

The refs are the target's. The empty revision names the source's revision (`reads/history.py`). It
does not check who may read the source.
"""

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
        """Full name of the branch that HEAD points to in the request's own repository."""
        return self._own.head

    @property
    def packs(self) -> PackSet:
        """The packs of the request's repository and of the other repository that it reads from,
        such as a fork, as one set.
        """
        if self._joined is None:
            self._joined = self._own.packs.joined(self._source.packs)
        return self._joined

    def refs_view(self) -> RefsView:
        """Returns all refs of the request's own repository, and none of the joined repository."""
        return self._own.refs_view()

    def git_view(self) -> RefsView:
        """Returns the refs of the request's own repository that git clients may see."""
        return self._own.git_view()
