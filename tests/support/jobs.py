"""Worker jobs without a worker process."""

from typing import Any

from quorepo.storage.operations.merging import Merge, Pick, Rebase
from quorepo.storage.packs.pack_set import PackSetDescription
from quorepo.storage.workers.job_frames import decode, encode
from quorepo.storage.workers.jobs import Job, JobContext, JobHeader


class UnknownJob(Job[None]):
    """Every worker refuses this job."""

    name = "no such job"


def merge_operation(kind: str, person: bytes, message: bytes, **spec: Any) -> Merge | Pick | Rebase:
    """An operation on commits whose ids are in hex, as git prints them."""
    for key in spec.keys() & {"ours", "theirs", "commit", "onto", "upstream"}:
        spec[key] = bytes.fromhex(spec[key])
    if kind == "rebase":
        return Rebase(committer=person, **spec)
    operation = {"merge": Merge, "pick": Pick}[kind]
    return operation(author=person, committer=person, message=message, **spec)


def sent[T](value: T) -> T:
    """The value as the other process reads it."""
    return decode(encode(value), type(value))


def run_job[T](job: Job[T], repository: PackSetDescription) -> T:
    """Runs a job here. The job and its result are encoded and decoded as for a worker."""
    order = sent(JobHeader.of(job, repository))
    result = order.decode_job(encode(job)).run(JobContext(order.whole_repository({})))
    return job.decode_result(encode(result))
