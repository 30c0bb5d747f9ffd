"""Starts, reports and cancels background imports. Each creates a repository or changes nothing.

An operation's name consists of the node that runs it, an id of that node's start, and the request
id. The node tracks the operation in memory. After a restart, and on every other node, the request's
result in the log still says whether it succeeded.
"""

import asyncio
import contextlib
import dataclasses
import logging
import os
import time
import uuid
from collections.abc import Callable
from typing import Literal

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.config.sections import ImportsSection, NodeSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.retries import Retries
from quorepo.rpc.edge.access.visible_repositories import VisibleRepositories
from quorepo.rpc.edge.core_client.rejections import foreign_request, reused_request
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.damage import after_proposal
from quorepo.rpc.edge.request.failures import Failures
from quorepo.rpc.edge.request.origin import Clock, Origin, Origins
from quorepo.rpc.edge.request.record import current_change
from quorepo.rpc.edge.request.request_context import (
    RequestContext,
    count_received,
    current_request,
    user_served,
)
from quorepo.rpc.edge.request.request_digest import is_other_request
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.rpc.edge.request.uploads import Upload
from quorepo.rpc.edge.writes.new_repositories import Content, CreatedRepository, NewRepositories
from quorepo.rpc.features.imports.fetching import Source, fetch
from quorepo.rpc.features.imports.lfs_import import LfsImport, LfsImports, LfsMode, LfsOutcome
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.errors import (
    DamagedState,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    QuorepoError,
    Unavailable,
)
from quorepo.storage.limits import StorageLimits
from quorepo.storage.workers.shares import has_capacity

log = logging.getLogger(__name__)

_KEPT_S = 3600.0  # how long GetOperation reports a finished import
_KEPT_MAX = 1000  # the oldest are forgotten first

State = Literal["running", "done", "failed", "cancelled"]


@dataclasses.dataclass(slots=True)
class Operation:
    """The state and progress of one background import. Times in Unix ms."""

    name: str
    path: str
    start_ms: int
    actor: str = ""  # empty: not known any more
    repository_id: str = ""  # once it is done
    state: State = "running"
    phase: str = "waiting"
    bytes_done: int = 0
    objects: int = 0
    lfs_mode: LfsMode = "existing"
    lfs: LfsOutcome = dataclasses.field(default_factory=LfsOutcome)
    error: QuorepoError | None = None
    revision: log_pb2.Revision | None = None
    end_ms: int = 0
    ended_at: float = 0.0  # monotonic
    proposed: bool = False
    request_digest: bytes = b""  # of the request that began it
    share_of: str = dataclasses.field(default_factory=user_served)
    task: asyncio.Task[None] | None = None
    ctx: RequestContext | None = dataclasses.field(default_factory=current_request)  # that began it

    @property
    def is_finished(self) -> bool:
        """Whether the operation has ended."""
        return self.state != "running"

    def counts(self) -> dict[str, int]:
        """Returns the numbers of bytes, objects and LFS files that the import has received, as log
        fields.
        """
        counts = {"bytes": self.bytes_done, "objects": self.objects}
        if self.lfs != LfsOutcome():
            counts["lfs_files"] = self.lfs.files
            counts["lfs_files_missing"] = self.lfs.missing
        return counts

    def stop(self, reason: QuorepoError | None = None) -> None:
        """Cancels the import, unless it has ended or its Raft entry is already proposed."""
        if self.task is not None and not self.is_finished and not self.proposed:
            self.error = reason
            self.task.cancel()


class Imports:
    """Starts, tracks and cancels the background imports of one node."""

    def __init__(
        self,
        disk: DiskReserve,
        guard: Guard,
        lfs_imports: LfsImports,
        new_repositories: NewRepositories,
        states: States,
        retries: Retries,
        visible_repositories: VisibleRepositories,
        origins: Origins,
        clock: Clock,
        failures: Failures,
        metrics: EdgeMetrics,
        imports_config: ImportsSection,
        limits: StorageLimits,
        node: NodeSection,
    ) -> None:
        self._disk = disk
        self._guard = guard
        self._lfs_imports = lfs_imports
        self._states = states
        self._retries = retries
        self._visible_repositories = visible_repositories
        self._origins = origins
        self._clock = clock
        self._failures = failures
        self._metrics = metrics
        self._limits = limits
        self._node = node
        self._new = new_repositories
        self._config = imports_config
        self._prefix = f"{node.name}/{os.urandom(4).hex()}/"
        self._operations: dict[str, Operation] = {}  # the oldest first

    async def close(self) -> None:
        """Cancels all running imports. One whose Raft entry is proposed may still succeed."""
        tasks = [o.task for o in self._operations.values() if o.task is not None]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def start(self, path: str, source: Source, origin: Origin, lfs: LfsMode) -> Operation:
        """Starts an import, or for a retry returns the operation that the first request started.

        Args:
            path: normalized.

        Raises:
            InvalidArgument, SourceNotAllowed, AlreadyExists, Unavailable, StorageFull: nothing was
                begun.
        """
        source.check(self._config)
        name = self._prefix + str(uuid.UUID(bytes=origin.request_id))

        # A retry gets the same operation, unless that failed or was cancelled.
        known = self._repeated(name, origin)
        if known is not None and known.state in ("running", "done"):
            if (record := current_change()) is not None:
                record.is_read = True  # the request that began it has the audit line
            return known

        made = await self._new.created_earlier(path, origin)
        known = self._repeated(name, origin)  # another retry may have begun it meanwhile
        if known is not None and not known.is_finished:
            return known

        self._forget()
        operation = Operation(name, path, self._clock.now_ms(), origin.actor, lfs_mode=lfs)
        operation.request_digest = origin.request_digest
        if made is not None:
            self._done(operation, made)
        else:
            self._check_capacity(operation)
            self._launch(operation, source, origin)

        # The operations are kept by age, so one that begins again moves to the end.
        self._operations.pop(name, None)
        self._operations[name] = operation
        self._count()
        return operation

    def _check_capacity(self, operation: Operation) -> None:
        """Raises Unavailable or StorageFull unless this node can run one more import."""
        self._new.check_space()
        running = [o.share_of for o in self._operations.values() if not o.is_finished]
        if not has_capacity(self._config.concurrent_max, running, operation.share_of):
            raise Unavailable(
                f"this node runs {len(running)} imports already (imports.concurrent_max)",
                next_step="try again later, or use another node",
            )

    def _launch(self, operation: Operation, source: Source, origin: Origin) -> None:
        """Starts the import's task, and delays the request's audit line until that has ended."""
        work = self._run(operation, source, origin)
        operation.task = asyncio.create_task(work, name=f"import {operation.path}")

        if (record := current_change()) is not None:
            # This outcome stays if the task is cancelled before its first step.
            record.settle("not_applied", "CANCELLED", "cancelled before it began")
            record.hold()
            operation.task.add_done_callback(lambda _task: record.end())

    def node_of(self, name: str) -> str:
        """Returns the node that runs an import, which is part of the import's operation name.

        Raises InvalidArgument: no such name.
        """
        return _parts(name)[0]

    async def get(self, name: str, identity: Identity, why: str = "") -> Operation:
        """Returns a background import by its operation name, from this node's memory or from its
        result in the log.

        Args:
            why: for another node's operation, why that node did not answer; it goes into the
                NotFound.

        Raises:
            InvalidArgument: no such name. Unavailable
            NotFound: this node does not know it, and it was not done; or the caller may not see it.
        """
        self._forget()
        known = self._operations.get(name)
        if known is not None and self._is_shown(known, identity):
            return known
        node, request_id = _parts(name)
        origin = self._origins.new(identity.user, request_id.bytes)
        made = await self._new.find_created(origin)
        if made is not None and await self._retries.may_see_result(origin, made.repository_id):
            operation = Operation(name, made.path, 0)
            self._done(operation, made)
            operation.end_ms = 0  # not known any more
            return operation
        own = node == self._node.name
        if own:
            why = " any more: the node was restarted, or the operation ended long ago"
        retry_advice = "repeat ImportRepository with the same request_id (harmless)"
        raise NotFound(
            f"operation {name!r} is not known here{why}; it has made nothing so far",
            next_step=retry_advice if own else f"ask node {node}, or {retry_advice}",
        )

    def all(self, identity: Identity) -> list[Operation]:
        """Returns the imports that this node knows and the caller may see, the oldest first."""
        self._forget()
        return [o for o in self._operations.values() if self._is_shown(o, identity)]

    def unfinished(self) -> list[Operation]:
        """Returns the running imports of all users."""
        return [o for o in self._operations.values() if not o.is_finished]

    async def cancel(self, name: str, identity: Identity, why: str = "") -> Operation:
        """Cancels an import unless it has ended or its Raft entry is proposed, waits for its end,
        and returns it.
        """
        operation = await self.get(name, identity, why)
        operation.stop()
        await self.wait(operation, None)
        return operation

    async def wait(self, operation: Operation, timeout_s: float | None) -> None:
        """Waits until the operation has ended, at most for `timeout_s`."""
        if operation.task is not None and not operation.is_finished:
            await asyncio.wait({operation.task}, timeout=timeout_s)

    def _is_shown(self, operation: Operation, identity: Identity) -> bool:
        """Returns whether the caller may see an import.

        Until it is done, a caller that depends on grants sees only what it may cancel.
        """
        if identity.reads_all or operation.actor == identity.user:
            return True
        if operation.repository_id:
            return self._visible_repositories.may_read(identity, operation.repository_id)
        return self._guard.may(identity, "admin", Resource(operation.path))

    def _repeated(self, name: str, origin: Origin) -> Operation | None:
        known = self._operations.get(name)
        if known and origin.ctx and known.actor != origin.actor:
            raise foreign_request()
        is_binding = known and known.state in ("running", "done")  # a failed one may be corrected
        if known and is_binding and is_other_request(known.request_digest, origin.request_digest):
            raise reused_request()
        return known

    async def _run(self, operation: Operation, source: Source, origin: Origin) -> None:
        """Runs the import, and records in `operation` how it ended. Never raises.

        Once the repository is proposed, it may be created whatever happens here. A cancellation or
        an unexpected error is then an unknown outcome.
        """
        try:
            with self._new.recording_outcome("url", operation.path) as log_fields:
                log_fields["host"] = source.host
                made = await self._import(operation, source, origin)
                log_fields.update(operation.counts())
            self._done(operation, made)
        except asyncio.CancelledError:
            self._cancelled(operation)
        except Exception as error:  # whatever it is, the operation has an end  # noqa: BLE001
            operation.error = failure = self._report(operation, error)
            # The operation is kept for long, and these frames hold its refs and its credential.
            failure.__traceback__ = failure.__context__ = failure.__cause__ = None
            self._end(operation, "failed")

    def _cancelled(self, operation: Operation) -> None:
        """Ends an import whose task was cancelled. It has failed if there is a reason for that."""
        if operation.proposed:  # only when this process ends
            operation.error = OutcomeUnknown(
                "the node was stopped while the import was being committed"
            )
        elif operation.error is not None and (record := current_change()) is not None:
            record.failed(operation.error)  # the reason that `Operation.stop` was given
        self._end(operation, "failed" if operation.error else "cancelled")

    def _report(self, operation: Operation, error: Exception) -> QuorepoError:
        """Counts or logs an import's failure, and returns the error that its callers get."""
        if not isinstance(error, QuorepoError):
            message = self._failures.report(log, "import failed", operation.path, error)
            return OutcomeUnknown(message) if operation.proposed else QuorepoError(message)

        self._metrics.errors.labels(error.reason).inc()
        if operation.proposed and isinstance(error, DamagedState):
            return after_proposal(error)
        return error

    async def _import(
        self, operation: Operation, source: Source, origin: Origin
    ) -> CreatedRepository:
        layout = self._states.layout(GROUP_STORAGE)
        received = self._metrics.bytes_received.labels("import")

        def on_progress(count: int, objects: int) -> None:
            if origin.ctx is not None:  # its call is over, so the guard no longer reviews it
                origin.ctx.require("create", Resource(operation.path))
            self._disk.check_new()
            received.inc(count - operation.bytes_done)
            count_received(count - operation.bytes_done)
            operation.bytes_done, operation.objects = count, objects

        def on_lfs_bytes(count: int) -> None:
            on_progress(operation.bytes_done + count, operation.objects)

        files = None
        if operation.lfs_mode != "skip":
            is_required = operation.lfs_mode != "try"
            files = LfsImport(
                self._lfs_imports, operation.path, origin.actor, source, is_required,
                operation.lfs, on_lfs_bytes, excuses_lacked=operation.lfs_mode == "existing",
            )  # fmt: skip
        async with Upload(layout, self._disk) as upload:
            operation.phase = "receiving"
            refs_max = self._limits.refs_per_push_max
            fetched = await fetch(
                source, upload.path, self._config, self._node.proxy_url, refs_max, on_progress
            )
            on_progress(fetched.received, fetched.objects)
            if fetched.warning and origin.ctx is not None:
                origin.ctx.warn(fetched.warning)
            if not fetched.refs:
                self._progress_reporter(operation)(NewRepositories.COMMITTING)
                empty = Content(fetched.object_format, [], fetched.head)
                return await self._new.make_empty(operation.path, empty, origin)
            refs = await self._new.importable(fetched.refs, origin)
            content = Content.with_head_id(fetched.object_format, refs, fetched.head_id)
            if any(name == fetched.head for name, _oid in refs):
                content = dataclasses.replace(content, head=fetched.head)
            operation.phase = "verifying"
            return await self._new.make(
                operation.path,
                content,
                upload.path,
                origin,
                self._progress_reporter(operation),
                files,
            )

    @staticmethod
    def _progress_reporter(operation: Operation) -> Callable[[str], None]:
        def notify(text: str) -> None:
            if text == NewRepositories.COPYING:
                operation.phase = "copying"
            elif text == NewRepositories.COMMITTING:
                operation.phase, operation.proposed = "committing", True
            elif text == NewRepositories.ADDING_FILES:
                operation.phase, operation.proposed = "fetching LFS files", False

        return notify

    def _done(self, operation: Operation, made: CreatedRepository) -> None:
        operation.revision, operation.path = made.revision, made.path
        operation.repository_id = made.repository_id
        if made.has_lfs:
            operation.lfs = LfsOutcome.forgotten()
        self._end(operation, "done")

    def _end(self, operation: Operation, state: State) -> None:
        operation.state, operation.phase = state, ""
        operation.end_ms, operation.ended_at = self._clock.now_ms(), time.monotonic()
        self._count()

    def _count(self) -> None:
        self._metrics.imports_running.set(len(self.unfinished()))

    def _forget(self) -> None:
        """Drops the imports that ended long ago, and the oldest ended ones if too many are kept."""
        before = time.monotonic() - _KEPT_S
        over = [o for o in self._operations.values() if o.is_finished]
        too_many = max(0, len(self._operations) - _KEPT_MAX + 1)
        for position, operation in enumerate(over):
            if operation.ended_at < before or position < too_many:
                del self._operations[operation.name]


def _parts(name: str) -> tuple[str, uuid.UUID]:
    """Returns the node and the request id in an operation's name. Raises InvalidArgument."""
    node, _, rest = name.partition("/")
    start, _, request = rest.partition("/")
    with contextlib.suppress(ValueError):
        if node and start:
            return node, uuid.UUID(request)
    raise InvalidArgument(f"{name[:100]!r} is not a valid operation name")
