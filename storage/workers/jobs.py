"""The base class of worker jobs, and the messages between a pool and its workers.

A job is a subclass of `Job`: its fields are the request, and `run` returns the result. mypy checks
both, and the receiver validates every message against the type that it expects. A worker parses
hostile packs, so its messages never choose a class to build: no pickle.

    to the worker     its limits, once; then `JobHeader` and the job, for each job
    from the worker   `Ready`, once; then any number of `Progressed`, and `Finished` or `Failed`
"""

import pkgutil
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, Final

import msgspec
from msgspec import Raw, Struct

from quorepo.storage.errors import CorruptPack, InvalidArgument, LimitExceeded, QuorepoError
from quorepo.storage.limits import StorageLimits
from quorepo.storage.packs.pack_list import common_length
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.workers.job_frames import FRAME_BYTES_MAX, decode, result_type

_PACK_LISTS_MAX = 16  # that a worker remembers
# The edge decodes a result in one piece, and no memory limit protects it.
RESULT_BYTES_MAX = 16 * 1024 * 1024
_RESULT_PER_REQUEST_BYTE = 4  # more, because many jobs answer for each ref that they were given

EXIT_OUT_OF_MEMORY: Final = 77  # of a worker


# The digests of the packs that a worker's last jobs had, by slot. The pool keeps a copy.
type PackLists = dict[int, tuple[bytes, ...]]


@dataclass(frozen=True, slots=True)
class JobContext:
    """The environment of a worker job: its repository, the limits and a progress callback."""

    repository: PackSetDescription
    limits: StorageLimits = field(default_factory=StorageLimits)
    progress: Callable[[str], None] = lambda text: None


class Job[T](Struct, forbid_unknown_fields=True):
    """The base class of tasks that a worker process runs on one repository.

    The type parameter is the type of the result.
    """

    name: ClassVar[str]  # for errors and log lines
    is_patient: ClassVar[bool] = False  # it leaves one spare worker to pushes and fetches
    # It has an item for each commit, pack or LFS file of a repository, but no text of any length.
    has_long_result: ClassVar[bool] = False

    def run(self, context: JobContext) -> T:
        """Does the job in this process."""
        raise NotImplementedError

    def abandoned_files(self) -> list[Path]:
        """Returns the temporary files and folders to remove if the job's worker is killed."""
        return []

    def for_trial(self) -> Job[T] | None:
        """Returns a variant of this job that is safe to kill and run again, or None if there is
        none. A spare worker may start that variant speculatively; if it finishes, it replaces this
        job.
        """
        return self

    def check_result(self, result_bytes: int, request_bytes: int) -> None:
        """Raises LimitExceeded if an encoded result is too large for the process that asked."""
        bytes_max = RESULT_BYTES_MAX + _RESULT_PER_REQUEST_BYTE * request_bytes
        if self.has_long_result:
            bytes_max = FRAME_BYTES_MAX - 1024  # the rest is for the envelope
        if result_bytes > bytes_max:
            raise result_too_large(result_bytes, bytes_max)

    def decode_result(self, body: bytes | Raw) -> T:
        """Decodes a result of this kind of job. Raises msgspec.DecodeError."""
        kind: type = type(self)
        result: T = decode(body, result_type(kind))
        return result


class JobHeader(Struct):
    """The message that tells a worker the class and repository of the job in the next frame.

    The worker imports the job's module on first use. It also remembers the pack lists of earlier
    jobs in numbered slots. The job's packs are the first `kept` packs of the list in `slot`,
    followed by `repository.packs`.
    """

    job_class: str
    repository: PackSetDescription
    slot: int
    kept: int

    @classmethod
    def of(
        cls, job: Job[Any], repository: PackSetDescription, known: PackLists | None = None
    ) -> JobHeader:
        """Builds the message for a job, omitting the pack digests that the worker already knows
        from `known`.

        The slot is taken out of `known`, because only a finished job shows that the worker has read
        this message.
        """
        slot = zlib.crc32(repository.repository_id.encode()) % _PACK_LISTS_MAX
        kept = common_length(known.pop(slot, ()), repository.packs) if known else 0
        rest = msgspec.structs.replace(repository, packs=repository.packs[kept:])
        return cls(f"{type(job).__module__}:{type(job).__name__}", rest, slot, kept)

    def whole_repository(self, known: PackLists) -> PackSetDescription:
        """Returns the repository's description with its full pack list, by combining the packs in
        this message with those that the worker cached in `known`, and updates that cache.
        """
        kept = known.get(self.slot, ())[: self.kept]
        if len(kept) != self.kept:
            raise ValueError(f"the job expects {self.kept} known packs, not {len(kept)}")
        packs = known[self.slot] = kept + self.repository.packs
        return msgspec.structs.replace(self.repository, packs=packs)

    def decode_job(self, body: bytes) -> Job[Any]:
        """Decodes `body` as a job of the class that this message names.

        Raises InvalidArgument for an unknown job, msgspec.DecodeError for a malformed job.
        """
        is_ours = self.job_class.startswith("quorepo.storage.")
        kind = pkgutil.resolve_name(self.job_class) if is_ours else None
        if not (isinstance(kind, type) and issubclass(kind, Job)):
            raise InvalidArgument(f"unknown job {self.job_class!r}")
        job: Job[Any] = decode(body, kind)
        return job


class Ready(Struct, tag=True):
    """A worker's message that it has started and can take jobs."""


class Progressed(Struct, tag=True):
    """A worker's message with a progress line of the running job."""

    message: str


class Finished(Struct, tag=True):
    """A worker's message with the result of its job.

    With `retire` the worker exits, because its memory is used up.
    """

    result: Raw
    retire: bool


class Failed(Struct, tag=True):
    """A worker's message that its job raised an error."""

    error_class: str
    message: str
    next_step: str
    metadata: dict[str, str]
    retire: bool


Report = Ready | Progressed | Finished | Failed


def result_too_large(size: int, bytes_max: int) -> LimitExceeded:
    """Returns the error for a result that a worker must not send."""
    return LimitExceeded(
        f"the result has {size} bytes, and at most {bytes_max} are allowed",
        limit="size of a result",
        next_step="ask for less, or use git",
    )


def out_of_memory(job: str) -> QuorepoError:
    """Returns the error for a job that needed more memory than a worker may have."""
    limit = "limits.worker_memory_bytes_max"
    needs = f"needs more memory than {limit}, or than this node has free"
    if job == "ingest":
        return CorruptPack(f"pack {needs}", limit=limit)
    return LimitExceeded(f"job {job!r} {needs}", limit=limit)
