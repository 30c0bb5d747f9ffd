"""Reads `.git-blame-ignore-revs`, which lists the commits that the blame page skips."""

import codecs
import re

from quorepo.rpc.features.web.locations import TreeLocation
from quorepo.storage.history.history_source import History
from quorepo.storage.packs.packfile import BLOB

IGNORE_FILE = b".git-blame-ignore-revs"
_FILE_BYTES_MAX = 512 * 1024
_FULL_ID = re.compile(rb"[0-9a-fA-F]{40}|[0-9a-fA-F]{64}")


def ignored_commits(history: History, location: TreeLocation) -> list[bytes]:
    """Returns the commit ids in `.git-blame-ignore-revs` at the commit that the page shows; none if
    the file is too large.

    Lines without a full id are skipped. Reads packs.
    """
    if not history.child(location.root, IGNORE_FILE):
        return []
    file = location.at(history, IGNORE_FILE).followed(history)
    if file is None or file.entry.type != BLOB or file.size > _FILE_BYTES_MAX:
        return []

    lines = history.blob(file.entry.oid).removeprefix(codecs.BOM_UTF8).splitlines()
    names = (line.partition(b"#")[0].strip() for line in lines)
    return [bytes.fromhex(name.decode()) for name in names if _FULL_ID.fullmatch(name)]
