"""Lets a serving process use an object that is too large for it, by having a worker extract the
part that it needs.

The read needs only an excerpt of such an object: its start, one entry of a tree, or the fields of a
commit. `excerpt` raises `NeedsExcerpt` with the job that computes it. The read's runner has a
worker do that job, puts the result into the read's budget, and starts the read again.
"""

from typing import Any, cast

from quorepo.storage.packs.pack_set import PackSet, PackSetDescription
from quorepo.storage.packs.read_budget import (
    ObjectTooLarge,
    ThreadBudget,
    TooMuchWork,
    charge,
    current_budget,
)
from quorepo.storage.workers.job_frames import encode
from quorepo.storage.workers.jobs import Job, JobContext

_EXCERPTS_BYTES_MAX = 24 * 1024 * 1024  # of one read, as workers encode them
_EXCERPT_BYTES_MIN = 16 * 1024  # this limits their number, because each restarts the read


class Excerpt[T](Job[T]):
    """The base class of jobs that return a small part of one object."""

    name = "excerpt"
    is_patient = True
    oid: bytes

    def of(self, kind: int, content: bytes) -> T:
        """Extracts the part of an object that this job returns, given the object's type number and
        whole content.
        """
        raise NotImplementedError

    def run(self, context: JobContext) -> T:
        """Reads one large object in a worker, and returns the small part that the caller needs."""
        return self.of(*context.repository.open().get(self.oid))

    def key(self) -> bytes:
        """Returns the key under which the job's result is cached: its class name and arguments."""
        return type(self).__name__.encode() + encode(self)


class NeedsExcerpt(TooMuchWork):
    """Raised when a read needs part of an object that is too large for this process; it is retried
    after a worker has run `job` on `repository`.
    """

    def __init__(self, job: Excerpt[Any], repository: PackSetDescription) -> None:
        super().__init__()
        self.job = job
        self.repository = repository


def excerpt[T](objects: PackSet, job: Excerpt[T]) -> T:
    """Returns the part of a large object that `job` extracts, if a worker has already run the job
    for the current request. Raises NeedsExcerpt if this read has none yet.
    """
    budget = current_budget()
    if isinstance(budget, ThreadBudget) and (key := job.key()) in budget.excerpts:
        return cast(T, budget.excerpts[key])
    if objects.description is None:
        raise ObjectTooLarge
    raise NeedsExcerpt(job, objects.description)


def cache_excerpt[T](budget: ThreadBudget, job: Excerpt[T], found: T) -> bool:
    """Caches the part of a large object that a worker extracted (`found`) in the request's
    `budget`, where the retried read finds it. Returns False if it then holds too much.
    """
    budget.excerpts[job.key()] = found
    budget.excerpt_bytes += max(_EXCERPT_BYTES_MIN, len(encode(found)))
    return budget.excerpt_bytes <= _EXCERPTS_BYTES_MAX


class ObjectStart(Excerpt[tuple[int, bytes]]):
    """The job that returns an object's type number and its first `size` bytes."""

    size: int

    def of(self, kind: int, content: bytes) -> tuple[int, bytes]:
        """Returns an object's type number and the requested number of its first bytes."""
        return kind, content[: self.size]


def start_of(objects: PackSet, oid: bytes, size: int) -> tuple[int, bytes]:
    """Returns the type number and the first `size` bytes of an object of any size.

    Raises NotFound, DamagedPack, TooMuchWork.
    """
    try:
        return objects.start(oid, size)
    except ObjectTooLarge:
        return excerpt(objects, ObjectStart(oid, size))


def whole(objects: PackSet, oid: bytes) -> tuple[int, bytes]:
    """Returns an object's type number and content; unlike `PackSet.get`, it can also read a small
    object that is a delta of a large one, through a worker.
    """
    try:
        return objects.get(oid)
    except ObjectTooLarge:
        size = objects.object_size(oid)

    charge(size)  # refuses it if it is large itself
    return excerpt(objects, ObjectStart(oid, size))
