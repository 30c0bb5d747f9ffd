"""Stores a table of refs in a file, to speed up the first read after a start.

The header names the repository, revision and state file that the table came from, and a checksum
shows that the file is intact. The reader applies later changes or builds a new table. The file may
be deleted at any time.
"""

import hashlib
import json
import logging
from dataclasses import asdict, dataclass
from pathlib import Path

from quorepo.storage.disk.layout import write_unsynced
from quorepo.storage.git.protocol.ref_table import RefBlock, RefTable
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_MAGIC = b"QUOREFS\1"
_DIGEST_BYTES = 32
_SIZE_BYTES = 4


@dataclass(frozen=True)
class RefsOrigin:
    """Names the repository, revision and state file that a cached ref table was built from."""

    repository_id: str
    incarnation: int
    counter: int
    generation: int


def read_ref_table(path: Path) -> tuple[RefsOrigin, RefTable] | None:
    """Reads a repository's refs from their cache file, with the revision at which they were saved;
    None if the file is missing, unreadable or damaged.
    """
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        log.warning("could not read the ref cache file", extra=fields(path=path, error=error))
        return None
    start = len(_MAGIC) + _DIGEST_BYTES
    with memoryview(content) as view:
        digest = hashlib.sha256(view[start:]).digest()
    if content[:start] != _MAGIC + digest:
        log.warning("ref cache file is damaged; rebuilding it", extra=fields(path=path))
        return None
    size = int.from_bytes(content[start : start + _SIZE_BYTES], "big")
    start += _SIZE_BYTES
    header = json.loads(content[start : start + size])
    start += size
    object_format = ObjectFormat.from_name(header["object_format"])
    blocks = []
    for size, count, has_tags in header["blocks"]:
        lines = content[start : start + size]
        blocks.append(RefBlock(lines, count, has_tags, object_format.hash_bytes))
        start += size
    return RefsOrigin(**header["origin"]), RefTable(blocks, object_format)


def write_ref_table(path: Path, origin: RefsOrigin, table: RefTable) -> None:
    """Writes a ref table's cache file without a sync. Its checksum reveals a power cut's damage."""
    lines = [block.stored for block in table.blocks]
    header = {
        "origin": asdict(origin),
        "object_format": table.object_format.value,
        "blocks": [
            (len(text), block.count, block.has_tags)
            for text, block in zip(lines, table.blocks, strict=True)
        ],
    }
    encoded = json.dumps(header).encode()
    body = b"".join([len(encoded).to_bytes(_SIZE_BYTES, "big"), encoded, *lines])

    try:
        write_unsynced(path, _MAGIC + hashlib.sha256(body).digest() + body)
    except OSError as error:
        log.warning("could not write the ref cache file", extra=fields(path=path, error=error))
