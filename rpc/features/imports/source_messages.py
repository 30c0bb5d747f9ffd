"""The messages between an edge and the child process that talks to another git server.

    to the process     `RemoteSettings`, then a `SourceRequest`
    from the process   any number of `ProgressReport`, then `ResultReport` or `FailureReport`

They are framed and encoded as a worker's messages are (storage/workers/job_frames.py), and the
receiver validates each against the type that it expects. All ids are raw bytes.
"""

import dataclasses
from pathlib import Path
from typing import Literal, NamedTuple

from msgspec import Raw, Struct

from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.workers.job_frames import decode, result_type


@dataclasses.dataclass(frozen=True, slots=True)
class RemoteSettings:
    """A remote repository, its credential and the limits of `[imports]`. `repr` shows no secret."""

    url: str
    authorization: str = dataclasses.field(repr=False)
    allow_http: bool
    allow_private: bool
    ca_file: Path | None
    proxy_url: str = dataclasses.field(repr=False)
    bytes_max: int
    redirects_max: int
    idle_timeout_s: float
    memory_bytes_max: int
    first_retry_s: float  # the pause before a request's first retry, which then doubles


class SourceRequest[T](Struct, tag=True, forbid_unknown_fields=True):
    """The base class of requests to the child process that talks to another git server.

    The type parameter is the type of the result.
    """

    def decode_result(self, body: Raw) -> T:
        """Decodes the child process's result into this request's result type.

        Raises msgspec.DecodeError.
        """
        kind: type = type(self)
        result: T = decode(body, result_type(kind))
        return result


@dataclasses.dataclass(frozen=True, slots=True)
class Fetched:
    """The result of a fetch: the listed refs, sorted by name, and HEAD as a name or as an id."""

    object_format: ObjectFormat
    refs: list[tuple[bytes, bytes]]
    head: bytes  # empty: the server names no branch
    head_id: bytes | None
    objects: int
    received: int  # bytes
    warning: str = ""  # about the refs that an import leaves behind


class FetchAll(SourceRequest[Fetched]):
    """An import's request to fetch all branches, tags and notes into the file `pack`."""

    pack: Path
    refs_max: int


class FetchChosen(SourceRequest[Fetched]):
    """A mirror's request to list refs, and to fetch some of them into the file `pack`."""

    pack: Path
    refs_max: int
    starts: list[bytes]  # the prefixes of the refs to list; empty: branches and tags
    names: list[bytes]  # the refs to fetch
    haves: list[bytes]


class PushListing(Struct):
    """The refs and capabilities that a remote's receive-pack advertises."""

    refs: list[tuple[bytes, bytes]]
    capabilities: list[str]
    url: str  # after redirects


class ListForPush(SourceRequest[PushListing]):
    """The request to list a remote's refs before a push."""


class PushReport(Struct):
    """A remote's report on a push: which ref updates it refused, and why."""

    refused: list[str]  # a reason for each command; empty means success
    said: str  # the remote's other messages, in one line


class SendPush(SourceRequest[PushReport]):
    """The request that a child process push ref updates and a pack to another git server, at the
    `url` from its `PushListing`.
    """

    url: str
    commands: list[tuple[bytes, bytes, bytes]]  # ref, old id and new id; at least one
    capabilities: list[str]
    pack: Path | None = None  # None: all commands are deletions
    may_resend: bool = True  # once, after a transient failure


class LocalLfsFile(NamedTuple):
    """An LFS file, and the path to download it to or to upload it from."""

    oid: bytes
    size: int
    path: Path


class LfsReason(NamedTuple):
    """Why the download of an LFS file failed. `words` is empty if it succeeded."""

    words: str = ""
    is_lasting: bool = False  # a retry would not help
    is_lacked: bool = False  # the server says that it does not have the file
    is_transient: bool = False  # an outage, which outlasted the retries


class LfsTransferred(Struct):
    """The result of one batch of LFS files."""

    reasons: list[LfsReason]  # one for each file, in the request's order
    received: int  # bytes
    failure: FailureReport | None  # it ended the batch, and the next one would meet it too


class TransferLfs(SourceRequest[LfsTransferred]):
    """The request to download one batch of LFS files, or to upload those that the server lacks."""

    files: list[LocalLfsFile]
    is_mirror: bool  # a mirror accepts only short pauses within a request
    is_upload: bool = False


class FindMissingLfs(SourceRequest[list[bytes]]):
    """The request for the ids of those LFS files of one batch that the server lacks."""

    files: list[tuple[bytes, int]]  # ids and sizes


AnyRequest = FetchAll | FetchChosen | FindMissingLfs | ListForPush | SendPush | TransferLfs

FailureKind = Literal[
    "LimitExceeded", "ProxyFailed", "SourceDown", "SourceFailed", "SourceNotAllowed", "Unreachable"
]


class ProgressReport(Struct, tag=True):
    """A report of the bytes received so far, from the child process that talks to another git
    server.
    """

    received: int  # bytes so far
    objects: int  # in the whole pack; 0: not known yet


class ResultReport(Struct, tag=True):
    """A successful request's encoded result, from the child process that talks to another git
    server.
    """

    result: Raw


class FailureReport(Struct, tag=True):
    """The report of a failed request, from the child process that talks to another git server.

    `limit` names the exceeded limit, if any. `fetching.SourceFailed` explains the fields after it.
    """

    kind: FailureKind
    message: str
    limit: str = ""
    status: int = 0
    wait_s: float = 0.0
    is_page: bool = False
    serves_no_lfs: bool = False


AnyReport = ProgressReport | ResultReport | FailureReport


def api_url(url: str) -> str:
    """Returns the URL of a repository's LFS API, as git-lfs derives it."""
    return url.rstrip("/").removesuffix(".git") + ".git/info/lfs"
