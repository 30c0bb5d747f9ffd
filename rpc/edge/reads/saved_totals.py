"""Keeps the repository counts and bytes of folders with quotas across a restart, in a local file
that may be lost at any time.
"""

import hashlib
import logging
from pathlib import Path

import msgspec

from quorepo.rpc.edge.reads.folder_usage import Totals
from quorepo.storage.disk.layout import write_new
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_DIGEST_BYTES = 32


def load_totals(file: Path) -> Totals | None:
    """Reads the saved repository counts and bytes of folders; None if the file is missing or
    unusable.
    """
    try:
        content = file.read_bytes()
        digest, body = content[:_DIGEST_BYTES], content[_DIGEST_BYTES:]
        if digest == hashlib.sha256(body).digest():  # it is not synced, so a crash can tear it
            return msgspec.msgpack.decode(body, type=Totals)
    except FileNotFoundError:
        pass
    except (OSError, msgspec.DecodeError) as error:
        log.info("totals of quotas not loaded", extra=fields(error=str(error)))
    return None


def save_totals(file: Path, totals: Totals | None) -> None:
    """Writes the repository counts and bytes of folders to `file`, or removes it for None. A
    failure is only logged.
    """
    body = msgspec.msgpack.encode(totals)
    try:
        file.unlink(missing_ok=True)
        if totals is not None:
            write_new(file, hashlib.sha256(body).digest() + body, 0o600, sync=False)
    except OSError as error:
        log.info("totals of quotas not saved", extra=fields(error=str(error)))
