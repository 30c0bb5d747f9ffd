"""The jobs that worker processes do, by name, with arguments and results in JSON.

    ingest        a pushed pack: {repository, upload, tips, fsck?, each_ref?}
                  -> {result: IngestResult | null, refused: [[name, reason]]}
    negotiate     a fetch's common commits     (storage/git/fetch_jobs.py)
    build_pack    a fetch's pack               (storage/git/fetch_jobs.py)
    object_info   sizes of objects             (storage/git/fetch_jobs.py)
    bundle        the pack offered as a bundle (storage/git/fetch_jobs.py)
    derive        a pack's derived files       (storage/git/fetch_jobs.py)
    operate       commits and tags made here   (storage/operations/operation_jobs.py)
    consolidate, prune, check_replacement, check_prune_again    (storage/upkeep/upkeep_jobs.py)
    history_answer, history_stream             (storage/history/history_jobs.py)

Owns the registry and the JSON of `ingest`; `ingest` below is the typed way to run it in a pool.
Must not know how a worker is started or talked to.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import InvalidArgument
from quorepo.storage.limits import StorageLimits
from quorepo.storage.packs.pack_set import PackSet
from quorepo.storage.verify.ingest import (
    FsckPolicy,
    IngestResult,
    Tip,
    index_in_progress,
    ingest_pack,
)

if TYPE_CHECKING:
    from quorepo.storage.workers.worker_pool import WorkerPool

__all__ = ["abandoned_files", "ingest", "ingest_arguments", "preload", "run_job"]

_FETCH_MODULE: Final = "quorepo.storage.git.fetch_jobs"
_FETCH_JOBS: Final = frozenset({"negotiate", "build_pack", "object_info", "bundle", "derive"})
_HISTORY_MODULE: Final = "quorepo.storage.history.history_jobs"
_HISTORY_JOBS: Final = frozenset({"history_answer", "history_stream"})
_OPERATIONS_MODULE: Final = "quorepo.storage.operations.operation_jobs"
_UPKEEP_MODULE: Final = "quorepo.storage.upkeep.upkeep_jobs"
_UPKEEP_JOBS: Final = frozenset({"consolidate", "prune", "check_replacement", "check_prune_again"})


async def ingest(
    pool: WorkerPool,
    upload: Path,
    repository: Mapping[str, Any],
    tips: Sequence[Tip],
    timeout_s: float,
    on_progress: Callable[[str], None] | None = None,
    fsck: FsckPolicy | None = None,
    refused: dict[bytes, str] | None = None,
) -> IngestResult | None:
    """Runs `ingest_pack` in a worker; raises what it raises, and what `WorkerPool.run` raises.

    `repository` is `packs.describe`'s. The upload is gone afterwards, however it ends.
    """
    arguments = ingest_arguments(upload, repository, tips, fsck)
    arguments["each_ref"] = refused is not None
    answer = await pool.run("ingest", arguments, timeout_s, on_progress)
    if refused is not None:
        refused.update((bytes.fromhex(name), reason) for name, reason in answer["refused"])
    result = answer["result"]
    return None if result is None else IngestResult.from_json(result)


def ingest_arguments(
    upload: Path,
    repository: Mapping[str, Any],
    tips: Sequence[Tip],
    fsck: FsckPolicy | None = None,
) -> dict[str, Any]:
    """The arguments of the job "ingest"."""
    return {
        "repository": dict(repository),
        "upload": str(upload),
        "tips": [[name.hex(), oid.hex()] for name, oid in tips],
        "fsck": {} if fsck is None else dict(fsck.overrides),
    }


def abandoned_files(job: str, arguments: Mapping[str, Any]) -> list[Path]:
    """The temporary files, and folders, of a job whose worker was killed."""
    if "upload" in arguments:
        upload = Path(arguments["upload"])
        folder = [Path(arguments["folder"])] if "folder" in arguments else []
        return [upload, index_in_progress(upload), *folder]
    if job == "build_pack" and "out" in arguments:
        return [Path(arguments["out"])]
    if job == "history_stream":
        pack = arguments["arguments"].get("pack")  # of a bundle
        return [Path(arguments["out"]), *([Path(pack)] if pack else [])]
    return []


def preload() -> None:
    """Imports what jobs need, so that the first job does not wait for it."""
    importlib.import_module(_FETCH_MODULE)


def run_job(
    job: str,
    arguments: Mapping[str, Any],
    limits: StorageLimits,
    progress: Callable[[str], None],
) -> dict[str, Any]:
    """Does a job in this process. Raises what the job raises; InvalidArgument for an unknown
    one."""
    if job == "ingest":
        return _run_ingest(arguments, limits, progress)
    if job in _FETCH_JOBS:
        result: dict[str, Any] = importlib.import_module(_FETCH_MODULE).run(
            job, arguments, progress
        )
        return result
    if job in _HISTORY_JOBS:
        found: dict[str, Any] = importlib.import_module(_HISTORY_MODULE).run(
            job, arguments, progress
        )
        return found
    if job == "operate":
        made: dict[str, Any] = importlib.import_module(_OPERATIONS_MODULE).run(
            arguments, limits, progress
        )
        return made
    if job in _UPKEEP_JOBS:
        done: dict[str, Any] = importlib.import_module(_UPKEEP_MODULE).run(
            job, arguments, limits, progress
        )
        return done
    raise InvalidArgument(f"unknown job {job!r}")


def _run_ingest(
    arguments: Mapping[str, Any], limits: StorageLimits, progress: Callable[[str], None]
) -> dict[str, Any]:
    repository = arguments["repository"]
    refused: dict[bytes, str] | None = {} if arguments.get("each_ref") else None
    existing = PackSet.from_description(repository)
    result = ingest_pack(
        Path(arguments["upload"]),
        GroupLayout(Path(repository["data_dir"]), int(repository["group"])),
        existing,
        [(bytes.fromhex(name), bytes.fromhex(oid)) for name, oid in arguments["tips"]],
        existing.object_format,
        limits,
        FsckPolicy(arguments.get("fsck")),
        progress,
        limits.inline_pack_bytes_max,
        refused,
    )
    return {
        "result": None if result is None else result.to_json(),
        "refused": [[name.hex(), reason] for name, reason in (refused or {}).items()],
    }
