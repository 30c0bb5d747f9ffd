"""The calls between the edge and its fronts."""

from pathlib import Path
from typing import Any, Literal

from msgspec import Struct

from quorepo.rpc.edge.access.tls_context import ServerCredentials
from quorepo.rpc.edge.audit.audit_entries import Entry
from quorepo.rpc.edge.fetch.builds import PackSource
from quorepo.rpc.edge.fetch.fetch_cache import CachedPack
from quorepo.rpc.edge.fronts.link import Message
from quorepo.rpc.edge.metrics import MetricSample
from quorepo.rpc.edge.request.read_slots import ReadKind
from quorepo.rpc.edge.ssh.commands import Session
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.workers.jobs import JobHeader

StopStep = Literal["stop_listening", "close", "flush"]


class ChannelData(Message[None]):
    """A chunk of the input or output of an SSH command that a front relays to the edge. Empty data
    marks the end of the input.
    """

    channel: int
    data: bytes


# ---- from a front to the edge


class RunJob(Message[bytes]):
    """Asks the edge to run a front's job in a worker process; the result is the job's encoded
    result.
    """

    order: JobHeader
    job: bytes
    negotiation_key: bytes = b""  # equal negotiations run once
    query_on: str = ""  # a path: the job waits with the queries, and not with the fetches
    timeout_s: float | None = None  # of a query
    reports_progress: bool = False


class RemoveFiles(Message[None]):
    """Asks the edge to delete the output files of a cancelled worker job. The job may have finished
    before the cancel arrived.
    """

    files: list[Path]


class PinPack(Message[tuple[str, CachedPack | None]]):
    """Asks the edge to pin one entry of its cache of fetch responses, so that it is not dropped;
    later calls refer to the pin by the number `pin`.
    """

    pin: int
    key: bytes
    seen: bytes
    packs: tuple[bytes, ...]


class BuildPinned(Message[CachedPack | None]):
    """Asks the edge to build the fetch response for a cache entry that the front has pinned with
    `PinPack`. Without `job` it only joins a build, or else returns None.
    """

    pin: int
    packs: PackSource
    job: bytes = b""


class UsePin(Message[bytes | None]):
    """Asks the edge to act on a cached fetch response that the front has pinned: to call a method
    of the pin (`PackPin`), or to return the trailing checksum of the response's pack.
    """

    pin: int
    method: Literal["check_capacity", "narrow", "drop", "trailer"]


class TakeSlot(Message[None]):
    """Acquires one of the edge's slots for an LFS download, or for a download from cold storage."""

    kind: Literal["download", "load"]


class TakeReadSlot(Message[None]):
    """Acquires one of the edge's slots for web pages and downloads (`ReadSlots`)."""

    kind: ReadKind
    address: str


class CheckKey(Message[str]):
    """Asks the edge which user owns an SSH public key that the front does not know, but a login
    callback may.
    """

    key: bytes


class RunCommand(Message[int]):
    """Asks the edge to serve an SSH command that a front relays; the result is its exit status."""

    channel: int
    session: Session


class Records(Message[None]):
    """The audit entries, refused logins and usage that a front has collected for the edge since its
    last report.
    """

    audit: list[tuple[str, Entry, str, int]]  # the counter's name, and the arguments of `count`
    refused_logins: list[list[str]]
    used_credentials: list[bytes]
    viewed: list[str]  # paths with large packs, which may lack derived files
    loaded: list[PackSetDescription]


# ---- from the edge to a front


class CallPart(Struct, array_like=True):
    """A batch of a gRPC call's response messages, which a front returns to the edge."""

    headers: list[tuple[str, str]] = []
    messages: list[bytes] = []
    code: str = ""  # the name of the status; only the last part has one
    details: str = ""
    trailers: list[tuple[str, Any]] = []


class RunCall(Message[CallPart | None]):
    """Asks a front to begin a read-only gRPC call that the edge has received. Returns None if only
    the edge can authenticate its caller.
    """

    number: int
    path: str
    request: bytes
    metadata: list[tuple[str, str]]
    peer: str
    deadline: float | None  # by `time.monotonic`, which all processes share


class ContinueCall(Message[CallPart]):
    """Asks a front for the next messages of a streaming gRPC response. The edge asks once it has
    sent the part before.
    """

    number: int


class DropCall(Message[None]):
    """Tells a front to cancel a streaming gRPC call that the edge has forwarded to it."""

    number: int


class Report(Message[None]):
    """Tells a front the node's status, such as whether it is a learner, and makes it send the audit
    and usage records that it has buffered.
    """

    is_learner: bool
    superseded_by: int
    has_tier: bool
    is_shedding: bool


class GetMetrics(Message[list[MetricSample]]):
    """Asks a front for its metric samples, which are added to the edge's."""


class GetReaders(Message[bytes]):
    """Asks a front which revisions its running requests still read; the result is a serialized
    PackReaders.
    """


class GetActivity(Message[bytes]):
    """Asks a front for its running requests and its busiest repositories and users; the result is a
    serialized GetActivityResponse.
    """


class CancelRequest(Message[bytes]):
    """Asks a front to cancel a client's request; the result is a serialized CancelRequestResponse,
    or empty if the request does not run in that front.
    """

    request_id: str
    admin: str


class ReleasePacks(Message[bool]):
    """Asks a front to close removed pack files, and to stop protecting a repository from eviction.
    Returns False if the repository is in use.
    """

    group: int
    repository_id: str


class UseCredentials(Message[None]):
    """Gives a front the TLS certificate, key and client CAs to use for HTTPS. The files may hold
    some that the edge has refused.
    """

    credentials: ServerCredentials


class Stop(Message[None]):
    """Tells a front to perform one step of the node's graceful shutdown."""

    step: StopStep
