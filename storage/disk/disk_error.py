"""Records an I/O error of a node's disk in the marker file `disk-error` in the data directory.

No node starts while the file exists, so a service manager may restart the node freely. The file
goes away with the disk, and no export or archive holds it. rpc/node/disk_watch.py decides which
errors are recorded.
"""

import contextlib
import datetime
import shlex
from pathlib import Path

from quorepo.storage.disk.layout import fsync_dir, write_durably
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.storage.errors import Rejected

FILE_NAME = "disk-error"


def format_disk_error(what: str) -> str:
    """Returns the text to record for a disk error: the current time, and `what` happened."""
    return f"at {datetime.datetime.now(datetime.UTC):%Y-%m-%dT%H:%M:%SZ}: {what}"


def record_disk_error(data_dir: Path, note: str) -> None:
    """Records a disk error in the data directory, durably. Raises OSError."""
    path, content = data_dir / FILE_NAME, f"{note}\n".encode()
    # Even if the disk syncs nothing, this file stops each start until the machine restarts.
    with contextlib.suppress(FileExistsError), path.open("xb") as file:
        file.write(content)
    write_durably(path, content)


def read_disk_error(data_dir: Path) -> str | None:
    """Returns the recorded disk error, or None. Even a damaged note counts as an error.

    Raises OSError if it cannot be determined whether the file exists.
    """
    path = data_dir / FILE_NAME
    try:
        path.lstat()
    except FileNotFoundError, NotADirectoryError:
        return None
    try:
        note = " ".join(path.read_text(encoding="utf-8", errors="replace").split())
    except OSError as error:
        return f"at an unknown time: the note cannot be read ({error.strerror})"
    return note if note.startswith("at ") else "at an unknown time: the note is damaged"


def remove_disk_error(data_dir: Path) -> None:
    """Removes the record of a disk error, durably. Raises OSError."""
    (data_dir / FILE_NAME).unlink(missing_ok=True)
    fsync_dir(data_dir)


def describe_failure(data_dir: Path, note: str) -> str:
    """Returns a sentence that says when and how the disk failed."""
    return f"the disk of {data_dir} failed {note}"


def next_step(config: Path | str = "FILE") -> str:
    """Returns the instructions that an error message gives the operator after a disk I/O error;
    `config` is the configuration file to name in them.

    After a failed fsync, the kernel's cache shows data that the disk lacks: hence the advice to
    remount.
    """
    return (
        "check the disk (dmesg, smartctl, fsck); if it is damaged or you are in doubt, "
        f"{advice_to_empty(is_damaged=True)}; if it is sound, remount it or restart the "
        f"machine, and run: quorepo node clear-disk-error --config {shlex.quote(str(config))}"
    )


def refuse_failed_disk(data_dir: Path, config: Path | str = "FILE") -> None:
    """Raises Rejected if the data directory has the marker file of an earlier disk I/O error, so
    that no cluster is built on that disk. Also raises OSError.
    """
    if (note := read_disk_error(data_dir)) is not None:
        raise Rejected(
            describe_failure(data_dir, note), unchanged=True, next_step=next_step(config)
        )
