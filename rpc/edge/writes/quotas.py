"""Refuses a write that would take a folder over its quota of bytes or repositories.

An admitted write holds its space until it is counted or its request ends. So the writes through
one node cannot overshoot together; see docs/rules.md for those through several nodes.
"""

import asyncio
import collections
import dataclasses
from collections.abc import Callable, Collection, Iterable, Mapping
from sqlite3 import Connection
from typing import Any, NamedTuple

import msgspec

from quorepo.cluster.groups import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.cluster.state.generations import current_generation
from quorepo.cluster.state.lookups.access_changes import changes_after
from quorepo.cluster.state.lookups.usage import files_of
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.access import PolicyRow
from quorepo.cluster.state.machine.schema.policy_kinds import RULE
from quorepo.cluster.state.machine.schema.recovery import uses_access
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.rule_fields import rule_name
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.folder_usage import FolderUsage, FolderUsageTracker
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.saved_totals import load_totals, save_totals
from quorepo.rpc.edge.request.request_context import RequestContext, current_request
from quorepo.rpc.edge.request.rights import Resource
from quorepo.rpc.edge.request.tasks import Tasks
from quorepo.storage.errors import PermissionDenied
from quorepo.storage.processes.tasks import shielded
from quorepo.v1 import rule_pb2

_FOLLOW_INTERVAL_S = 30.0


class Quota(NamedTuple):
    """A rule's limits on the total bytes and the repositories in a folder; 0 is no limit."""

    folder: str
    name: str  # for refusals
    max_total_bytes: int
    max_repositories: int


class QuotaExceeded(PermissionDenied):
    """Raised when a write would take a folder over its quota.

    `why` is the reason that `git push` shows beside a rejected ref. `excess_bytes` is 0 if the
    number of repositories is the limit.
    """

    def __init__(self, why: str, folder: str, hint: str = "", excess_bytes: int = 0) -> None:
        advice = f"free up space in {folder!r}, or ask an admin for more{hint}"
        super().__init__(why, unchanged=True, next_step=advice)
        self.why, self.folder, self.excess_bytes = why, folder, excess_bytes


# Checks portions of files against tallies, and may reserve those that fit.
_FindRefusals = Callable[
    [FolderUsageTracker, Iterable[Mapping[bytes, int]]], list[QuotaExceeded | None]
]


class _Writer(NamedTuple):
    """The task and the request of a write that has reserved a part of a quota.

    The write is over only when both have ended. An import's task outlives its request, and a push
    that the server rebases or merges outlives the task that made the reservation.
    """

    task: asyncio.Task[Any]
    ctx: RequestContext | None


@dataclasses.dataclass(slots=True)
class _Held:
    """The part of a folder's quota that running writes have reserved, each with its writer."""

    files: dict[bytes, tuple[_Writer, int]] = dataclasses.field(default_factory=dict)
    paths: dict[str, tuple[_Writer, str]] = dataclasses.field(default_factory=dict)


class Quotas:
    """Enforces the limits on the total bytes and the number of repositories in a folder.

    Lives in the edge's event loop. Its methods take normalized paths, and take files as a mapping
    from SHA-256 to size. The checks raise Unavailable if the cluster has no majority.
    """

    def __init__(
        self, directory: Directory, guard: Guard, reads: Reads, tasks: Tasks, metrics: EdgeMetrics
    ) -> None:
        self._directory = directory
        self._guard = guard
        self._reads = reads
        self._tasks = tasks
        self._metrics = metrics
        self._tallies = FolderUsageTracker()
        self._file = reads.states.layout(GROUP_DIRECTORY).quota_totals
        self._saved = load_totals(self._file)
        if self._saved and self._saved.generations != self._generations():
            self._saved = None  # a repair may have replaced the rows that were counted
        self._counted_generations: tuple[int, ...] = ()
        # Upper bounds of the tallies, until their first count has ended.
        self._bounds = FolderUsageTracker(self._saved) if self._saved else None
        self._held: dict[str, _Held] = collections.defaultdict(_Held)
        self._lock = asyncio.Lock()
        self._folders: set[str] = set()  # that had quotas at the log index `_rules_index`
        self._rules_index = 0

    def on(self, path: str) -> list[Quota]:
        """Returns the quotas of the folders that contain a path."""
        if not self._directory.is_in_use:
            return []
        return self._directory.remembered(self._stored, path)

    async def admit(self, path: str, repository_id: str, files: Mapping[bytes, int]) -> None:
        """Reserves quota for packs or LFS files, by digest and size, in the repository at `path`.
        Raises QuotaExceeded.

        The repository may be new there, and its id may be empty.
        """
        for refusal in await self.refusals(path, repository_id, [files]):
            if refusal is not None:
                raise refusal

    async def admit_arrival(self, path: str, repository_id: str, source_id: str) -> None:
        """Reserves quota at an unused `path` for a forked, renamed or undeleted repository, which
        has the packs and LFS files of the repository `source_id`.

        A request for a taken path may be a retry, so it is left to apply.
        """
        if self.on(path) and await self._reads.find(path) is None:
            files = await self._reads.states.in_group(
                GROUP_STORAGE, lambda c: files_of(c, [source_id])
            )
            await self.admit(path, repository_id, files)

    async def check_folder(
        self, path: str, entered: Collection[str], count: int, files: Mapping[bytes, int]
    ) -> None:
        """Checks that a moved folder, with `count` repositories and these files, fits the quotas of
        its new parents.

        Reserves nothing. Raises QuotaExceeded.
        """
        quotas = [quota for quota in self.on(path) if quota.folder in entered]

        def check() -> None:
            for folder, name, bytes_max, count_max in quotas:
                tally = self._tallies.by_folder[folder]
                more = sum(_new_to(tally, files).values())
                if count and 0 < count_max < tally.repositories + count:
                    what = f"{count} more repositories ({tally.repositories} of {count_max} exist)"
                    raise QuotaExceeded(f"{what} prohibited by {name}", folder)
                if more and 0 < bytes_max < (total := tally.total_bytes + more):
                    what = f"{more} more bytes ({tally.total_bytes} of {bytes_max} are used)"
                    raise QuotaExceeded(
                        f"{what} prohibited by {name}", folder, "", total - bytes_max
                    )

        await self._with_tallies({quota.folder for quota in quotas}, check)

    async def refusals(
        self,
        path: str,
        repository_id: str,
        portions: Collection[Mapping[bytes, int]],
        *,
        reserve: bool = True,
    ) -> list[QuotaExceeded | None]:
        """Reserves quota for several sets of files (digest to size) in turn, and returns a refusal
        or None for each set.
        """
        quotas = self.on(path) if portions else []
        if not quotas:
            return [None] * len(portions)

        folders = {quota.folder for quota in quotas}
        task = asyncio.current_task()
        assert task is not None
        writer = _Writer(task, current_request())

        # These writers lose their reservations. They are listed before the read index, so that
        # whatever they wrote is in the states that are counted.
        ended = self._ended_writers(folders)
        await self._reads.states.confirm()

        def find_refusals(
            tallies: FolderUsageTracker, portions: Iterable[Mapping[bytes, int]]
        ) -> list[QuotaExceeded | None]:
            held = {folder: self._release(tallies, folder, ended) for folder in folders}
            found = []
            for files in portions:
                refusal = self._refusal(tallies, quotas, held, path, repository_id, files)
                found.append(refusal)
                if refusal is not None or not reserve:
                    continue
                for folder in folders:
                    held[folder] += self._hold(tallies, folder, writer, path, repository_id, files)
            return found

        if await self._admit_by_bounds(folders, portions, find_refusals):
            return [None] * len(portions)

        found = await self._with_tallies(folders, lambda: find_refusals(self._tallies, portions))
        for refusal in filter(None, found):
            check = "total_bytes" if refusal.excess_bytes else "repositories"
            self._metrics.rule_refusals.labels(check).inc()
        return found

    def _ended_writers(self, folders: Iterable[str]) -> set[_Writer]:
        """Returns the writers with a reservation in these folders whose write is over."""
        writers = {each for folder in folders for each in _writers_of(self._held[folder])}
        return {w for w in writers if w.task.done() and w.ctx not in self._guard.contexts}

    async def _admit_by_bounds(
        self,
        folders: set[str],
        portions: Iterable[Mapping[bytes, int]],
        find_refusals: _FindRefusals,
    ) -> bool:
        """Admits all portions or none by the saved totals, while the first count is still running.

        Those are upper bounds, so False is no refusal: the caller must wait for the count.
        """
        bounds = self._bounds
        if not bounds:
            return False

        together = {digest: size for files in portions for digest, size in files.items()}

        def fits() -> bool:
            return not (bounds.incomplete(folders) or any(find_refusals(bounds, [together])))

        return await self._locked(lambda d, s: bounds.update(d, s, folders), lambda _: fits())

    async def shared_in(self, folder: str, digests: Collection[bytes]) -> set[bytes]:
        """Returns those of `digests` (of packs or LFS files) that more than one repository uses in
        `folder`, which has a quota.
        """
        return await self._with_tallies(
            [folder], lambda: self._tallies.by_folder[folder].more_holders.keys() & digests
        )

    async def counted_in(self, folder: str, repository_ids: Collection[str]) -> list[str]:
        """Returns those of `repository_ids` that count against the quota of `folder`."""
        return await self._with_tallies(
            [folder], lambda: [key for key in repository_ids if self._tallies.has(folder, key)]
        )

    def job(self) -> BackgroundJob:
        """Returns the job that keeps the usage of folders with quotas up to date, so that a write's
        quota check is fast.
        """
        return BackgroundJob(
            "quotas",
            self._follow_once,
            _FOLLOW_INTERVAL_S,
            starts_immediately=True,
            stops_first=True,
        )

    async def _follow_once(self) -> None:
        def track() -> list[str]:
            for folder in self._tallies.by_folder.keys() - self._folders:
                self._held.pop(folder, None)
            self._tallies.track(self._folders)
            return self._tallies.incomplete(self._folders)

        await self._reads.states.in_group(GROUP_DIRECTORY, self._follow_rules)
        if self._folders or self._tallies.by_folder:
            if not self._counted_generations:
                self._counted_generations = await asyncio.to_thread(self._generations)
            for folder in await self._with_tallies((), track):
                await self._with_tallies([folder], lambda: None)
            totals = await self._locked(self._tallies.totals, lambda totals: totals)
            if totals is not None:
                totals = msgspec.structs.replace(totals, generations=self._counted_generations)
            if totals != self._saved:
                await asyncio.to_thread(save_totals, self._file, totals)
                self._saved = totals
        self._bounds = None

    def _generations(self) -> tuple[int, ...]:
        layouts = map(self._reads.states.layout, (GROUP_DIRECTORY, GROUP_STORAGE))
        return tuple(current_generation(layout) or 0 for layout in layouts)

    def _follow_rules(self, directory: Connection) -> None:
        if not uses_access(directory):
            return
        applied, changes = changes_after(directory, self._rules_index)
        if changes is None:
            self._folders, pages = set(), access.policy_scope_pages(directory, RULE)
        else:
            pages = iter([[one.scope for one in changes if one.action.startswith(RULE)]])
        for scopes in pages:
            rows = access.policies_on(directory, RULE, tuple(scopes))
            self._folders.difference_update(scopes)
            self._folders.update(quota.folder for quota in _quotas(rows))
        self._rules_index = applied

    async def _with_tallies[T](self, folders: Collection[str], then: Callable[[], T]) -> T:
        """Calls `then` while the tallies are up to date, and no thread changes them."""
        while True:  # writes to other folders get the lock between two pages of a first count
            done = await self._locked(
                lambda d, s: self._tallies.update(d, s, folders),
                lambda _: [] if self._tallies.incomplete(folders) else [then()],
            )
            if done:
                return done[0]

    async def _locked[U, T](
        self, count: Callable[[Connection, Connection], U], then: Callable[[U], T]
    ) -> T:
        """Calls `count` in a thread with both states, and `then` with its result, in one turn."""
        directory, storage = map(self._reads.states.reader, (GROUP_DIRECTORY, GROUP_STORAGE))

        def read() -> U:
            return directory.read(lambda d: storage.read(lambda s: count(d, s)))

        async def locked() -> T:
            async with self._lock:
                return then(await self._reads.states.in_thread(read))

        # A cancelled caller must not free the lock while the thread runs.
        result: T = await shielded(self._tasks.spawn(locked(), "count for quotas"))
        return result

    def _stored(self, path: str) -> list[Quota]:
        return _quotas(self._directory.rows(access.policies_on, RULE, Resource(path).scopes))

    def _release(self, tallies: FolderUsageTracker, folder: str, ended: Collection[_Writer]) -> int:
        """Frees the space of the writes that are counted or over. Returns the bytes still held."""
        held, counted = self._held[folder], tallies.by_folder[folder].sizes
        held.files = {k: v for k, v in held.files.items() if k not in counted and v[0] not in ended}
        held.paths = {
            path: (writer, key)
            for path, (writer, key) in held.paths.items()
            if writer not in ended
            and not tallies.has(folder, key or self._directory.resource(path).repository_id)
        }
        return sum(size for _writer, size in held.files.values())

    def _hold(
        self,
        tallies: FolderUsageTracker,
        folder: str,
        writer: _Writer,
        path: str,
        key: str,
        files: Mapping[bytes, int],
    ) -> int:
        """Reserves space for files in a folder's quota. Returns the bytes that are newly held."""
        held, new = self._held[folder], _new_to(tallies.by_folder[folder], files)
        more_bytes = sum(size for digest, size in new.items() if digest not in held.files)
        held.files.update((digest, (writer, size)) for digest, size in new.items())
        if not tallies.has(folder, key):
            held.paths[path] = writer, key
        return more_bytes

    def _refusal(
        self,
        tallies: FolderUsageTracker,
        quotas: Iterable[Quota],
        held_bytes: Mapping[str, int],
        path: str,
        repository_id: str,
        files: Mapping[bytes, int],
    ) -> QuotaExceeded | None:
        for folder, name, bytes_max, count_max in quotas:
            tally, held = tallies.by_folder[folder], self._held[folder]
            count = tally.repositories + len(held.paths) - (path in held.paths)
            new = _new_to(tally, files)
            more = sum(new.values())
            used = tally.total_bytes + held_bytes[folder]
            used -= sum(held.files[digest][1] for digest in new if digest in held.files)
            if 0 < count_max <= count and not tallies.has(folder, repository_id):
                check, what = "repositories", f"another repository ({count} of {count_max} exist)"
            elif more and 0 < bytes_max < used + more:
                check, what = "total_bytes", f"{more} more bytes ({used} of {bytes_max} are used)"
            else:
                continue
            is_new = check == "total_bytes" and not tallies.has(folder, repository_id)
            hint = "; a fork is charged for its source's packs, unless it is separate" * is_new
            excess = used + more - bytes_max if check == "total_bytes" else 0
            return QuotaExceeded(f"{what} prohibited by {name}", folder, hint, excess)
        return None


def _quotas(rows: Iterable[PolicyRow]) -> list[Quota]:
    rules = ((row, rule_pb2.Rule.FromString(row.record)) for row in rows)
    return [
        Quota(row.scope, rule_name(row.name, row.scope), *limits)
        for row, rule in rules
        if any(limits := (rule.max_total_bytes, rule.max_repositories))
    ]


def _new_to(tally: FolderUsage, files: Mapping[bytes, int]) -> dict[bytes, int]:
    return {digest: size for digest, size in files.items() if digest not in tally.sizes}


def _writers_of(held: _Held) -> set[_Writer]:
    return {writer for writer, _ in (*held.files.values(), *held.paths.values())}
