"""The folder for the temporary files of a command that reads an archive or a stopped node."""

import contextlib
import gc
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

_PREFIX = "quorepo-scratch-"


@contextlib.contextmanager
def scratch_folder(parent: Path) -> Iterator[Path]:
    """Yields a private temporary folder. First removes those that other commands left behind."""
    for left in parent.glob(f"{_PREFIX}????????.tmp"):
        # An error means that the folder is in use or belongs to another user. An empty folder
        # may be so new that its command has not locked it yet.
        with contextlib.suppress(OSError):
            if any(left.iterdir()):
                _remove_unless_locked(left)
    # Windows deletes no pack that a traceback still maps, and that must not hide the error.
    lenient = sys.platform == "win32"
    with (
        tempfile.TemporaryDirectory(".tmp", _PREFIX, parent, ignore_cleanup_errors=lenient) as name,
        _locked(Path(name)),
    ):
        yield Path(name).absolute()


if sys.platform == "win32":

    @contextlib.contextmanager
    def _locked(folder: Path) -> Iterator[None]:
        with (folder / "in-use").open("xb"):
            try:
                yield
            finally:
                gc.collect()  # unmaps the packs, so that the folder can go

    def _remove_unless_locked(folder: Path) -> None:
        (folder / "in-use").unlink(missing_ok=True)  # fails while the file is open
        shutil.rmtree(folder)

else:
    import fcntl

    @contextlib.contextmanager
    def _locked(folder: Path, flags: int = 0) -> Iterator[None]:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | flags)
            yield
        finally:
            os.close(descriptor)

    def _remove_unless_locked(folder: Path) -> None:
        with _locked(folder, fcntl.LOCK_NB):
            if folder.lstat().st_uid == os.getuid():
                shutil.rmtree(folder)
