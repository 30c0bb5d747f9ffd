"""The checks before a write into an archive that is a folder."""

from __future__ import annotations

import os
import pwd
import tempfile
from pathlib import Path

from quorepo.cluster.backup.archive.faults import ArchiveRefused


class SharedFolder:
    """Remembers the mount that the folder was on when it was opened."""

    def __init__(self, root: Path) -> None:
        self.root, real = root, root.resolve(strict=True)
        self._mount = next(filter(os.path.ismount, (real, *real.parents)))

    def check_writer(self) -> None:
        """Raises ArchiveRefused or OSError if the nodes would not find or read a new file."""
        attempt = f"cannot write to {self.root.as_uri()}"
        if not os.path.ismount(self._mount):
            raise ArchiveRefused(attempt, "the folder is no longer mounted", "mount it again")
        # obstore would create a root that has vanished, open to all users and on the wrong disk.
        self.root.stat()
        try:
            owner = (self.root / "timelines").stat().st_uid
        except FileNotFoundError:
            return  # a new archive
        if owner != os.geteuid() and owner != self._owner_of_new_files():
            name = _user_name(owner)
            raise ArchiveRefused(
                attempt,
                f"the archive belongs to the user {name}, who could not read this user's files",
                f"run commands with sudo -u {name}, and give all nodes the same uid",
            )

    def _owner_of_new_files(self) -> int | None:
        """A file server may map all users to one."""
        try:
            with tempfile.TemporaryFile(dir=self.root) as file:
                return os.fstat(file.fileno()).st_uid
        except PermissionError:
            return None


def _user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"'#{uid}'"  # as sudo takes it
