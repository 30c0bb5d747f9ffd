"""Creates, reads and removes the repository of `cluster check` through the API, with failover."""

import shlex
from collections.abc import Iterable

from quorepo import Client, errors
from quorepo.rpc.cli.common.output import note
from quorepo.rpc.common.units import DAY_S
from quorepo.types import RefUpdate, Signature


class ScratchRepository:
    """The temporary repository that `quorepo cluster check` pushes to.

    It expires by itself in case this process is killed.
    """

    def __init__(self, client: Client, path: str) -> None:
        self.path = path
        self._client = client
        self._id = ""

    def create(self, duration_s: float) -> bytes:
        """Creates the temporary test repository, and returns the id of its root commit.

        Raises ApiError.
        """
        created = self._client.repositories.create(
            self.path, default_branch="check", expires_in_s=duration_s + DAY_S
        )
        self._id, self.path = created.repository_id, created.path
        author = Signature("quorepo", "check@quorepo.invalid")
        root = self._client.operations.commit_files(
            self.path, "check", [], message="Check\n", author=author, allow_empty=True
        )
        return root.commit_oid.encode()

    def create_branches(self, refs: Iterable[bytes], root: bytes) -> None:
        """Creates each of `refs` at the commit `root`.

        Pushes only move them, so none can recreate the repository.
        """
        self._client.refs.update(self.path, [RefUpdate(ref, root.decode(), "") for ref in refs])

    def read_refs(self) -> dict[bytes, bytes] | None:
        """Returns the refs from a linearizable read; None if that fails."""
        try:
            refs = self._client.refs.list(self.path, consistency="linearizable")
            oids = {ref.name: ref.oid.encode() for ref in refs}
            self._check_identity()
        except errors.ApiError as error:
            note(f"cannot verify that no push was lost: {error}")
            return None
        return oids

    def remove(self) -> bool:
        """Deletes and purges the repository, if it was created. Returns whether it was deleted."""
        if not self._id:
            return False
        try:
            self._check_identity()
            self._client.repositories.delete(self.path)
        except errors.NotFound as error:
            note(f"deleted nothing: {error}")
            return False
        except errors.ApiError as error:
            note(f"{self.path} may be left behind; its deletion failed: {error}")
            note(f"next: let it expire, or run quorepo repo delete {shlex.quote(self.path)}")
            return False
        try:
            self._client.repositories.purge(self._id)
        except errors.ApiError as error:
            note(f"deleted {self.path}, but could not purge it early: {error}")
        else:
            note(f"removed {self.path}")
        return True

    def _check_identity(self) -> None:
        found = self._client.repositories.get(self.path, consistency="linearizable")
        if found.repository_id != self._id:
            raise errors.NotFound(f"another repository has replaced {self.path!r}")
