"""Finds the user who owns a node's files, and keeps commands run as root from creating root-owned
files among them.

A node's files are private, so the service cannot open one that root has created or replaced.
"""

import contextlib
import os
import shlex
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import ConfigError

_NOBODY = 65534  # also what a container sees for a user of its host


def user_name(uid: int) -> str:
    """Returns a user's name, or else the id in the form that `sudo -u` takes."""
    import pwd  # Windows has none

    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"'#{uid}'"


def owner_of_new_files(folder: Path) -> int | None:
    """Returns the uid that owns the files which this process creates in `folder`; None if it may
    not write there. A file server may map all users to one.
    """
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            return os.fstat(file.fileno()).st_uid
    except PermissionError:
        return None


def service_account(path: Path) -> int | None:
    """Returns the owner of `path`, or of its nearest existing parent, if that user has no login."""
    import pwd

    uid = _nearest(path).stat().st_uid
    with contextlib.suppress(KeyError):
        if uid not in (0, _NOBODY) and pwd.getpwuid(uid).pw_shell.endswith(("/nologin", "/false")):
            return uid
    return None


def node_user(data_dir: Path) -> int | None:
    """Returns the user who last ran the node or is meant to run it, or None if that is unknown.

    The directory's owner alone proves nothing: a container that runs as root may get a volume of
    any user.
    """
    for name in ("boots.json", "node.json"):  # each start replaces the first
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            return (data_dir / name).stat().st_uid
    return service_account(data_dir)


def refuse_root(data_dir: Path) -> None:
    """Raises ConfigError if root is about to write into the data directory of another user."""
    if os.geteuid() != 0 or not (uid := node_user(data_dir)):
        return
    if owner_of_new_files(folder := _nearest(data_dir)) != uid:
        name = user_name(uid)
        raise ConfigError(
            f"{folder} belongs to the user {name}, who could not open the files that root writes "
            "there",
            unchanged=True,
            next_step=f"run this command with sudo -u {name}; only if the node is to run as root "
            f"from now on, give it the directory {shlex.quote(str(data_dir))} and all files in it",
        )


@contextlib.contextmanager
def chown_new_files(model: Path, paths: Sequence[Path]) -> Iterator[None]:
    """Changes the owner of each of `paths` that root creates or replaces inside the `with` block to
    the owner of `model`.
    """
    if os.geteuid() != 0 or not exists(model):
        yield
        return
    uid = model.stat().st_uid
    inodes = {
        path: exists(path, on_error=False) and path.stat().st_ino
        for path in map(Path.resolve, paths)
    }
    try:
        yield
    finally:
        for path, inode in inodes.items():
            if uid and exists(path, on_error=False) and path.stat().st_ino != inode:
                # Root in a container may lack CAP_CHOWN, and then runs the node itself.
                with contextlib.suppress(PermissionError):
                    os.chown(path, uid, -1, follow_symlinks=False)


def _nearest(path: Path) -> Path:
    return next(one for one in (path, *path.absolute().parents) if exists(one, on_error=False))
