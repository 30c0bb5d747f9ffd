"""Hashes objects of any type with libgit2's SHA-1, which detects collision attacks."""

import threading

from quorepo.storage.libgit2 import pygit2


class _HasEverything(pygit2.OdbBackend):
    """Claims to have each object, so that libgit2 only hashes what it is asked to write.

    `pygit2.hash` would take only blobs.
    """

    def exists_cb(self, _oid: pygit2.Oid) -> bool:
        return True


class _OfThread(threading.local):
    """One database for each thread: libgit2 holds its lock while the backend waits for the GIL."""

    def __init__(self) -> None:
        self.objects = pygit2.Odb()
        self.objects.add_backend(_HasEverything(), 1)


_of_thread = _OfThread()


def object_id(type_num: int, content: bytes) -> bytes | None:
    """Returns an object's raw id, or None if the object is part of a collision attack."""
    try:
        return _of_thread.objects.write(type_num, content).raw
    except pygit2.GitError as error:
        if "collision" not in str(error):
            raise
        return None
