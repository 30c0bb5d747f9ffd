"""Helpers of the gRPC read services: converts commits and diffs to messages, validates paths, and
encodes page tokens.
"""

import json
from collections.abc import Iterable, Sequence
from typing import Any

from google.protobuf.internal.containers import RepeatedCompositeFieldContainer

from quorepo.rpc.config.sections import ApiSection
from quorepo.rpc.edge.grpc.calls.call_deadlines import time_left_s
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.services.common.conversions import PageKey
from quorepo.rpc.edge.reads import objects
from quorepo.rpc.edge.reads.history import tree_of
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.storage.errors import InvalidArgument, LimitExceeded
from quorepo.storage.history.diff.changed_paths import Change
from quorepo.storage.history.history_source import History
from quorepo.storage.history.text.commit_text import CommitText, person_and_date, zone_minutes
from quorepo.storage.history.text.excerpts import PARENT_BYTES, ShortTag, name_and_email, tag_text
from quorepo.storage.packs.packfile import COMMIT, TREE
from quorepo.storage.packs.read_budget import ObjectTooLarge
from quorepo.storage.workers.excerpts import excerpt
from quorepo.v1 import commit_pb2, common_pb2, diff_pb2

ANSWER_BYTES_MAX = 3 * 1024 * 1024  # a unary answer stays under gRPC's default of 4 MiB
COMMIT_MESSAGE_BYTES_MAX = 1024 * 1024  # of a commit's message; its whole size is reported then
_HEADER_BYTES_MAX = 256 * 1024  # of each thing that stands before the message
_PAGE_BYTES_MAX = 2 * ANSWER_BYTES_MAX  # of stored commits, with the headers that no answer has
_ROW_MARGIN_BYTES = 16  # for the tag and the length of a repeated field
_PERSON = ("name", "email")

TYPES = {
    1: common_pb2.OBJECT_TYPE_COMMIT,
    2: common_pb2.OBJECT_TYPE_TREE,
    3: common_pb2.OBJECT_TYPE_BLOB,
    4: common_pb2.OBJECT_TYPE_TAG,
}
_TYPES_BY_MODE = {
    objects.GITLINK_MODE: common_pb2.OBJECT_TYPE_COMMIT,
    objects.TREE_MODE: common_pb2.OBJECT_TYPE_TREE,
}
_STATUSES = {
    "A": diff_pb2.CHANGE_STATUS_ADDED,
    "M": diff_pb2.CHANGE_STATUS_MODIFIED,
    "D": diff_pb2.CHANGE_STATUS_DELETED,
    "R": diff_pb2.CHANGE_STATUS_RENAMED,
    "C": diff_pb2.CHANGE_STATUS_COPIED,
    "T": diff_pb2.CHANGE_STATUS_TYPE_CHANGED,
}
# google.protobuf.Timestamp covers the years 1 to 9999.
_SECONDS_MIN, _SECONDS_MAX = -62_135_596_800, 253_402_300_799


def read_timeout_s(api: ApiSection, context: Context) -> float:
    """Returns how long a read may keep a worker: the client's deadline,
    at most api.read_timeout_s."""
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
    """Validates and normalizes the file paths of a request; returns an empty list, meaning all
    paths, if one of them is the root.

    Raises:
        InvalidArgument, LimitExceeded
    """
    check_count(api, len(paths), "paths")
    found = [objects.normal_path(path) for path in paths]
    return [] if b"" in found else found


def encoded_page(key: PageKey, value: dict[str, Any], view: RepositoryView) -> str:
    """Returns the token for the next page of a listing, which encodes the position `value` and the
    repository's revision.
    """
    value = {**value, "seen": [view.row.incarnation, view.row.counter]}
    return key.token(json.dumps(value, separators=(",", ":")).encode())


def decoded_page(
    key: PageKey, token: str, strings: Sequence[str] = (), numbers: Sequence[str] = ()
) -> dict[str, Any] | None:
    """Decodes a page token, and checks that the fields named in `strings` are hex and those in
    `numbers` are non-negative integers; None on the first page.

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
        seen = value["seen"]
        counts = [*(value[name] for name in numbers), *seen]
        if len(seen) == 2 and all(isinstance(count, int) and count >= 0 for count in counts):
            return dict(value)
    except ValueError, TypeError, KeyError, AttributeError, RecursionError:
        raise InvalidArgument("page_token is not a token of this service") from None
    raise InvalidArgument("page_token is not a token of this service")


def decode_token_oids(history: History, values: Sequence[str]) -> list[bytes]:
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
    """Returns where a tree listing starts or resumes: the tree, its commit ("" for none), and the
    last path that was listed.
    """
    if token is None:
        commit, tree = tree_of(history, view, revision, folder)
        return {"tree": tree.hex(), "commit": commit.hex() if commit else "", "after": ""}
    start = {name: str(token[name]) for name in ("tree", "commit", "after")}
    if history.reached and start["commit"]:  # a commit is cheaper to check than a tree
        [commit] = decode_token_oids(history, [start["commit"]])
        if tree_of(history, view, commit.hex().encode(), folder)[1].hex() != start["tree"]:
            raise InvalidArgument("page_token is not a token of this service")
        return start
    oids = decode_token_oids(
        history, [start["tree"], *([start["commit"]] if start["commit"] else [])]
    )
    for oid, kind in zip(oids, (TREE, COMMIT), strict=False):
        if history.objects.object_type(oid) != kind:
            raise InvalidArgument("page_token is not a token of this service")
    return start


def count_that_fit(rows: Sequence[Any], encoded_bytes: int | None = None) -> int:
    """Returns how many of `rows`, from the start, fit within the size limit of one gRPC response;
    at least one. If `encoded_bytes`, their total size, fits, they are not measured one by one.
    """
    left = ANSWER_BYTES_MAX
    if encoded_bytes is not None and encoded_bytes <= left:
        return len(rows)
    for number, row in enumerate(rows):
        left -= (len(row) if isinstance(row, bytes) else row.ByteSize()) + _ROW_MARGIN_BYTES
        if left < 0:
            return max(1, number)
    return len(rows)


def truncate_to_fit(rows: RepeatedCompositeFieldContainer[Any], path_bytes: int) -> int:
    """Removes items from the end of a response's repeated field `rows` until the response is within
    the size limit, and returns how many are left. `path_bytes` is the length of all their paths.
    """
    # A row may repeat its path as a name. Its ids, numbers and field tags take less than 256.
    del rows[count_that_fit(rows, 2 * path_bytes + 256 * len(rows)) :]
    return len(rows)


def commit_message(view: RepositoryView, oid: bytes) -> commit_pb2.Commit:
    """Returns a commit as an API message. Reads packs. Raises NotFound, InvalidArgument."""
    made = commit_pb2.Commit()
    _read_into(made, view, oid)
    return made


def short_commit_message(
    view: RepositoryView, oid: bytes, message_bytes_max: int, header_bytes_max: int
) -> commit_pb2.Commit:
    """Like `commit_message`, but truncates the commit's fields to these sizes."""
    text, message_size, _ = objects.commit_fields(view, oid, message_bytes_max, header_bytes_max)
    made = commit_pb2.Commit()
    _fill_truncated(made, oid, text, message_size, message_bytes_max, header_bytes_max)
    return made


def commit_messages(
    view: RepositoryView, oids: Sequence[bytes], bytes_max: int | None = None
) -> list[commit_pb2.Commit]:
    """Converts commits to API messages, and stops after the one that brings their total size above
    `bytes_max`. By default that is more than an answer holds.
    """
    commits, read_bytes = [], 0
    for oid in oids:
        commits.append(commit_pb2.Commit())
        read_bytes += _read_into(commits[-1], view, oid)
        if read_bytes > (bytes_max or _PAGE_BYTES_MAX):
            break
    return commits


def add_commits(
    commits: RepeatedCompositeFieldContainer[commit_pb2.Commit],
    view: RepositoryView,
    oids: Sequence[bytes],
) -> int:
    """Appends as many commits as fit within the size limit to a response's empty repeated field,
    and returns their number.
    """
    read_bytes = 0
    for oid in oids:
        read_bytes += _read_into(commits.add(), view, oid)
        if read_bytes > _PAGE_BYTES_MAX:
            break

    # No byte grows to more than three, and the id and the field tags take less than 256.
    del commits[count_that_fit(commits, 3 * read_bytes + 256 * len(commits)) :]
    return len(commits)


def _read_into(made: commit_pb2.Commit, view: RepositoryView, oid: bytes) -> int:
    """Fills an empty message with a commit, and returns the size of what it took from it."""
    limits = COMMIT_MESSAGE_BYTES_MAX, _HEADER_BYTES_MAX
    text, message_size, size = objects.commit_fields(view, oid, *limits)
    if size <= COMMIT_MESSAGE_BYTES_MAX:
        _fill_commit(made, oid, text)
        return size

    _fill_truncated(made, oid, text, message_size, *limits)
    return made.ByteSize()


def _fill_truncated(
    made: commit_pb2.Commit,
    oid: bytes,
    text: CommitText,
    message_size: int,
    message_bytes_max: int,
    header_bytes_max: int,
) -> None:
    # A message keeps the memory of all that it ever held, so the long fields go into another.
    long = commit_pb2.Commit(message_size=message_size if message_size > message_bytes_max else 0)
    _fill_commit(long, oid, text)
    truncate_commit(long, message_bytes_max, header_bytes_max)
    made.CopyFrom(long)


def _fill_commit(made: commit_pb2.Commit, oid: bytes, text: CommitText) -> None:
    tree, parents, author, committer, encoding, signature, message = text
    made.oid = oid.hex()
    made.tree_oid = tree.decode()
    made.parent_oids.extend(map(bytes.decode, parents))
    made.message = message
    if encoding:
        made.encoding = encoding.decode("ascii", "replace")
    made.pgp_signature = signature
    _fill_signature(made.author, *person_and_date(author))
    _fill_signature(made.committer, *person_and_date(committer))


def truncate_commit(
    commit: commit_pb2.Commit, message_bytes_max: int, header_bytes_max: int
) -> None:
    """Truncates a commit's oversized fields, so that one commit cannot break a whole listing."""
    people = [(who, what) for who in (commit.author, commit.committer) for what in _PERSON]
    headers = [(commit, "pgp_signature"), (commit, "encoding"), *people]
    _cut(commit, message_bytes_max, headers, header_bytes_max)
    if len(commit.parent_oids) > (parents_max := header_bytes_max // PARENT_BYTES):
        del commit.parent_oids[parents_max:]
        commit.is_cut = True


def tag_message(history: History, oid: bytes) -> commit_pb2.Tag:
    """Returns an annotated tag as an API message. Reads packs."""
    try:
        text = tag_text(history.objects.get(oid)[1])
        message_size = len(text.message)
    except ObjectTooLarge:
        job = ShortTag(oid, COMMIT_MESSAGE_BYTES_MAX, _HEADER_BYTES_MAX)
        text, message_size = excerpt(history.objects, job)

    target = history.reader.tag_target(oid)
    tag = commit_pb2.Tag(
        oid=oid.hex(),
        name=text.name,
        target_oid=target.hex(),
        target_type=TYPES[history.objects.object_type(target)],
        message=text.message,
        message_size=message_size if message_size > COMMIT_MESSAGE_BYTES_MAX else 0,
        signature=text.signature,
    )
    if text.tagger is not None:
        _fill_signature(tag.tagger, text.tagger, text.unix_s, zone_minutes(text.zone))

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
    entries = commit_pb2.ListTreeResponse().entries
    add_tree_entries(entries, [(path, mode, oid)])
    return entries[0]


def add_tree_entries(
    entries: RepeatedCompositeFieldContainer[commit_pb2.TreeEntry],
    listed: Iterable[tuple[bytes, int, bytes]],
) -> None:
    """Appends git tree entries, given as (path, mode, id), to a response's repeated field.

    Messages that are made on their own, and then copied into the answer, take three times as long.
    """
    add, type_of, blob = entries.add, _TYPES_BY_MODE.get, common_pb2.OBJECT_TYPE_BLOB
    for path, mode, oid in listed:
        entry = add()
        entry.name = path.rpartition(b"/")[2]
        entry.path = path
        entry.mode = mode
        entry.type = type_of(mode, blob)
        entry.oid = oid.hex()


def fill_change(message: diff_pb2.FileChange, change: Change) -> None:
    """Fills an empty FileChange message from one changed file of a diff."""
    message.status = _STATUSES[change.status]
    if change.similarity:
        message.similarity = change.similarity
    if old := change.old:
        message.old_path, message.old_mode, message.old_oid = old.path, old.mode, old.oid.hex()
    if new := change.new:
        message.new_path, message.new_mode, message.new_oid = new.path, new.mode, new.oid.hex()


def _fill_signature(
    message: commit_pb2.Signature, person: bytes, unix_s: int, utc_offset_minutes: int
) -> None:
    message.name, message.email = name_and_email(person)
    if not _SECONDS_MIN <= unix_s <= _SECONDS_MAX:
        unix_s = _SECONDS_MIN if unix_s < 0 else _SECONDS_MAX
    message.time.seconds = unix_s
    message.utc_offset_minutes = utc_offset_minutes
