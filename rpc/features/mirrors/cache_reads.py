"""Serves the readers of a cache: the forge's refs, and only objects that the forge would send."""

import contextlib
import dataclasses
import functools
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterator, Sequence

from msgspec.structs import replace

from quorepo.cluster.groups import GROUP_STORAGE
from quorepo.cluster.state.rows import PathRow, RepositoryRow, RepositorySnapshot
from quorepo.rpc.edge.access.ref_patterns import prefixes_of
from quorepo.rpc.edge.access.ref_rules import rules_for
from quorepo.rpc.edge.lfs.content import LfsFile
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView, SelectedView
from quorepo.rpc.edge.reads.sources import NoSpace
from quorepo.rpc.edge.request.origin import Clock
from quorepo.rpc.edge.request.phases import Phase
from quorepo.rpc.edge.request.request_context import current_request, user_served
from quorepo.rpc.edge.request.rights import ANONYMOUS
from quorepo.rpc.edge.writes.quotas import QuotaExceeded
from quorepo.rpc.features.imports.fetching import SourceFailed
from quorepo.rpc.features.mirrors.cache_filling import (
    BY_ID,
    CacheFills,
    CacheWriter,
    ObjectRefused,
    Wants,
    is_gone,
    updates_without_download,
    with_read_recorded,
)
from quorepo.rpc.features.mirrors.folders import FolderRepositories
from quorepo.rpc.features.mirrors.forge_logins import ForgeCaller, error_for_reader
from quorepo.rpc.features.mirrors.forge_sessions import ForgeSessions, Listing, Session, unlisted
from quorepo.rpc.features.mirrors.pass_through import stream_fetch
from quorepo.rpc.features.mirrors.records import HEAD, READ_PRECISION, Mirror, State
from quorepo.rpc.features.mirrors.refusals import bisect
from quorepo.storage.errors import (
    NotFound,
    PermissionDenied,
    QuorepoError,
    Rejected,
    StorageFull,
    Unauthenticated,
    Unavailable,
)
from quorepo.storage.git.protocol.advertise import RefsView
from quorepo.storage.git.protocol.fetch_answer import sends_pack
from quorepo.storage.git.protocol.fetch_request import INFINITE_DEPTH, FetchRequest, Negotiation
from quorepo.storage.git.protocol.ref_table import RefRow
from quorepo.storage.git.protocol.upload_pack import full_names
from quorepo.storage.workers.shares import user_of

_TAGS = b"refs/tags/"
BRANCHES_AND_TAGS = (b"refs/heads/", _TAGS)
_RECENT_S = 10.0  # between a client's listing and its fetch
_TIPS_BY_ID_MAX = 1000
_NOTE_READ_MS, _NOTE_ERROR_MS = 3_600_000, 600_000


@dataclasses.dataclass(eq=False, repr=False)
class Caches:
    """Opens, syncs and cleans up the repositories that cache a forge, for clients and for scheduled
    runs.
    """

    fills: CacheFills
    folders: FolderRepositories
    reads: Reads
    sessions: ForgeSessions
    clock: Clock
    metrics: EdgeMetrics

    async def open(self, path: str) -> CacheRead | None:
        """Returns the object through which the current request reads the cache repository at
        `path`, or None if the path is in no cache; see `Sources.cache`.
        """
        ctx = current_request()
        if ctx and isinstance(caller := ctx.identity.revalidator, ForgeCaller):
            read = CacheRead(self, own := caller.mirror(), caller.session)
            if not own.repository_id:
                await read.use_placeholder()
            return read
        if (planned := await self.folders.planned_cache(path)) is None:
            return None
        session = self.sessions.of(planned)
        if session.options.forge_decides:
            raise PermissionDenied(
                f"the forge decides who may fetch {path!r}",
                next_step=f"fetch over HTTP, with a credential for {planned.url}",
            )
        await self.fills.space.eviction.hold(path)
        if not await self.folders.is_created(path):
            try:
                remote = await session.check(user_of(user_served()))
            except SourceFailed as error:
                raise error_for_reader(planned, error) from error
            await self.fills.space.create(planned, remote.object_format)
        mirror = self.folders.mirror_at(path)
        return CacheRead(self, mirror, session) if mirror else None

    async def sweep(self, mirror: Mirror) -> bool:
        """Deletes a cache repository's obsolete refs, and returns whether the repository has gone
        unread for so long that it should be deleted.

        It has expired if nobody has read it for the folder's time, and the forge still has it.
        """
        if await self.reads.find(mirror.path) is None:  # a seal comes before its repository
            await self.folders.free_leftover(mirror.path)
            return False
        session = self.sessions.of(mirror)
        await self.fills.share(mirror, session, (), CacheWriter.sweep)
        is_unread = mirror.is_unread(self.clock.now_ms(), 1 + READ_PRECISION)
        return is_unread and await self.fills.space.eviction.exists_upstream(mirror)

    async def sync(self, mirror: Mirror) -> None:
        """Downloads all of the forge's branches and tags into a cache's repository."""
        read = CacheRead(self, mirror, self.sessions.of(mirror))
        await read.update(BRANCHES_AND_TAGS)
        if read.warning:
            raise Unavailable(read.warning.removeprefix("warning: ").strip())


class CacheRead:
    """One client request's access to a cache: it asks the forge, and stores what is missing.

    Implements `reads.sources.Cache`.
    """

    def __init__(self, caches: Caches, mirror: Mirror, session: Session) -> None:
        self._caches, self._fills, self._session = caches, caches.fills, session
        self._first_seen, self._in_thread = mirror, caches.reads.states.in_thread
        # Its own copies, because a download may take longer than the session remembers.
        self._listings = session.listings()
        self._confirmed: set[bytes] = set()
        self._conversation = ctx.conversation if (ctx := current_request()) else None
        # A forge of protocol 0 lists its refs when it checks the credential. They are fresh enough
        # if the client's command had begun by then.
        self._asked_at = now = time.monotonic()
        if self._conversation and self._conversation.greeted_at > now - _RECENT_S:
            self._asked_at = self._conversation.greeted_at
        elif ctx and ctx.identity.by_forge:
            self._asked_at -= ctx.phases.age_s()
        # A fetch must know all that its client has listed, and that may have been at another node.
        self._since = self._asked_at
        if self._conversation and self._conversation.listed_at > now - _RECENT_S:
            self._since = self._conversation.listed_at
        self.warning = ""
        self.stand_in: RepositoryView | None = None

    async def use_placeholder(self) -> None:
        """Makes this request use an empty placeholder repository, because a full cache cannot
        create the real one.
        """
        with self._unless_down():
            kind = (await self._session.check(user_of(user_served()))).object_format
        reads, row = self._caches.reads, RepositoryRow("none", 1, 0, kind, b"", 0, b"", 0, None)
        path = PathRow(self._first_seen.path, row.repository_id, GROUP_STORAGE, 0)
        snapshot = RepositorySnapshot(row, [], [], 0, 0)
        self.stand_in = reads.synthetic_view(path, snapshot, reads.states.layout(GROUP_STORAGE))

    @property
    def _mirror(self) -> Mirror:
        return self._caches.folders.authorizer.current(self._first_seen)

    async def _view(self) -> RepositoryView:
        if self.stand_in:
            return self.stand_in
        view = await self._caches.reads.find(self._first_seen.path, consistency="local")
        view = view or await self._caches.reads.open(self._first_seen.path)
        if view.repository_id != self._first_seen.repository_id:
            raise Unavailable("the repository was renamed meanwhile")
        return self._session.with_forge_format(view)

    async def in_forge_format(self, view: RepositoryView) -> RepositoryView:
        """Returns the repository's view, with the forge's hash algorithm (SHA-1 or SHA-256) if the
        repository is still undecided.
        """
        if view.row.is_undecided:
            with contextlib.suppress(SourceFailed):  # the command that follows reports it
                await self._check()
                if self._session.seems_empty:  # a new listing also renews the capabilities
                    since = self._asked_at - self._session.options.max_age_s
                    await self._session.listing([HEAD], since)
        return self._session.with_forge_format(view)

    @contextlib.contextmanager
    def _unless_down(self) -> Iterator[None]:
        """Ends the block with a warning if the forge is down and the folder serves old refs."""
        session, mirror, now_ms = self._session, self._mirror, self._caches.clock.now_ms()
        options, count = session.options, self._caches.metrics.mirror_reads.labels
        try:
            with Phase("wait"):
                yield
        except SourceFailed as error:
            if not options.forge_decides:
                self._note_failure(error)
            if options.refuse_stale or session.refusal or not error.is_outage:
                count("refused").inc()
                reported = error_for_reader(session.mirror, error)
                if isinstance(reported, Unauthenticated) and session.mirror.record.authorization:
                    reported = PermissionDenied(str(reported))  # git hides the text of a 401 by now
                if error.is_outage and not (options.forge_decides or session.refusal):
                    reported.next_step = f"try again later; {options.advice_to_serve_stale}"
                raise reported from error
            session.warning = f"warning: this mirror may be behind {mirror.url}: {error.message}\n"
        if session.warning:  # over HTTP, only the fetch after a listing can show it
            count("stale").inc()
            self.warning = session.warning
            return
        count("fresh").inc()
        mirror = self._mirror
        is_old = mirror.state.success_ms and abs(now_ms - mirror.state.success_ms) > _NOTE_READ_MS
        if is_old or mirror.state.is_failing or mirror.is_unread(now_ms, READ_PRECISION):
            self._note(lambda state: with_read_recorded(state, now_ms))

    def _note_failure(self, error: SourceFailed) -> None:
        """Shows an error in the status. Only a refused credential needs an admin here."""
        state, now_ms, text = self._mirror.state, self._caches.clock.now_ms(), error.message
        fails = state.is_failing or (error.is_refusal and error.status in (401, 403))
        if fails != state.is_failing or abs(now_ms - state.error_ms) > _NOTE_ERROR_MS:
            self._note(lambda s: replace(s, is_failing=fails, last_error=text, error_ms=now_ms))

    def _note(self, change: Callable[[State], State]) -> None:
        async def work(fill: CacheWriter) -> None:
            await fill.note(change)

        self._later("note", work)

    def _later(self, key: str, work: Callable[[CacheWriter], Awaitable[None]]) -> None:
        """Starts a write that no reader needs. A later reader retries it if it is skipped."""
        if not (self.stand_in or self._fills.is_running(self._first_seen, key)):
            with contextlib.suppress(Unavailable):
                self._fills.start(self._first_seen, self._session, [key], work)

    async def _check(self) -> None:
        await self._session.check(user_of(user_served()))

    async def _list(self, prefixes: Collection[bytes], since: float) -> Listing:
        """Returns the forge's refs with these prefixes, as of the monotonic time `since` or later.

        The listing may be older by up to the folder's `max_age_s`.
        """
        mirror = self._mirror
        since -= self._session.options.max_age_s
        listing = await self._session.listing(_mirrored_prefixes(mirror, prefixes), since)

        view = await self._view()
        if listing.names and listing.view.object_format != view.object_format:
            raise Rejected(
                f"{mirror.url} has another object format now",
                next_step=f"ask an admin to run `quorepo repo delete {mirror.path}`",
            )

        self._listings = sorted({listing, *self._listings}, key=lambda each: -each.began)
        if not listing.is_followed:
            listing.is_followed = True  # before the await, because readers share listings
            await self._follow_later(mirror, view, listing)
        return listing

    async def _follow_later(self, mirror: Mirror, view: RepositoryView, listing: Listing) -> None:
        """Starts background writes if the listing shows that HEAD, stored refs or the status are
        stale.
        """
        head = listing.view.head or b""
        if head != mirror.state.head and not self._session.options.refuse_stale:
            self._note(lambda state: replace(state, head=head))  # `_stored_refs` needs it

        can_move_head = head and head != view.head and head in view.refs
        if (
            can_move_head
            or await self._in_thread(lambda: bool(updates_without_download(mirror, view, listing)))
            or any(is_gone(listing, name) for name, _ in mirror.state.left_alone)
        ):
            self._later("follow", lambda fill: fill.follow(listing))

    async def refs(self, prefixes: Collection[bytes]) -> RefsView:
        """Returns the forge's refs with these prefixes, or in an outage the stored ones."""
        if self._conversation:
            self._conversation.listed_at = self._asked_at
        with self._unless_down():
            await self._check()
            return (await self._list(prefixes or [b""], self._asked_at)).view
        return await self._stored_refs(set(prefixes or [b""]) - {HEAD, _TAGS})

    async def _stored_refs(self, prefixes: set[bytes]) -> RefsView:
        """Returns the refs for an outage. Raises Unavailable if what they lack would mislead."""
        stored, state = await self._in_thread((await self._view()).git_view), self._mirror.state
        table = stored.table.without([BY_ID.rstrip(b"/")])
        # The stored HEAD may be just the first branch that somebody has fetched.
        head = state.head if state.is_partial else stored.head
        if any(map(b"refs/heads/HEAD".startswith, prefixes)):  # all branches, or HEAD by name
            lacking = "" if head and table.find(head) else "the default branch"
        else:
            lacking = "" if not prefixes or any(map(table.starting_with, prefixes)) else "this ref"
        if lacking:
            raise Unavailable(f"the cache does not have {lacking}; {self.warning.strip()}")
        return RefsView(head or None, None, table, stored.object_format)

    async def update(self, prefixes: Collection[bytes], *, exact: bool = False) -> None:
        """Downloads the forge's refs with these prefixes, and updates the stored refs to match.

        With `exact`, the prefixes are full names.
        """
        with self._unless_down():
            await self._check()
            listing = await self._list(prefixes, self._asked_at)
            starts, head = tuple(prefixes), listing.view.head if HEAD in prefixes else None

            def lacking(view: RepositoryView) -> Wants:
                wants: dict[bytes, list[bytes]] = {}
                for name, oid, _ in listing.view.refs:
                    is_meant = name in starts if exact else name.startswith(starts)
                    if (is_meant or name == head) and view.refs.get(name) != oid:
                        wants.setdefault(oid, []).append(name)
                return wants

            await self._fills.share(self._mirror, self._session, (), lambda f: f.follow(listing))
            await self._store(await self._in_thread(functools.partial(lacking, await self._view())))
            left = await self._in_thread(functools.partial(lacking, await self._view()))
            for name, *_ in left.values():
                shown = name.decode(errors="backslashreplace")
                raise Unavailable(f"{shown} could not be updated", next_step="fetch it with git")

    async def prepare(self, request: FetchRequest) -> tuple[RepositoryView, FetchRequest]:
        """Downloads the objects that a fetch needs and the cache lacks.

        The fetch must be answered from the returned view and request, which leave out what the
        forge would not send to this client.
        """
        if self.stand_in:
            raise NoSpace("this cache has no space for another repository")

        with self._unless_down():
            await self._check()

            wants = set(request.wants)
            excluded = {full for name in request.deepen_not for full in full_names(name)}
            if excluded:  # `--shallow-exclude` needs the history of these refs too
                listing = await self._list(excluded, self._since)
                wants.update(filter(None, map(listing.view.resolve, excluded)))
            await self._bring(wants)

            # `--deepen` and `--unshallow` extend the history behind the client's shallow commits.
            extends = (request.depth and request.deepen_relative) or request.depth == INFINITE_DEPTH
            if extends and request.wants and request.client_shallow:
                wants |= await self._bring_shallow(request)
            elif request.haves and not wants:  # `--negotiate-only`
                await self._bring_available(await self._common(request, request.haves))

            if request.include_tag:
                await self._bring_tags()

            # The repository may hold objects that the forge would not send to this reader.
            view = await self._selected()
            if self._session.options.forge_decides or not wants:
                request = await self._without_foreign(view, request)
            if extends:  # any other tip could extend a commit that the forge leaves shallow
                tips = await self._fills.reached(view, wants)
                tags = view.git_view().table.starting_with(_TAGS) if request.include_tag else ()
                view = await self._in_thread(functools.partial(_with_tips, view, tags, tips))
            return view, request

        # The forge is down, and the folder serves what it has stored.
        return await self._view(), request

    async def proxy_fetch(self, request: FetchRequest) -> AsyncGenerator[Negotiation | bytes]:
        """Proxies a fetch to the forge: yields its negotiation, and then its pack's frames."""
        caches, session = self._caches, self._session
        with self._unless_down():
            remote = await session.check(user_of(user_served()))
            parts = stream_fetch(caches.sessions, session.mirror, remote, request)
            async with contextlib.aclosing(parts):
                async for part in parts:
                    if isinstance(part, Negotiation) and sends_pack(request, part):
                        caches.metrics.cache_passed.labels("fetch").inc()
                    yield part

    async def _bring_shallow(self, request: FetchRequest) -> set[bytes]:
        """Stores and returns the client's shallow commits whose parents the forge would send."""
        is_relative = request.depth != INFINITE_DEPTH
        ends = await self._session.query(
            lambda client, remote: client.deepened(
                remote, request.wants[0], request.client_shallow, is_relative=is_relative
            )
        )
        await self._bring_available(ends)
        return ends

    async def _bring_available(self, oids: Collection[bytes]) -> None:
        """Downloads the objects, except those that the forge refuses."""
        try:
            await self._bring(set(oids))
        except NotFound:
            for half in bisect(oids, lambda _: False) if len(oids) > 1 else ():
                await self._bring_available(half)

    async def _common(self, request: FetchRequest, oids: Collection[bytes]) -> set[bytes]:
        """Returns those of the client's objects that the forge acknowledges."""
        tips = request.wants or (await self._list([HEAD], self._since)).names or oids
        tip = next(iter(tips))
        try:
            return await self._session.query(lambda client, at: client.common(at, tip, oids))
        except NotFound:  # it has just lost the tip; without haves, the pack is only larger
            return set()

    async def _without_foreign(self, view: RepositoryView, request: FetchRequest) -> FetchRequest:
        """Drops the haves and shallow commits that may belong to a former repository at this path.

        An acknowledgement or a delta would reveal them.
        """
        claimed = {*request.haves, *request.client_shallow}
        known = await self._fills.reached(view, claimed)
        if request.haves and (rest := await self._fills.stored(view, claimed - known)):
            common = await self._common(request, rest)
            theirs = await self._in_thread(lambda: _with_tips(view, (), common))
            known |= await self._fills.reached(theirs, rest)
        # A client that has sent any have expects acknowledgements, not a pack.
        no_object = tuple(bytes(len(oid)) for oid in request.haves[:1])
        return dataclasses.replace(
            request,
            haves=tuple(filter(known.__contains__, request.haves)) or no_object,
            client_shallow=tuple(filter(known.__contains__, request.client_shallow)),
        )

    async def _bring(self, wants: set[bytes]) -> None:
        """Makes sure that the forge would send the wants, and that they are stored."""
        self._confirmed |= self._session.confirmed(wants)
        unknown = await self._unknown(wants)
        if unknown and (prefixes := self._prefixes_for(len(unknown))):
            listing = await self._list(prefixes, self._asked_at)
            if (unknown := await self._unknown(wants)) and self._mirror.record.refs:
                wants, unknown = (wants - unknown) | set(listing.names), set()
        named = await self._in_thread(lambda: self._named(wants))
        by_id = (unknown | (wants & self._confirmed)).difference(named)
        # Otherwise each file of a partial clone's checkout would get a ref.
        by_id -= await self._fills.reached(await self._view(), by_id)
        await self._store({**dict.fromkeys(by_id, ()), **named})
        await self._session.confirm(unknown - self._confirmed)
        self._confirmed.update(unknown, named)  # another reader may move their refs at any time

    def _prefixes_for(self, count: int) -> list[bytes]:
        """Returns the refs to list before so many unknown wants are taken for plain ids."""
        mirror = self._mirror
        if mirror.record.refs:
            return [b""]
        rules = rules_for(self._caches.folders.directory, ANONYMOUS, mirror.resource)
        ruled = [r for r in rules if r.pattern and not r.matches(BY_ID + b"0/0")]
        # Several wants are mostly those of a clone whose listing went to another node.
        return [
            *(BRANCHES_AND_TAGS if count > 1 else ()),
            *(start for rule in ruled for start in rule.starts),
        ]

    async def _unknown(self, wants: set[bytes]) -> set[bytes]:
        """Returns the wants that the forge has not shown, and that are not reachable here from any
        object that it has shown.
        """
        unknown = unlisted(wants - self._confirmed, self._listings)
        if stored := await self._fills.stored(await self._view(), unknown):
            self._confirmed |= self._session.last_confirmed(_TIPS_BY_ID_MAX)
            unknown -= await self._fills.reached(await self._selected(), stored)
        return unknown

    def _named(self, wants: set[bytes]) -> dict[bytes, Sequence[bytes]]:
        """Returns the listed wants, with the refs that have these values by the latest listings."""
        named: dict[bytes, Sequence[bytes]] = {}
        for listing in self._listings:
            for oid in wants & listing.names.keys():
                if not named.get(oid):  # thousands of pull requests may share a value
                    names = [name for name in listing.names[oid] if self._is_latest(listing, name)]
                    named[oid] = [n for n in names if n.startswith(BRANCHES_AND_TAGS)] or names[:1]
        return named

    def _is_latest(self, listing: Listing, name: bytes) -> bool:
        """Returns whether `listing` is the newest of the listings that cover the ref."""
        covering = (
            o for o in self._listings if o is listing or o.view.head == name or o.covers(name)
        )
        return next(covering) is listing

    async def _store(self, wants: Wants) -> None:
        """Downloads the wants and sets their refs, or waits for another reader who does."""
        while changes := await self._fills.changes(self._mirror, await self._view(), wants):
            keys, work = (
                {c.new for c in changes},
                functools.partial(CacheWriter.objects, wants=wants),
            )
            if await self._fills.share(self._mirror, self._session, keys, work):
                self._confirmed.update(wants)  # its own fill has asked the forge
                return

    async def _bring_tags(self) -> None:
        """Stores the annotated tags of stored commits, which come along with a fetch."""
        listing = await self._list([_TAGS], self._since)
        view = await self._view()

        def lacking() -> dict[bytes, list[bytes]]:
            tags = listing.view.table.starting_with(_TAGS).tags()
            new = [row for row in tags if view.refs.get(row[0]) != row[1]]
            return {oid: listing.names[oid] for _, oid, end in new if end and end in view.packs}

        tags = await self._in_thread(lacking)
        while tags:
            try:
                await self._store(tags)
                return
            except NotFound:  # the forge has lost one since the listing
                return
            except ObjectRefused as error:  # the client has not asked for this tag by name
                self.warning += f"warning: {error}\n"
                del tags[bytes.fromhex(error.metadata["oid"])]
                refused = self._fills.refusals  # a quota refuses thousands at once
                tags = {oid: tags[oid] for oid in tags if (view.repository_id, oid) not in refused}

    async def _selected(self) -> RepositoryView:
        """Returns a view with only the tips that the forge has listed or sent to this reader."""
        view = await self._view()

        def select() -> RepositoryView:
            kept, rows = view.refs_view().table.tips(), dict[bytes, RefRow]()
            shown = {oid for oid in self._confirmed if oid in kept or oid in view.packs}
            for listing in reversed(self._listings):
                shown |= listing.names.keys() & kept.keys()
                here = (row for row in listing.view.refs if row[1] in shown)
                rows |= {row[0]: row for row in here if self._is_latest(listing, row[0])}
            self._confirmed |= shown  # a later view must reach as much
            return _with_tips(view, rows.values(), shown)

        return await self._in_thread(select)

    async def lfs_files(self, files: Collection[tuple[bytes, int]]) -> dict[bytes, QuorepoError]:
        """Downloads the missing LFS files, and returns an error for each that cannot be served."""
        asked, reasons = [LfsFile(*file) for file in files], dict[LfsFile, str]()
        passed: dict[bytes, QuorepoError] = {}
        url, sizes = self._mirror.url, self._fills.pulls.lfs_imports.files.sizes
        with self._unless_down():
            await self._check()
            served = missing = await self._session.lfs_files(asked)
            while True:
                here = await sizes(await self._view(), [file.oid for file in missing])
                if not (missing := {file for file in missing if file.oid not in here}):
                    break
                if not await self._stores(missing):
                    passed = await self._pass_files(missing)
                    break
                work = functools.partial(CacheWriter.lfs_files, files=missing, reasons=reasons)
                if await self._fills.share(self._mirror, self._session, missing, work):
                    break
            return {
                **{f.oid: NotFound(f"{url} has no such LFS file") for f in set(asked) - served},
                **{file.oid: Unavailable(why) for file, why in reasons.items()},
                **passed,
            }

        # The forge is down, so it is unknown whether it has the files that are not stored.
        here = await sizes(await self._view(), [file.oid for file in asked])
        down = Unavailable(f"the cache does not have this LFS file; {self.warning.strip()}")
        return {file.oid: down for file in asked if file.oid not in here}

    async def _stores(self, files: Collection[LfsFile]) -> bool:
        """Finds space for LFS files. Returns False if the reader is to get them from the forge."""
        if self.stand_in:
            return False
        try:
            await self._fills.space.admit(self._mirror, {file.oid: file.size for file in files})
            await self._fills.pulls.disk.await_space(sum(file.size for file in files))
        except QuotaExceeded, StorageFull:  # or the download names those that do not fit
            return not self._fills.space.may_proxy(self._mirror)
        return True

    async def _pass_files(self, files: Collection[LfsFile]) -> dict[bytes, QuorepoError]:
        links, passed = await self._session.lfs_links(list(files)), dict[bytes, QuorepoError]()
        for file in files:
            passed[file.oid] = error = NoSpace("this cache has no space for the LFS file")
            error.link = links.get(file.oid)
        self._caches.metrics.cache_passed.labels("LFS file").inc(len(files))
        return passed


def _mirrored_prefixes(mirror: Mirror, prefixes: Collection[bytes]) -> Collection[bytes]:
    """Narrows ref prefixes to those that the mirror's ref patterns can match."""
    if not mirror.record.refs:
        return prefixes

    # Two prefixes overlap only if one begins with the other. Their overlap is the longer one.
    starts = [start for pattern in mirror.record.refs for start in prefixes_of(pattern)]
    pairs = (sorted((prefix, start)) for prefix in prefixes for start in starts)
    return {longer for shorter, longer in pairs if longer.startswith(shorter)}


def _with_tips(view: RepositoryView, refs: Collection[RefRow], tips: set[bytes]) -> RepositoryView:
    """Returns a view that has only these refs and tips. Blocks."""
    rows = {row[0]: row for row in refs}
    for oid in tips.difference(row[1] for row in refs):
        rows[BY_ID + oid.hex().encode()] = BY_ID + oid.hex().encode(), oid, None
    return SelectedView(view, sorted(rows.values()))
