"""What several read services have in common: commits and changes as messages, paths, page keys.

Must not know any service.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any

from google.protobuf.internal.containers import RepeatedCompositeFieldContainer

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.grpc.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.conversions import PageKey
from quorepo.rpc.edge.grpc.error_status import Context
from quorepo.rpc.edge.reads import objects
from quorepo.rpc.edge.reads.history import tree_of
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.errors import InvalidArgument, LimitExceeded
from quorepo.storage.git.signatures.commit_signatures import split_tag
from quorepo.storage.history.changed_paths import Change
from quorepo.storage.history.commit_text import commit_text, person_and_date, zone_minutes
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
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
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
    """Returns a commit as an API message. Reads packs. Raises NotFound, InvalidArgument."""
    made = commit_pb2.Commit()
    _fill_commit(made, oid, objects.commit_content(view, oid))
    return made


def add_commits(
    commits: RepeatedCompositeFieldContainer[commit_pb2.Commit],
    view: RepositoryView,
    oids: Sequence[bytes],
) -> int:
    """Adds as many commits as fit to an answer's empty list, and returns their number."""
    stored_bytes = 0
    for oid in oids:
        content = objects.commit_content(view, oid)
        _fill_commit(commits.add(), oid, content)
        stored_bytes += len(content)
    # No byte grows to more than three, and the id and the field tags take less than 256.
    del commits[fitting(commits, 3 * stored_bytes + 256 * len(oids)) :]
    return len(commits)


def _fill_commit(made: commit_pb2.Commit, oid: bytes, content: bytes) -> None:
    tree, parents, author, committer, encoding, signature, message = commit_text(content, len(oid))
    made.oid = oid.hex()
    made.tree_oid = tree.decode()
    made.parent_oids.extend(map(bytes.decode, parents))
    made.message = message
    if encoding:
        made.encoding = encoding.decode("ascii", "replace")
    made.pgp_signature = signature
    _fill_signature(made.author, *person_and_date(author))
    _fill_signature(made.committer, *person_and_date(committer))
    if len(content) > COMMIT_MESSAGE_BYTES_MAX:
        cut_commit(made, COMMIT_MESSAGE_BYTES_MAX, _HEADER_BYTES_MAX)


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
        _fill_signature(tag.tagger, person, int(unix_s or 0), zone_minutes(zone or b"0"))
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
    message: commit_pb2.Signature, person: bytes, unix_s: int, utc_offset_minutes: int
) -> None:
    name, _, rest = person.partition(b"<")
    message.name = name.rstrip(b" ")
    message.email = rest.rpartition(b">")[0]
    if not _SECONDS_MIN <= unix_s <= _SECONDS_MAX:
        unix_s = _SECONDS_MIN if unix_s < 0 else _SECONDS_MAX
    message.time.seconds = unix_s
    message.utc_offset_minutes = utc_offset_minutes
