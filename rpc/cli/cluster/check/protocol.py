"""Builds and parses the messages of git's protocol (version 0) for `quorepo cluster check`.

Does no I/O. dulwich's parsers of refs and reports accept an empty answer. The check would take that
for a stale read, so it uses neither.
"""

import hashlib
import io
import os
import time
import zlib
from collections.abc import Iterable

from dulwich.errors import ApplyDeltaError, ChecksumMismatch, FileFormatException
from dulwich.object_format import SHA1
from dulwich.objects import Blob, Commit, ObjectID, ShaFile, Tree
from dulwich.pack import PackData, PackInflater, write_pack_header, write_pack_object

from quorepo.storage.errors import InvalidArgument
from quorepo.storage.git.protocol import pktline
from quorepo.storage.git.protocol.receive_pack import Ng, Unknown, parse_report

_FILE_BYTES_MAX = 500_000  # below the usual rules for a file's size
# dulwich reports some kinds of damage with AssertionError.
_BAD_PACK = (ApplyDeltaError, AssertionError, ChecksumMismatch, FileFormatException, zlib.error)


class RequestFailed(Exception):
    """Raised when a push or fetch of `quorepo cluster check` fails.

    A push that was sent may still have been applied.
    """


class Refused(RequestFailed):
    """Raised when a request of `quorepo cluster check` fails, and certainly changed nothing."""


class WrongData(RequestFailed):
    """Raised when a server's complete response to a fetch does not contain what was pushed."""


def make_push(ref: bytes, parent: bytes, size_bytes: int) -> tuple[bytes, bytes]:
    """Returns the id of a new commit with incompressible files, and the request that pushes it."""
    tree, commit = Tree(), Commit()
    objects: list[ShaFile] = [commit, tree]
    for offset in range(0, size_bytes, _FILE_BYTES_MAX):
        blob = Blob.from_string(os.urandom(min(_FILE_BYTES_MAX, size_bytes - offset)))
        tree.add(b"random-%d" % offset, 0o100644, blob.id)
        objects.append(blob)
    commit.tree, commit.parents, commit.message = tree.id, [ObjectID(parent)], b"Check\n"
    commit.author = commit.committer = b"quorepo <check@quorepo.invalid>"
    commit.author_time = commit.commit_time = int(time.time())
    commit.author_timezone = commit.commit_timezone = 0
    command = b"%s %s %s\0report-status side-band-64k\n" % (parent, commit.id, ref)
    body = io.BytesIO()
    start = body.write(pktline.encode(command) + pktline.FLUSH)
    write_pack_header(body.write, len(objects))
    for one in objects:
        write_pack_object(body.write, one.type_num, one.as_raw_chunks(), SHA1, compression_level=0)
    body.write(hashlib.sha1(body.getbuffer()[start:], usedforsecurity=False).digest())
    return commit.id, body.getvalue()


def check_report(answer: bytes, ref: bytes) -> None:
    """Raises RequestFailed unless git's status report in `answer` accepts the push to `ref`."""
    report, messages, error = _split_bands(answer)
    ((_ref, status),) = parse_report(_lines(report), [ref]).statuses
    if isinstance(status, Ng):
        raise Refused(excerpt(status.reason.encode() + b" " + messages))
    if isinstance(status, Unknown):
        raise RequestFailed(excerpt(error or b"the answer has no status for the push " + messages))


def parse_refs(advertisement: bytes) -> dict[bytes, bytes]:
    """Returns the object id of each advertised ref."""
    lines = _lines(advertisement)
    if not advertisement.endswith(pktline.FLUSH) or not any(b"\0" in line for line in lines):
        raise RequestFailed("the list of refs is incomplete")
    fields = (line.partition(b"\0")[0].rstrip().partition(b" ") for line in lines)
    return {name: oid for oid, _, name in fields}


def make_fetch(wants: list[bytes], haves: Iterable[bytes]) -> bytes:
    """Returns the request for a pack with the history of `wants`, without that of `haves`."""
    first = [b"want %s side-band-64k no-progress\n" % wants[0]]
    first += [b"want %s\n" % oid for oid in wants[1:]]
    second = [*(b"have %s\n" % oid for oid in haves), b"done\n"]
    return pktline.FLUSH.join(b"".join(map(pktline.encode, part)) for part in (first, second))


def check_pack(answer: bytes, commits: set[bytes]) -> None:
    """Raises RequestFailed unless the answer to a fetch has these commits with all their files."""
    pack, messages, failure = _split_bands(answer)
    if failure:
        raise RequestFailed(excerpt(messages + failure))
    if not pack or not answer.endswith(pktline.FLUSH):
        raise RequestFailed(f"the fetch ended early {excerpt(messages)}".rstrip())
    links: dict[bytes, list[bytes]] = {}
    try:
        with PackData.from_file(io.BytesIO(pack), SHA1) as data:
            data.check()
            for one in PackInflater.for_pack_data(data):
                links[one.id] = [one.tree] if isinstance(one, Commit) else []
                if isinstance(one, Tree):
                    links[one.id] = [one[name][1] for name in one]
    except _BAD_PACK as error:
        raise WrongData(f"the fetched pack is damaged: {error}") from error
    needed = list(commits)
    while needed:
        oid = needed.pop()
        if oid not in links:
            raise WrongData(f"the fetched pack lacks the object {oid.decode()}")
        needed += links[oid]


def excerpt(message: bytes) -> str:
    """Returns the start of a server's message, on one line."""
    return " ".join(message[:300].decode(errors="replace").split())


def _lines(answer: bytes) -> list[bytes]:
    try:
        lines = [one for one in pktline.read_all(answer) if isinstance(one, bytes)]
    except InvalidArgument as error:
        raise RequestFailed("the answer is truncated, or is not from a git server") from error
    for line in lines:
        if line.startswith(b"ERR "):
            raise RequestFailed(excerpt(line[4:]))
    return lines


def _split_bands(answer: bytes) -> tuple[bytes, bytes, bytes]:
    """Returns the data of an answer, its messages for people, and its error."""
    lines = _lines(answer)
    data, messages, error = (
        b"".join(memoryview(line)[1:] for line in lines if line[:1] == band)
        for band in (b"\1", b"\2", b"\3")
    )
    return data, messages, error
