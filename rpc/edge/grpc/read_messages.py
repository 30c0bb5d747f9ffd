"""What several read services have in common: commits and changes as messages, paths, page keys.

Must not know any service.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any

from dulwich.objects import Commit

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.grpc.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.conversions import PageKey
from quorepo.rpc.edge.grpc.error_status import Context
from quorepo.rpc.edge.reads import objects
from quorepo.rpc.edge.reads.history import tree_of
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.errors import InvalidArgument, LimitExceeded
from quorepo.storage.git.commit_signatures import split_commit, split_tag
from quorepo.storage.history.changed_paths import Change
from quorepo.storage.history.history_source import History
from quorepo.storage.packs.packfile import COMMIT, TREE
from quorepo.v1 import commit_pb2, common_pb2, diff_pb2

ANSWER_BYTES_MAX = 3 * 1024 * 1024  # a unary answer stays under gRPC's default of 4 MiB
COMMIT_MESSAGE_BYTES_MAX = 1024 * 1024  # of a commit's message; its whole size is reported then
_HEADER_BYTES_MAX = 256 * 1024  # of each thing that stands before the message
_PERSON = ("name", "email")

TYPES = {
    1: common_pb2.OBJECT_TYPE_COMMIT,
    2: common_pb2.OBJECT_TYPE_TREE,
    3: common_pb2.OBJECT_TYPE_BLOB,
    4: common_pb2.OBJECT_TYPE_TAG,
}
_STATUSES = {
    "A": diff_pb2.CHANGE_STATUS_ADDED,
    "M": diff_pb2.CHANGE_STATUS_MODIFIED,
    "D": diff_pb2.CHANGE_STATUS_DELETED,
    "R": diff_pb2.CHANGE_STATUS_RENAMED,
    "C": diff_pb2.CHANGE_STATUS_COPIED,
    "T": diff_pb2.CHANGE_STATUS_TYPE_CHANGED,
}
# Without a signature, an encoding or anything else after the committer.
_PLAIN_COMMIT = re.compile(
    rb"tree ([0-9a-f]{40}|[0-9a-f]{64})\n((?:parent [0-9a-f]+\n)*)"
    rb"author ([^\n]*>) ([0-9]{1,12}) ([+-][0-9]{4})\n"
    rb"committer ([^\n]*>) ([0-9]{1,12}) ([+-][0-9]{4})\n\n"
)
_TAG_NAME = re.compile(rb"\ntag (.*)")
_TAGGER = re.compile(rb"\ntagger ([^>\n]*>?) *([0-9]{0,20}) *([+-][0-9]{4})?")
# google.protobuf.Timestamp covers the years 1 to 9999.
_SECONDS_MIN, _SECONDS_MAX = -62_135_596_800, 253_402_300_799


def read_timeout_s(api: ApiSection, context: Context) -> float:
    """How long a read may keep a worker: the client's deadline, at most api.read_timeout_s."""
    return time_left_s(context, api.read_timeout_s)


def check_count(api: ApiSection, count: int, what: str) -> None:
    """Raises LimitExceeded when a request names more of something than api.revisions_max."""
    if count > api.revisions_max:
        raise LimitExceeded(
            f"{count} {what}, api.revisions_max is {api.revisions_max}",
            limit="api.revisions_max",
            next_step="split it into several requests",
        )


def normal_paths(api: ApiSection, paths: Sequence[bytes]) -> list[bytes]:
    """Paths of a request, checked; the root is every path, so it is left out.

    Raises:
        InvalidArgument, LimitExceeded
    """
    check_count(api, len(paths), "paths")
    found = [objects.normal_path(path) for path in paths]
    return [] if b"" in found else found


def encoded_page(key: PageKey, value: dict[str, Any], view: RepositoryView) -> str:
    """Encodes a small value and the view's revision as the token of the next page."""
    value = {**value, "seen": [view.row.incarnation, view.row.counter]}
    return key.token(json.dumps(value, separators=(",", ":")).encode())


def decoded_page(
    key: PageKey, token: str, strings: Sequence[str] = (), numbers: Sequence[str] = ()
) -> dict[str, Any] | None:
    """Decodes a page token, and checks its hex `strings` and its `numbers`; None on the first page.

    Raises:
        InvalidArgument: not such a token.
    """
    content = key.key(token)
    if not content:
        return None
    try:
        value = json.loads(content)
        for name in strings:
            values = value[name] if isinstance(value[name], list) else [value[name]]
            for text in values:
                bytes.fromhex(text)
        seen = value.get("seen", [0, 0])  # older nodes name none
        counts = [*(value[name] for name in numbers), *seen]
        if len(seen) == 2 and all(isinstance(count, int) and count >= 0 for count in counts):
            return dict(value)
    except (ValueError, TypeError, KeyError):
        raise InvalidArgument("page_token is not a token of this service") from None
    raise InvalidArgument("page_token is not a token of this service")


def unhexed(history: History, values: Sequence[str]) -> list[bytes]:
    """Decodes a page token's object ids. Raises NotFound if the repository lacks one."""
    oids = [bytes.fromhex(value) for value in values]
    for oid in oids:
        if len(oid) != history.hash_bytes:
            raise InvalidArgument("page_token is not a token of this service")
        history.need(oid)
    return oids


def tree_start(
    history: History,
    view: RepositoryView,
    revision: bytes,
    folder: bytes,
    token: dict[str, Any] | None,
) -> dict[str, str]:
    """The tree to list, the commit it is of ("" for none), and the path that was listed last."""
    if token is None:
        commit, tree = tree_of(history, view, revision, folder)
        return {"tree": tree.hex(), "commit": commit.hex() if commit else "", "after": ""}
    start = {name: str(token[name]) for name in ("tree", "commit", "after")}
    oids = unhexed(history, [start["tree"], *([start["commit"]] if start["commit"] else [])])
    for oid, kind in zip(oids, (TREE, COMMIT), strict=False):
        if history.objects.object_type(oid) != kind:
            raise InvalidArgument("page_token is not a token of this service")
    return start


def fitting(rows: Sequence[Any], encoded_bytes: int | None = None) -> int:
    """Returns how many of these messages, or names, fit into one answer; at least one. If
    `encoded_bytes`, their total size, fits, they are not measured one by one."""
    left = ANSWER_BYTES_MAX
    if encoded_bytes is not None and encoded_bytes <= left:
        return len(rows)
    for number, row in enumerate(rows):
        left -= (len(row) if isinstance(row, bytes) else row.ByteSize()) + 16
        if left < 0:
            return max(1, number)
    return len(rows)


def commit_messages(view: RepositoryView, oids: Sequence[bytes]) -> list[commit_pb2.Commit]:
    """Commits by their ids. Reads packs."""
    return [commit_message(view, oid) for oid in oids]


def commit_message(view: RepositoryView, oid: bytes) -> commit_pb2.Commit:
    """Returns a commit as an API message. Reads packs.

    Raises:
        NotFound, InvalidArgument
        MalformedObject: it can't be parsed.
    """
    content = objects.commit_content(view, oid)
    made = _plain_message(oid, content)
    if made is None:
        made = _parsed_message(oid, objects.commit_of(view, oid))
        if not made.pgp_signature:  # dulwich does not know the header of SHA-256
            made.pgp_signature = split_commit(content, len(oid))[1].removesuffix(b"\n")
    if len(content) > COMMIT_MESSAGE_BYTES_MAX:
        cut_commit(made, COMMIT_MESSAGE_BYTES_MAX, _HEADER_BYTES_MAX)
    return made


def cut_commit(commit: commit_pb2.Commit, message_bytes_max: int, header_bytes_max: int) -> None:
    """Truncates a commit's oversized fields, so that one commit cannot break a whole listing."""
    people = [(who, what) for who in (commit.author, commit.committer) for what in _PERSON]
    headers = [(commit, "pgp_signature"), (commit, "encoding"), *people]
    _cut(commit, message_bytes_max, headers, header_bytes_max)
    if len(commit.parent_oids) > (parents_max := header_bytes_max // 64):
        del commit.parent_oids[parents_max:]
        commit.is_cut = True


def tag_message(history: History, oid: bytes) -> commit_pb2.Tag:
    """Returns an annotated tag as an API message. Reads packs. Like git, it accepts a tag whose
    tagger or date is missing."""
    payload, signature = split_tag(history.objects.get(oid)[1])
    headers, _, message = payload.partition(b"\n\n")
    target = history.reader.tag_target(oid)
    name = _TAG_NAME.search(headers)
    tag = commit_pb2.Tag(
        oid=oid.hex(),
        name=name[1] if name else b"",
        target_oid=target.hex(),
        target_type=TYPES[history.objects.object_type(target)],
        message=message,
        signature=signature,
    )
    if tagger := _TAGGER.search(headers):
        person, unix_s, zone = tagger.groups()
        _fill_signature(tag.tagger, person, int(unix_s or 0), _seconds(zone or b"+0000"))
    fields = [(tag, "name"), (tag, "signature"), *((tag.tagger, what) for what in _PERSON)]
    _cut(tag, COMMIT_MESSAGE_BYTES_MAX, fields, _HEADER_BYTES_MAX)
    return tag


def _cut(
    made: commit_pb2.Commit | commit_pb2.Tag,
    message_bytes_max: int,
    headers: Sequence[tuple[object, str]],
    header_bytes_max: int,
) -> None:
    if len(made.message) > message_bytes_max:
        made.message_size = made.message_size or len(made.message)
        made.message = made.message[:message_bytes_max]
    for message, field in headers:
        value = getattr(message, field)
        if len(value) > header_bytes_max:
            setattr(message, field, value[:header_bytes_max])
            made.is_cut = True


def _plain_message(oid: bytes, content: bytes) -> commit_pb2.Commit | None:
    """Parses a commit of the usual form, six times as fast as the full parser; else None."""
    found = _PLAIN_COMMIT.match(content)
    if found is None:
        return None
    tree, parents, author, author_s, author_zone, committer, committer_s, committer_zone = (
        found.groups()
    )
    message = commit_pb2.Commit(
        oid=oid.hex(),
        tree_oid=tree.decode("ascii"),
        parent_oids=[line[7:] for line in parents.decode("ascii").splitlines()],
        message=content[found.end() :],
    )
    _fill_signature(message.author, author, int(author_s), _seconds(author_zone))
    _fill_signature(message.committer, committer, int(committer_s), _seconds(committer_zone))
    return message


def _seconds(zone: bytes) -> int:
    seconds = int(zone[1:3]) * 3600 + int(zone[3:]) * 60
    return -seconds if zone.startswith(b"-") else seconds


def _parsed_message(oid: bytes, commit: Commit) -> commit_pb2.Commit:
    message = commit_pb2.Commit(
        oid=oid.hex(),
        tree_oid=commit.tree.decode("ascii"),
        parent_oids=[parent.decode("ascii") for parent in commit.parents],
        message=commit.message or b"",
        encoding=(commit.encoding or b"").decode("ascii", "replace"),
        pgp_signature=commit.gpgsig or b"",
    )
    _fill_signature(message.author, commit.author, commit.author_time, commit.author_timezone)
    _fill_signature(message.committer, commit.committer, commit.commit_time, commit.commit_timezone)
    return message


def tree_entry_message(path: bytes, mode: int, oid: bytes) -> commit_pb2.TreeEntry:
    """Converts a tree entry to its API message."""
    kind = common_pb2.OBJECT_TYPE_BLOB
    if mode == objects.GITLINK_MODE:
        kind = common_pb2.OBJECT_TYPE_COMMIT
    elif mode == objects.TREE_MODE:
        kind = common_pb2.OBJECT_TYPE_TREE
    return commit_pb2.TreeEntry(
        name=path.rpartition(b"/")[2], path=path, mode=mode, type=kind, oid=oid.hex()
    )


def change_message(change: Change) -> diff_pb2.FileChange:
    """Converts a changed path to its API message."""
    message = diff_pb2.FileChange(status=_STATUSES[change.status], similarity=change.similarity)
    if old := change.old:
        message.old_path, message.old_mode, message.old_oid = old.path, old.mode, old.oid.hex()
    if new := change.new:
        message.new_path, message.new_mode, message.new_oid = new.path, new.mode, new.oid.hex()
    return message


def _fill_signature(
    message: commit_pb2.Signature, person: bytes, unix_s: float, utc_offset_s: int
) -> None:
    name, _, rest = person.partition(b"<")
    message.name = name.rstrip(b" ")
    message.email = rest.rpartition(b">")[0]
    message.time.seconds = max(_SECONDS_MIN, min(int(unix_s), _SECONDS_MAX))
    message.utc_offset_minutes = utc_offset_s // 60
