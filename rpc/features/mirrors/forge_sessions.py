"""Sends a cache's requests to its forge, and caches the responses for a minute per credential.

Times come from this node's monotonic clock.
"""

import asyncio
import copy
import dataclasses
import functools
import itertools
import logging
import math
import operator
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Sequence
from time import monotonic
from typing import TYPE_CHECKING, Literal

from cachetools import TTLCache

from quorepo.rpc.config.sections import ImportsSection, NodeSection
from quorepo.rpc.edge.lfs.content import LfsFile
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.slots import FairThreads
from quorepo.rpc.edge.shared_calls import SharedCalls
from quorepo.rpc.features.imports.fetching import SourceFailed, error_of, remote_settings
from quorepo.rpc.features.mirrors.authorizer import MirrorAuthorizer
from quorepo.rpc.features.mirrors.records import HEAD, Mirror
from quorepo.rpc.features.mirrors.refusal_budget import RefusalBudget
from quorepo.storage.errors import NotFound, Unavailable
from quorepo.storage.git.protocol.advertise import RefsView
from quorepo.storage.processes.external_calls import ExternalCall
from quorepo.storage.processes.logs import fields
from quorepo.storage.workers.shares import named

if TYPE_CHECKING:
    import urllib3

    from quorepo.rpc.features.imports.source_client import Remote, SourceClient

log = logging.getLogger(__name__)

Lane = Literal["question", "download", "first download", "pass-through"]

VERDICT_S = 60.0
_REFUSAL_S, _SESSION_S, _LOG_S = 10.0, 600.0, 10.0
_ANONYMOUS_WAIT_S = 1.5  # for the budget of refusals; most such clients have a token to try next
_BURST, _PAUSE_S = 4, 1.0  # a burst of a few listings, and then one in each pause
_PREFIXES_MAX, _PREFIX_BYTES_MAX, _LISTINGS_MAX = 5000, 1000, 64
_COST_MAX, _SESSION_COST = 500_000, 20  # in refs, of about 500 bytes each
_OLDER_COST_MAX, _CONFIRMED_MAX = 50_000, 20_000  # the forge is asked again about the rest
_THREADS: dict[Lane, int] = {
    "question": 16,
    "download": 16,
    "first download": 8,
    "pass-through": 32,
}
_LFS_BATCH = 100  # the most that GitHub takes


class Listing:
    """The result of listing a forge's refs under some prefixes, limited to the mirrored refs."""

    def __init__(self, prefixes: Iterable[bytes], began: float, view: RefsView) -> None:
        self.prefixes: list[bytes] = []  # sorted, and none begins with another
        for prefix in sorted(prefixes):
            if not (self.prefixes and prefix.startswith(self.prefixes[-1])):
                self.prefixes.append(prefix)
        self.began, self.view, self.cost = began, view, len(view.table) + len(self.prefixes)
        self.names: dict[bytes, list[bytes]] = {}  # by value
        for name, oid, _ in view.refs:
            self.names.setdefault(oid, []).append(name)
        if view.detached_head:
            self.names.setdefault(view.detached_head, [])
        self.is_followed = False  # by the stored refs

    def covers(self, prefix: bytes) -> bool:
        """Whether the listing includes every ref with this prefix."""
        after = bisect_right(self.prefixes, prefix)
        return prefix == HEAD or (after > 0 and prefix.startswith(self.prefixes[after - 1]))


def unlisted(oids: set[bytes], listings: Iterable[Listing]) -> set[bytes]:
    """Returns those of the objects that no ref in the listings points to.

    Its cost does not grow with the refs.
    """
    for listing in listings:
        oids = oids.difference(listing.names)  # with several arguments, it would read them all
    return oids


@dataclasses.dataclass(eq=False, repr=False)
class ForgeSessions:
    """Keeps the recent responses of forges in one `Session` per repository and credential, and has
    the threads that send the requests.
    """

    authorizer: MirrorAuthorizer
    is_visible: Callable[[bytes], bool]
    metrics: EdgeMetrics
    config: ImportsSection
    node: NodeSection

    def __post_init__(self) -> None:
        self._sessions: TTLCache[tuple[str, ...], Session]
        self._sessions = TTLCache(_COST_MAX, _SESSION_S, getsizeof=lambda each: each.cost)
        self._budgets: TTLCache[tuple[str, str], RefusalBudget] = TTLCache(10_000, _SESSION_S)
        self._load_cas: ExternalCall[urllib3.PoolManager] | None = None
        self._threads = {lane: FairThreads(n, "forge", daemon=True) for lane, n in _THREADS.items()}
        self._logged: TTLCache[str, bool] = TTLCache(1000, _LOG_S)  # by host
        self._connections: urllib3.PoolManager | None = None

    def of(self, mirror: Mirror) -> Session:
        """Returns the `Session` that holds the forge's recent responses for a mirror's repository
        and credential, and creates it if needed.
        """
        return self._sessions.get(_key(mirror)) or self.keep(Session(self, mirror))

    def keep(self, session: Session) -> Session:
        """Stores a `Session` of recent forge responses in memory again, which updates its counted
        size and its expiry.
        """
        self._sessions[_key(session.mirror)] = session
        return session

    def budget(self, folder: str, asker: str) -> RefusalBudget:
        """Returns the rate limiter for one address's or user's failed logins at the forge of a
        mirrored folder.
        """
        key = folder, asker
        budget = self._budgets[key] = self._budgets.get(key) or RefusalBudget()
        return budget

    def log_failure(self, mirror: Mirror, cause: str) -> None:
        """Logs a forge's failure, at most once in ten seconds for each host."""
        if (host := mirror.source.host) not in self._logged:
            self._logged[host] = True
            log.warning("forge failed", extra=fields(path=mirror.path, host=host, error=cause))

    async def run[T](self, mirror: Mirror, lane: Lane, call: Callable[[SourceClient], T]) -> T:
        """Runs a request to the forge in a thread, unless the forge has asked us to back off.

        Raises SourceFailed, SourceNotAllowed and LimitExceeded.
        """
        # These load urllib3, which an edge without caches does not need.
        from quorepo.rpc.features.imports.source_client import SourceClient
        from quorepo.rpc.features.imports.source_common import RequestFailed, connections, report

        mirror.source.check(self.config)
        await self.authorizer.require_outbound(learner_may=True)
        settings = remote_settings(mirror.source, self.config, self.node.proxy_url)

        def convert(failure: RequestFailed) -> Exception:
            return error_of(report(settings, failure))

        if self._connections is None:
            if self._load_cas is None:
                self._load_cas = ExternalCall("the CAs for imports", lambda: connections(settings))
            try:
                self._connections = await self._load_cas.run()
            except RequestFailed as error:
                raise convert(error) from error
            self._connections.connection_pool_kw["maxsize"] = 2 * sum(_THREADS.values())
        client = SourceClient(self._connections, settings, convert=convert)
        result = "failed"
        with self.authorizer.pauses.with_backoff(mirror):
            try:
                answer, result = await self._threads[lane].run(lambda: call(client)), "ok"
            except SourceFailed as error:
                result = "refused" if error.is_refusal else result
                raise
            except NotFound, Unavailable:  # an unknown id, or a spent budget of refusals
                result = "refused"
                raise
            finally:
                client.cancelled.set()
                self.metrics.forge_requests.labels(lane, result).inc()
        return answer


class Session:
    """Queries a forge about one repository with one credential, and caches the responses: whether
    access is granted, the refs, and which objects it would send.

    Its methods raise as `ForgeSessions.run`, and Unavailable.
    """

    def __init__(self, sessions: ForgeSessions, mirror: Mirror) -> None:
        assert mirror.record.folder is not None
        self._sessions, self.mirror, self.options = sessions, mirror, mirror.record.folder
        self._is_anonymous = self.options.forge_decides and not mirror.record.authorization
        # An anonymous client is asked for its token instead of waiting for `Retry-After`.
        self._pause_s_max = 0 if self._is_anonymous else self.options.wait_s
        self._life_s = max(VERDICT_S, self.options.max_age_s)
        self._remote: Remote | None = None
        self.seems_empty = False  # so a first push there may still change the object format
        self._allowed_at = self._refused_at = self._paid_until = -math.inf
        self.refusal: SourceFailed | None = None  # the forge's last word, if that was a no
        self.warning = ""  # from a reader who got old refs, until the forge answers again
        self._listings: list[Listing] = []  # the newest first
        self._confirmed: dict[bytes | LfsFile, float] = {}  # the newest last
        self._calls: SharedCalls[None] = SharedCalls()
        self._batches: SharedCalls[set[LfsFile]] = SharedCalls()
        self._rounds: SharedCalls[Listing] = SharedCalls()
        self._round, self._wanted = 0, set[bytes]()  # of the listing that has not begun

    @property
    def cost(self) -> int:
        """The weight of these cached forge responses against the memory limit, roughly their number
        of refs and ids.
        """
        refs = sum(each.cost for each in self._listings)
        return min(_SESSION_COST + refs + len(self._confirmed), _COST_MAX // 2)

    def listings(self) -> list[Listing]:
        """Returns the cached ref listings that have not expired, the newest first."""
        return [each for each in self._listings if each.began > monotonic() - self._life_s]

    def confirmed[Id: (bytes, LfsFile)](self, keys: Iterable[Id]) -> set[Id]:
        """Returns those objects or LFS files that the forge has recently agreed to send."""
        since = monotonic() - self._life_s
        return {key for key in keys if self._confirmed.get(key, since) > since}

    def last_confirmed(self, count: int) -> set[bytes]:
        """Returns the git object ids among the last `count` objects and LFS files that the forge
        has agreed to send.
        """
        latest = itertools.islice(reversed(self._confirmed), count)
        return self.confirmed(key for key in latest if isinstance(key, bytes))

    async def check(self, asker: str) -> Remote:
        """Checks that the forge accepts the credential, and returns the forge's capabilities.

        A refusal counts against the rate limit of `asker`, an address or user.
        """
        if self.refusal and monotonic() < self._refused_at + _REFUSAL_S:
            raise copy.deepcopy(self.refusal)
        # A redirect ends as soon as a new repository takes the path.
        life_s = self.options.max_age_s if self._remote and self._remote.is_moved else self._life_s
        if monotonic() > self._allowed_at + life_s:
            second = int(monotonic())  # so that one hung request holds up no later reader
            await self._calls.run(second, lambda _: self._check(asker), lambda _: None)
        assert self._remote is not None
        return self._remote

    def with_forge_format(self, view: RepositoryView) -> RepositoryView:
        """Returns the repository's view, with the forge's hash algorithm (SHA-1 or SHA-256) if that
        is known and the repository is still undecided.
        """
        return view if self._remote is None else view.in_format(self._remote.object_format)

    async def _check(self, asker: str) -> None:
        authorizer, path, options = self._sessions.authorizer, self.mirror.path, self.options
        is_cached = bool(authorizer.directory.resource(path).repository_id)
        # git begins each job without a credential. `_REFUSAL_S` bounds that for each repository.
        if (self._remote and not self.refusal) or (self._is_anonymous and is_cached):
            return await self._discover(lambda: None)
        if authorizer.pauses.left_s(self.mirror) > self._pause_s_max:
            return await self._discover(lambda: None)  # it fails without a request
        is_own = options.forge_decides and not self._is_anonymous
        credential = hash((self.mirror.record.authorization, is_cached)) if is_own else 0
        budget = self._sessions.budget(options.path, asker)
        share = path if is_cached else named(options.path, path)  # invented paths get one share
        wait_s = _ANONYMOUS_WAIT_S if self._is_anonymous else options.wait_s
        async with budget.login(share, credential, wait_s):
            return await self._discover(lambda: budget.check(credential))

    async def _discover(self, check_budget: Callable[[], None]) -> None:
        def discover(client: SourceClient) -> Listing | None:
            check_budget()  # again, after a flood's queue for the threads
            return self._connect(client, began)

        began = monotonic()
        if listing := await self._ask(discover):
            self._keep(listing)
        if began > self._refused_at:
            self._allowed_at, self.refusal = began, None

    def _connect(self, client: SourceClient, began: float) -> Listing | None:
        """Gets the capabilities. Returns the refs, if the forge has sent them too. Blocks."""
        remote = client.discover()
        self._remote = dataclasses.replace(remote, advertised=None)
        if remote.is_v2:
            return None
        return Listing([b""], began, self._followed(client.refs(remote, ())))

    async def listing(self, prefixes: Collection[bytes], since: float) -> Listing:
        """Lists the forge's refs with these prefixes, or reuses a listing begun after `since`."""
        for known in self.listings():
            if known.began > since and all(map(known.covers, prefixes)):
                return known
        self._wanted.update(prefix[:_PREFIX_BYTES_MAX] for prefix in prefixes)
        return await self._rounds.run(self._round, lambda _: self._list(), lambda _: None)

    async def _list(self) -> Listing:
        await asyncio.sleep(self._paid_until - monotonic() - (_BURST - 1) * _PAUSE_S)
        began = monotonic()
        self._paid_until = max(self._paid_until, began) + _PAUSE_S
        prefixes, self._wanted, self._round = self._wanted, set(), self._round + 1
        prefixes = prefixes if len(prefixes) <= _PREFIXES_MAX else {b""}
        attempts = itertools.count()

        def ask(client: SourceClient) -> Listing:
            may_have_changed = next(attempts) or self.seems_empty  # the capabilities
            has_ls_refs = not may_have_changed and self._remote and self._remote.is_v2
            if not has_ls_refs and (whole := self._connect(client, began)):
                return whole
            assert self._remote is not None
            return Listing(prefixes, began, self._followed(client.refs(self._remote, prefixes)))

        return self._keep(await self._ask(ask))

    def _keep(self, new: Listing) -> Listing:
        if (began := new.began) > self._refused_at:
            kept, remaining = [new], _OLDER_COST_MAX
            for old in self.listings()[:_LISTINGS_MAX]:
                is_replaced = old.began < began and all(map(new.covers, old.prefixes))
                if not is_replaced and (len(kept) == 1 or (remaining := remaining - old.cost) >= 0):
                    kept.append(old)
            self._listings = sorted(kept, key=lambda each: -each.began)
            self._allowed_at = max(self._allowed_at, began)
            self._sessions.keep(self)
        return new

    def _followed(self, view: RefsView) -> RefsView:
        self.seems_empty = not (view.refs or view.detached_head)
        matches, is_visible = self.mirror.record.matcher.match, self._sessions.is_visible
        rows = [row for row in view.refs if matches(row[0]) and is_visible(row[0])]
        head = view.head if view.head and matches(view.head) and is_visible(view.head) else None
        detached = None if self.mirror.record.refs else view.detached_head
        return RefsView(head, detached, rows, view.object_format)

    async def confirm(self, oids: Collection[bytes]) -> None:
        """Raises NotFound unless the forge would send these objects to this credential.

        They are not downloaded.
        """
        if new := frozenset(oids) - self.confirmed(oids):
            fetch = functools.partial(self.fetch, new, new, lambda: len, "question")
            await self._calls.run(new, lambda _: fetch(), lambda _: None)

    async def query[T](self, call: Callable[[SourceClient, Remote], T]) -> T:
        """Sends a request to the forge, and does not cache its response."""
        remote = self._remote
        assert remote is not None, "`check` comes first"
        return await self._ask(lambda client: call(client, remote))

    async def fetch(
        self,
        wants: Collection[bytes],
        haves: Collection[bytes],
        new_writer: Callable[[], Callable[[bytes], object]],
        lane: Lane,
    ) -> None:
        """Downloads a pack from the forge, and remembers that this credential may fetch the objects
        `wants`.

        Each attempt calls `new_writer`.
        """
        remote, began = self._remote, monotonic()
        assert remote is not None, "`check` comes first"
        await self._ask(lambda client: client.fetch(remote, wants, haves, new_writer()), lane)
        self._note_confirmed(wants, began)

    async def lfs_files(self, files: Sequence[LfsFile]) -> set[LfsFile]:
        """Returns those of the files that the forge would send."""
        served = self.confirmed(files)
        new = tuple(file for file in files if file not in served)
        for start in range(0, len(new), _LFS_BATCH):
            served |= await self._confirm_files(new[start : start + _LFS_BATCH])
        return served

    async def lfs_links(self, files: Sequence[LfsFile]) -> dict[bytes, dict[str, object]]:
        """Returns the forge's download actions for this credential, by file id."""
        links: dict[bytes, dict[str, object]] = {}
        for start in range(0, len(files), _LFS_BATCH):
            ask = operator.methodcaller("lfs_files", files[start : start + _LFS_BATCH])
            links |= await self._ask(ask, is_verdict=False)
        return links

    async def _confirm_files(self, files: tuple[LfsFile, ...]) -> set[LfsFile]:
        async def ask(_notify: object) -> set[LfsFile]:
            began = monotonic()
            oids = await self._ask(lambda client: client.lfs_files(files), is_verdict=False)
            self._note_confirmed(served := {file for file in files if file.oid in oids}, began)
            return served

        return await self._batches.run(files, ask, lambda _: None)

    def _note_confirmed(self, keys: Iterable[bytes | LfsFile], began: float) -> None:
        if began > self._refused_at:
            for key in itertools.islice(keys, _CONFIRMED_MAX):
                self._confirmed[key] = max(began, self._confirmed.pop(key, began))
            if len(self._confirmed) > 2 * _CONFIRMED_MAX:
                self._confirmed = dict(list(self._confirmed.items())[-_CONFIRMED_MAX:])
            self._sessions.keep(self)

    async def _ask[T](
        self,
        call: Callable[[SourceClient], T],
        lane: Lane = "question",
        *,
        is_verdict: bool = True,
    ) -> T:
        """Sends a request, and retries it once after a fault or a short pause."""
        sessions, mirror, wait_s = self._sessions, self.mirror, self.options.wait_s

        async def attempt() -> T:
            if (left_s := sessions.authorizer.pauses.left_s(mirror)) < self._pause_s_max:
                await asyncio.sleep(left_s and left_s + 0.01)
            limit_s = wait_s if lane == "question" else sessions.config.timeout_s
            async with asyncio.timeout(limit_s):
                answer, self.warning = await sessions.run(mirror, lane, call), ""
            return answer

        try:
            try:
                return await attempt()
            except SourceFailed as error:
                if not (error.is_outage or 0 < error.wait_s < self._pause_s_max):
                    raise
                return await attempt()
        except TimeoutError:
            limit = "the folder's --wait" if lane == "question" else "imports.timeout_s"
            words = f"{mirror.source.host} took longer than {limit}"
            sessions.log_failure(mirror, words)
            raise SourceFailed.transient(words) from None
        except SourceFailed as error:
            if not error.is_refusal:
                sessions.log_failure(mirror, error.message)
            elif is_verdict:
                self.refusal, self._refused_at = copy.deepcopy(error), monotonic()
                self._listings, self._confirmed, self._allowed_at = [], {}, -math.inf
            raise


def _key(mirror: Mirror) -> tuple[str, ...]:
    return mirror.record.request_id, mirror.path, mirror.record.authorization
