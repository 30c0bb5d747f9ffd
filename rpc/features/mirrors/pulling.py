"""Runs a pull mirror once: lists the source's refs, fetches what is new, and updates our refs.

Every change expects the value that the run's view had, and the mirror is confirmed after that view
was taken. So no run can overwrite a push that came after the mirror's removal.
"""

import dataclasses
import hashlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial

from cachetools import LRUCache

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.config.sections import ImportsSection, NodeSection
from quorepo.rpc.edge.access.ref_patterns import prefixes_of
from quorepo.rpc.edge.access.ref_rules import rules_for
from quorepo.rpc.edge.audit.auditor import AuditedRequest
from quorepo.rpc.edge.core_client.batches import non_inline_packs
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S, Core
from quorepo.rpc.edge.core_client.rejections import check_result
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Origin, Origins
from quorepo.rpc.edge.request.record import Change, RefChange
from quorepo.rpc.edge.request.request_context import current_request
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.edge.request.slots import PushSlots
from quorepo.rpc.edge.request.uploads import Upload
from quorepo.rpc.edge.writes.new_repositories import Content, NewRepositories
from quorepo.rpc.edge.writes.push_checks import early_refusals
from quorepo.rpc.edge.writes.ref_parts import EntryLimit
from quorepo.rpc.edge.writes.repository_rules import RepositoryRules, head_command
from quorepo.rpc.edge.writes.rule_checks import RefsRefused, RuleChecker
from quorepo.rpc.edge.writes.transactions import Transactions, TransactionSeries, refusal_reasons
from quorepo.rpc.edge.writes.verification import Target, Verification, Verified, Verifier
from quorepo.rpc.features.imports.fetching import (
    SendRequest,
    Source,
    SourceFailed,
    SourceNotAllowed,
    SpareProcesses,
    fetch_chosen,
    source_process,
)
from quorepo.rpc.features.imports.lfs_import import LfsImport, LfsImports, LfsOutcome
from quorepo.rpc.features.mirrors.authorizer import MirrorAuthorizer
from quorepo.rpc.features.mirrors.records import (
    HEAD,
    TEXT_CHARACTERS_MAX,
    UNCOUNTED,
    Behind,
    Mirror,
    MirrorOutcome,
    OwnRefs,
)
from quorepo.rpc.features.mirrors.refusals import Refusals, SearchBudget, bisect, explain
from quorepo.storage.disk.disk_space import DiskReserve
from quorepo.storage.errors import CorruptPack, LimitExceeded, QuorepoError, Unavailable
from quorepo.storage.history.history_source import History
from quorepo.storage.limits import StorageLimits
from quorepo.storage.processes.logs import fields

log = logging.getLogger(__name__)

_DIVERGED = "has diverged from the source"
_ORPHANED = "has diverged, and the source has deleted it since"
_HAVES_MAX = 5000  # tips that are sent to the source as haves
_KEPT_MAX = 1000  # names in the replicated state
# After a forced push the source may have forgotten our tip, so ancestors are sent too.
_HAVE_DEPTHS, _BRANCHES_WALKED_MAX = (1, 2, 4, 8, 16, 32, 64, 128, 256), 20
_COMMIT = 1  # the type of an object in a pack
_MIRRORS_REMEMBERED_MAX = 100_000

Note = Callable[..., Awaitable[None]]  # stores the fields of `State` that its keywords name


class _FilesFailed(QuorepoError):
    """Raised when LFS files could not be downloaded, although the source may have them."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Attempt:
    """The result of trying a batch of changes with one download."""

    changes: list[RefChange]  # with the source's latest values
    suspects: set[bytes]  # the refs that may be the cause if the download is refused
    fault: QuorepoError | None = None  # why it was refused as a whole


@dataclasses.dataclass(eq=False, repr=False)
class PullRuns:
    """Runs pull mirrors, which fetch from another git server and update the refs here."""

    core: Core
    disk: DiskReserve
    lfs_imports: LfsImports
    new_repositories: NewRepositories
    authorizer: MirrorAuthorizer
    push_slots: PushSlots
    reads: Reads
    repository_rules: RepositoryRules
    entry_limit: EntryLimit
    rule_checker: RuleChecker
    transactions: Transactions
    verifier: Verifier
    origins: Origins
    config: ImportsSection
    limits: StorageLimits
    node: NodeSection

    def __post_init__(self) -> None:
        # By repository, so that a ref which stays diverged is not fetched at every run.
        self.diverged: dict[str, set[RefChange]] = {}
        self._refusals: LRUCache[str, Refusals] = LRUCache(_MIRRORS_REMEMBERED_MAX)
        self.spares = SpareProcesses()  # the runner kills the idle ones

    async def create(
        self, path: str, source: Source, origin: Origin, *, for_reader: bool = False
    ) -> None:
        """Creates an empty repository for a pull mirror, with the remote's object format and
        default branch.
        """
        await self.authorizer.require_outbound(learner_may=for_reader)
        spares = self.spares if for_reader else None
        async with source_process(
            source, self.config, self.node.proxy_url, "; nothing was made", spares
        ) as ask:
            found = await fetch_chosen(ask, [b"refs/heads/"], self.limits.refs_per_push_max)
        content = Content(found.object_format, [], found.head)
        await self.new_repositories.make_empty(
            path, content, origin, source_has_refs=bool(found.refs)
        )

    async def run(
        self, mirror: Mirror, view: RepositoryView, identity: Identity, note: Note
    ) -> MirrorOutcome:
        """Updates a mirror from its source. After a QuorepoError, refs that were set stay set.

        `note` stores what the next run must know even if this one never ends.
        """
        mirror.source.check(self.config)
        rules = rules_for(self.authorizer.directory, identity, mirror.resource)
        terms = mirror.version, mirror.path, self.verifier.fsck.digest, rules
        is_sync = mirror.asked > mirror.state.answered and not mirror.record.inherits
        refusals = self._refusals.get(view.repository_id)
        if refusals is None or refusals.terms != terms or is_sync:
            refusals = self._refusals[view.repository_id] = Refusals(terms)
        return await _Pull(self, mirror, view, identity, note, refusals).run()


class _Pull:
    """One run of a pull mirror: it fetches from the source, verifies, and updates the refs.

    A source may have hundreds of thousands of refs, so passes over all of them run in threads.
    """

    def __init__(
        self,
        parts: PullRuns,
        mirror: Mirror,
        view: RepositoryView,
        identity: Identity,
        note: Note,
        refusals: Refusals,
    ) -> None:
        self._parts, self._mirror, self._view, self._identity = parts, mirror, view, identity
        self._target = Target(view.path, view, view.object_format)
        self._visible: dict[bytes, bytes] = {}
        self._left: dict[bytes, str] = {}
        self._diverged: set[RefChange] = set()
        self._unsettled: set[bytes] = set()  # deleted at the source during this run
        self._note, self._refusals = note, refusals
        self._starts = [start for one in mirror.record.patterns for start in prefixes_of(one)]
        self._theirs: dict[bytes, bytes] = {}  # the source's refs that the mirror chooses
        self._their_head = b""
        self._received = 0  # bytes of the last download
        self._last_refusal = ""
        self._may_lack_files = bool(mirror.state.loss) or mirror.state.is_partial
        self._may_be_replaced = False  # the source, by a repository with another history
        self._writer = MirrorWriter(parts, mirror, identity)
        self._in_thread = parts.reads.states.in_thread

    async def run(self) -> MirrorOutcome:
        """Updates the refs and HEAD, and returns what changed and what was skipped."""
        mirror, in_thread = self._mirror, self._in_thread

        await self._use(self._view)
        before = self._visible
        if before and not mirror.state.success_ms:  # as after an import, or another mirror
            self._may_lack_files = True

        self._theirs = await self._list()

        # Noted before any ref is set. If this run ends early, the next one would otherwise take
        # the copied refs for local work.
        is_empty = not await in_thread(lambda: any(map(mirror.matches, before)))
        if is_empty and OwnRefs.of(mirror.state.kept) is not OwnRefs.NONE:
            await self._note(kept=())

        # Under such a rule, HEAD could no longer follow once the first refs had decided it.
        rules = rules_for(self._parts.authorizer.directory, self._identity, mirror.resource)
        if not self._view.refs and any(rule.follows_default for rule in rules):
            await self._follow_head(self._their_head, self._theirs)

        changes, kept = await in_thread(lambda: self._compare(self._theirs))
        first, last = _defer_head_deletion(changes, self._view.head)
        possible = await in_thread(lambda: self._possible(first, None))
        await self._take_all(possible)
        if mirror.record.inherits and is_empty and self._left and not self._writer.changed:
            raise SourceFailed(next(iter(self._left.values())))  # or clones would be empty

        head = await self._follow_head(self._their_head, self._theirs)
        last = self._possible(last, head)
        if last:
            await self._apply(last, None)

        return await self._finish(before, kept, head)

    async def _finish(
        self, before: Mapping[bytes, bytes], kept: set[bytes], head: bytes
    ) -> MirrorOutcome:
        """Remembers the diverged refs, downloads missing LFS files, and returns the outcome.

        `before` has the refs at the run's start. `kept` names those that stay although the source
        lacks them.
        """
        parts, mirror = self._parts, self._mirror

        parts.diverged[mirror.repository_id] = self._diverged
        orphaned = kept.intersection(mirror.state.diverged)
        self._left |= dict.fromkeys(orphaned, _ORPHANED)
        diverged = orphaned | {change.name for change in self._diverged}

        # A ref that this run did not update may still hold local work.
        skipped = {*self._left, *self._unsettled}.intersection(before)
        own = kept | diverged | self._maybe_own(skipped)

        lacking, loss = await self._bring_older_files() if self._may_lack_files else ("", b"")
        unmatched = await self._in_thread(lambda: mirror.unmatched(self._theirs))

        return MirrorOutcome(
            changed=self._writer.changed,
            left_alone=self._left,
            kept=tuple(sorted(own)) if len(own) <= _KEPT_MAX else None,
            warning="; ".join(filter(None, (lacking, unmatched))),
            loss=loss,
            diverged=tuple(sorted(diverged)[:_KEPT_MAX]),
            behind=self._behind(head),
        )

    def _behind(self, head: bytes) -> Behind | None:
        if not (self._left and self._mirror.record.inherits):
            return None
        values = {name: self._theirs.get(name, b"") for name in self._left if name in self._visible}
        if self._left.keys() & {HEAD, head, self._their_head}:
            values[HEAD] = self._theirs.get(self._their_head, b"")
        return Behind(values) if len(values) <= _KEPT_MAX else None

    async def _use(self, view: RepositoryView) -> None:
        parts = self._parts
        if view.repository_id != self._mirror.repository_id:
            raise Unavailable("the repository was renamed meanwhile")
        view = view.in_format(self._view.object_format)
        self._view, self._target = view, Target(view.path, view, view.object_format)
        self._visible = await self._in_thread(
            lambda: dict(parts.new_repositories.visible(list(view.refs.items())))
        )

    def _process(self) -> AbstractAsyncContextManager[SendRequest]:
        parts = self._parts
        return source_process(self._source(), parts.config, parts.node.proxy_url, "", parts.spares)

    async def _list(self) -> dict[bytes, bytes]:
        """Returns the source's refs that the mirror chooses."""
        parts, view, ours = self._parts, self._view, self._visible
        async with self._process() as ask:
            source = await fetch_chosen(ask, self._starts, parts.limits.refs_per_push_max)
        self._their_head = source.head
        theirs = await self._in_thread(lambda: self._chosen(source.refs))
        if not theirs and any(map(self._mirror.matches, ours)):
            raise SourceFailed("the source shows none of the mirror's refs; nothing was deleted")
        if view.row.is_undecided:
            self._view = view.in_format(source.object_format)
            await self._use(self._view)
        elif theirs and source.object_format != view.object_format:
            raise SourceFailed(
                f"the source has the object format {source.object_format.value}, and the "
                f"repository {view.object_format.value}"
            )
        self._may_be_replaced = await self._in_thread(lambda: self._is_suspicious(theirs))
        return theirs

    def _chosen(self, refs: list[tuple[bytes, bytes]]) -> dict[bytes, bytes]:
        """Returns the refs that match the mirror's patterns and are not hidden."""
        visible = self._parts.new_repositories.visible(refs)
        return {name: oid for name, oid in visible if self._mirror.matches(name)}

    async def _take_all(self, changes: list[RefChange]) -> None:
        """Applies the changes, in several downloads if a refused ref makes the first fail."""
        budget, changed = SearchBudget(len(changes)), self._writer.changed
        batches = await self._in_thread(lambda: self._due_batches(changes))
        while batches:
            batch = batches.pop(0)
            if budget.is_spent and all(change.name in self._left for change in batch):
                continue
            if changed != self._writer.changed:  # so that no object comes twice
                changed = self._writer.changed
                await self._use(await self._parts.reads.open(self._view.path))
            batches[:0] = filter(None, await self._take(batch, budget))

    def _due_batches(self, changes: list[RefChange]) -> list[list[RefChange]]:
        """Returns the downloads to try now, and notes the changes that were refused before."""
        batches = self._refusals.batches(changes)
        for change in changes:
            if reason := self._refusals.reason(change):
                self._left[change.name] = self._last_refusal = reason
        if batches and self._may_be_replaced:  # any of them may prove the common history
            return [[change for batch in batches for change in batch]]
        return batches

    async def _take(self, batch: list[RefChange], budget: SearchBudget) -> list[list[RefChange]]:
        """Tries the changes with one download. Returns the smaller batches to try instead."""
        began = time.monotonic()
        attempt = await self._attempt(batch)
        seconds = time.monotonic() - began
        return await self._in_thread(lambda: self._record_refusals(attempt, seconds, budget))

    def _record_refusals(
        self, attempt: _Attempt, seconds: float, budget: SearchBudget
    ) -> list[list[RefChange]]:
        """Remembers the refs that an attempt has refused, and returns the batches to try next."""
        changes = [change for change in attempt.changes if change not in self._diverged]
        suspects = [change for change in changes if change.name in attempt.suspects]
        reasons = self._reasons(suspects, attempt.fault)

        others = []
        if attempt.fault:  # it has also stopped the changes that cannot have caused it
            others = [change for change in changes if change.name not in attempt.suspects]

        # Quotas and callbacks check a whole pack too, so one ref may be the cause of all refusals.
        if reasons and len(reasons) == len(suspects):
            self._last_refusal = reasons[suspects[0]]
            is_head = attempt.suspects == {self._their_head}
            budget.spend(self._received, seconds, is_head=is_head)
            if len(suspects) > 1 and not budget.is_spent:
                self._reopen(suspects)
                first, rest = bisect(suspects, lambda change: change.name == self._their_head)
                return [others + first, rest]

        self._refusals.add(reasons, attempt.fault)
        self._left |= {change.name: reason for change, reason in reasons.items()}
        return [others]

    async def _attempt(self, batch: list[RefChange]) -> _Attempt:
        """Downloads and applies the changes. Raises the errors for which no ref is to blame."""
        parts = self._parts
        self._reopen(batch)
        self._received = 0

        batch = await self._in_thread(partial(self._outstanding, batch))
        wanted = await self._in_thread(partial(self._needing_objects, batch))

        try:
            async with Upload(parts.reads.states.layout(self._view.group), parts.disk) as upload:
                has_pack = bool(wanted) and await self._download(wanted, upload)
                # The download may have brought later values.
                batch = await self._in_thread(partial(self._outstanding, batch))
                if batch:
                    await self._apply(batch, upload if has_pack else None)
        except (CorruptPack, LimitExceeded, _FilesFailed) as fault:
            downloaded = set(wanted).intersection(change.name for change in batch)
            suspects = downloaded or {change.name for change in batch if change.new}
            if not suspects or fault.metadata.get("limit") == "imports.timeout_s":
                raise
            return _Attempt(batch, suspects, fault)
        return _Attempt(batch, set(wanted))

    def _needing_objects(self, changes: list[RefChange]) -> list[bytes]:
        """Returns the sorted names of the refs whose new value is no tip here."""
        tips = set(self._visible.values())
        return sorted(change.name for change in changes if change.new and change.new not in tips)

    def _reasons(
        self, suspects: list[RefChange], fault: QuorepoError | None
    ) -> dict[RefChange, str]:
        """Returns why each refused suspect was refused. A download's fault refuses them all."""
        if fault:
            return dict.fromkeys(suspects, explain(fault, len(suspects)))
        return {change: self._left[change.name] for change in suspects if change.name in self._left}

    def _reopen(self, changes: list[RefChange]) -> None:
        for change in changes:
            self._left.pop(change.name, None)

    def _outstanding(self, changes: list[RefChange]) -> list[RefChange]:
        """Updates the changes to the source's latest values, and drops those without effect."""
        latest = (RefChange(c.name, self._theirs.get(c.name), c.expected) for c in changes)
        return [change for change in latest if change.new != self._visible.get(change.name)]

    async def _download(self, wanted: list[bytes], upload: Upload) -> bool:
        """Fetches the objects that these refs need. Returns whether there are any."""
        parts, view, ours = self._parts, self._view, self._visible

        def on_progress(received: int, _objects: int) -> None:
            self._received = received
            self._check_disk()

        parts.transactions.backlog.check()
        haves = await self._in_thread(lambda: haves_of(view, ours, wanted))
        await parts.authorizer.identity(self._mirror)
        refs_max = parts.limits.refs_per_push_max
        async with self._process() as ask:
            source = await fetch_chosen(
                ask, self._starts, refs_max, wanted, haves, upload.path, on_progress
            )
        self._their_head, self._received = source.head, source.received
        await self._in_thread(lambda: self._take_later_values(wanted, dict(source.refs)))
        self._may_be_replaced |= await self._in_thread(lambda: self._is_suspicious(self._theirs))
        return bool(source.objects)

    def _take_later_values(self, wanted: list[bytes], later: Mapping[bytes, bytes]) -> None:
        """Replaces the listed values with those in the pack: the source may have moved since."""
        self._unsettled |= set(wanted) - later.keys()
        for name in wanted:
            if (oid := later.get(name) or self._visible.get(name)) is None:
                self._theirs.pop(name, None)
            else:
                self._theirs[name] = oid

    def _is_suspicious(self, theirs: Mapping[bytes, bytes]) -> bool:
        """Returns whether the run would delete refs although both sides have no tip in common."""
        if self._mirror.overwrite or not set(theirs.values()).isdisjoint(self._visible.values()):
            return False
        gone = self._gone(theirs)
        return gone != self._maybe_own(gone)

    def _gone(self, theirs: Mapping[bytes, bytes]) -> set[bytes]:
        return {n for n in self._visible if n not in theirs and self._mirror.matches(n)}

    async def _require_same_history(self, changes: Sequence[RefChange], verified: Verified) -> None:
        """Raises SourceFailed if the source shares no history with the repository.

        No ref may come from such a source: the next run would take it for common history.
        """
        tips, ours = [one.new for one in changes if one.new], list(set(self._visible.values()))
        checker = self._parts.rule_checker
        if not await checker.shares_history(self._view, tips, ours, verified.packs):
            if self._last_refusal:  # the refused refs may be the common history
                raise SourceFailed(self._last_refusal)
            raise SourceFailed(
                "the source shares no history with the repository",
                unchanged=True,
                next_step="restore the source; or drop the history here, and on push mirrors, "
                "with `quorepo mirror resume PATH URL --overwrite`",
            )
        self._may_be_replaced = False

    def _source(self) -> Source:
        """The source with the present credential, which may be newer than the run."""
        return self._parts.authorizer.current(self._mirror).source

    def _check_disk(self, *_progress: int) -> None:
        self._parts.disk.check_new()

    def _known_diverged(self) -> set[RefChange]:
        known = self._parts.diverged.get(self._view.repository_id, set())
        return set() if self._mirror.overwrite or self._may_be_replaced else known

    def _compare(self, theirs: Mapping[bytes, bytes]) -> tuple[list[RefChange], set[bytes]]:
        """The changes, deletions first, and the refs that stay though the source lacks them."""
        ours, known, gone = self._visible, self._known_diverged(), self._gone(theirs)
        kept = self._maybe_own(gone)
        changes = [RefChange(name, None, ours[name]) for name in sorted(gone - kept)]
        for name, oid in theirs.items():
            if (change := RefChange(name, oid, ours.get(name))) in known:
                self._leave_diverged(change)
            elif oid != change.expected:
                changes.append(change)
        return changes, kept

    def _maybe_own(self, names: set[bytes]) -> set[bytes]:
        """Returns the `names` to keep, because no run has found them equal to the source's."""
        if self._mirror.overwrite:
            return set()
        kept = self._mirror.state.kept
        return names if OwnRefs.of(kept) is OwnRefs.UNKNOWN else names.intersection(kept or ())

    def _leave_diverged(self, change: RefChange) -> None:
        self._left[change.name] = _DIVERGED
        self._diverged.add(change)

    def _possible(self, changes: list[RefChange], head: bytes | None) -> list[RefChange]:
        view = self._view
        refused = early_refusals(changes, view.refs, head, view.object_format, self._parts.limits)
        self._left |= {changes[position].name: why for position, why in refused.items()}
        return [change for change in changes if change.name not in self._left]

    async def _apply(self, changes: list[RefChange], upload: Upload | None) -> None:
        """Verifies and commits the changes. Each step adds the refs that it refuses to `_left`."""
        parts, view = self._parts, self._view
        verification = parts.verifier.begin(changes, lambda _text: None)

        async with parts.push_slots.take():
            if upload is None:
                verified = await verification.verify(self._target)
            else:
                verified = await verification.verify_upload(self._target, upload.path, self._left)
            changes = [change for change in changes if change.name not in self._left]

            if self._may_be_replaced:
                await self._require_same_history(changes, verified)

            if not self._mirror.overwrite:
                forced = await parts.rule_checker.forced(view, changes, verified.packs)
                for change in changes:
                    if change.name in forced:
                        self._leave_diverged(change)

        changes = [change for change in changes if change.name not in self._left]
        if not changes:
            return

        tips = [change.new for change in changes if change.new]
        files = await self._bring_files(view, verified, tips, list(set(self._visible.values())))
        if files.missing():
            # Noted before the refs move, so that the next run looks for the files even if this
            # one ends early.
            self._may_lack_files = True
            await self._note(warning=files.outcome.warning[:TEXT_CHARACTERS_MAX], loss=UNCOUNTED)

        verified = dataclasses.replace(verified, lost_lfs_files=files.missing())
        self._left |= await self._writer.commit(verified, verification, changes)

    async def _bring_files(
        self, view: RepositoryView, verified: Verified, tips: list[bytes], accepted: list[bytes]
    ) -> LfsImport:
        """Copies the LFS files of the new history, except those that the source lacks."""
        parts = self._parts
        files = LfsImport(
            parts.lfs_imports, view.path, self._identity.user, self._source(), True,
            LfsOutcome(), self._check_disk, may_be_lost=True,
        )  # fmt: skip
        if tips and await files.find_files(verified, tips, accepted):
            await parts.authorizer.identity(self._mirror)
            try:
                await files.add_to(view)
            except (SourceFailed, SourceNotAllowed) as error:
                if isinstance(error, SourceFailed) and error.wait_s:
                    raise
                raise _FilesFailed(str(error)) from error
        return files

    async def _bring_older_files(self) -> tuple[str, bytes]:
        """Downloads the LFS files that older commits lack. Returns the warning and the loss."""
        parts, mirror = self._parts, self._mirror
        view = await parts.reads.open(self._view.path)
        if view.repository_id != mirror.repository_id:
            raise Unavailable("the repository was renamed meanwhile")

        def tips() -> list[bytes]:
            return list(self._chosen(list(view.refs.items())).values())

        stored = Verified(Target(view.path, view, view.object_format))
        try:
            files = await self._bring_files(view, stored, await self._in_thread(tips), [])
        except _FilesFailed as error:  # the refs are up to date all the same
            return str(error), UNCOUNTED
        loss = hashlib.sha256(b"".join(sorted(files.missing()))).digest()
        if not files.missing() or loss == mirror.record.accepted_loss:
            return "", b""
        log_fields = fields(path=view.path, warning=files.outcome.warning)
        log.warning("a mirror's source lacks LFS files", extra=log_fields)
        return files.outcome.warning, loss

    async def _follow_head(self, head: bytes, theirs: Mapping[bytes, bytes]) -> bytes:
        """Points HEAD at the source's default branch, if that is here. Returns HEAD's branch."""
        if head not in theirs:
            return self._view.head
        head, refused = await self._writer.follow_head(self._view, head)
        self._left |= refused
        return head


@dataclasses.dataclass(eq=False, repr=False)
class MirrorWriter:
    """Updates a pull mirror's refs and HEAD with its owner's rights, and checks before each write
    that the mirror may still run.
    """

    parts: PullRuns
    mirror: Mirror
    identity: Identity
    changed: int = 0  # refs

    async def commit(
        self, verified: Verified, verification: Verification, changes: Sequence[RefChange]
    ) -> dict[bytes, str]:
        """Replicates the packs that a pull mirror downloaded and updates its refs, and returns the
        reason for each refused ref.
        """
        parts, reasons = self.parts, dict[bytes, str]()
        origin = parts.origins.new(self.identity.user)
        series = TransactionSeries(await parts.transactions.reserve_path(verified.target, origin))
        for pack in non_inline_packs(verified.packs):
            await parts.transactions.replicate(series.reservation, pack)
        for part in parts.entry_limit.parts(changes):
            await parts.authorizer.identity(self.mirror)
            with self._record() as record:
                result = await parts.transactions.commit(
                    verified,
                    part,
                    atomic=False,
                    origin=parts.origins.new(self.identity.user),
                    verify=verification.verify,
                    series=series,
                    any_names=True,
                )
                refused = refusal_reasons(result, part, verified.target.object_format)
                record.decided(part, refused)
            reasons |= {part[position].name: why for position, why in refused.items()}
            self.changed += len(part) - len(refused)
        return reasons

    async def follow_head(
        self, before: RepositoryView, head: bytes
    ) -> tuple[bytes, Mapping[bytes, str]]:
        """Points HEAD at the branch `head`, if the repository has it, or has no refs yet.

        Returns HEAD's branch, and any refusal.
        """
        parts = self.parts
        if head == before.head or not head.startswith(b"refs/heads/"):
            return before.head, {}
        view = await parts.reads.open(before.path)
        await parts.authorizer.identity(self.mirror)
        is_missing = bool(view.refs) and head not in view.refs
        if view.repository_id != before.repository_id or is_missing or head == view.head:
            return view.head, {}
        change = log_pb2.SetHead(
            repository_id=view.repository_id,
            branch=head,
            expected_branch=view.head,
            expected_detached_oid=view.row.detached_head or b"",
        )
        try:
            with self._record() as record:
                record.details["head"] = head.decode(errors="backslashreplace")
                origin = parts.origins.new(self.identity.user)
                await parts.repository_rules.ask_about_head(origin, view, change)
                parts.repository_rules.check_head(view, change)
                command = head_command(origin, change)
                check_result(await parts.core.propose(view.group, command, PROPOSE_TIMEOUT_S))
        except RefsRefused as error:
            return view.head, error.reasons
        self.changed += 1
        return head, {}

    def _record(self) -> Change:
        """Returns the record for the node's log. A refusal goes into the audit too."""
        record = Change("mirror pull", "mirror", "")
        record.identity, record.path = self.identity, self.mirror.path
        if isinstance(ctx := current_request(), AuditedRequest):
            record.on_end = ctx.note_change
        return record


def haves_of(
    view: RepositoryView, ours: Mapping[bytes, bytes], wanted: Sequence[bytes]
) -> list[bytes]:
    """Returns the `have` ids to send to a source when fetching the `wanted` refs. Blocks."""
    nearest = [ours[name] for name in (view.head, *wanted) if name in ours]
    tips = [*nearest, *ours.values()]
    return list(dict.fromkeys([*_ancestors(view, nearest or tips), *tips]))[:_HAVES_MAX]


def _defer_head_deletion(
    changes: list[RefChange], head: bytes
) -> tuple[list[RefChange], list[RefChange]]:
    """Splits the changes into those before and those after HEAD follows the source.

    The default branch is deleted only when HEAD has left it, unless it is in a new ref's way.
    """
    deletion = [change for change in changes if change.new is None and change.name == head]
    if not deletion or any(_collide(head, change.name) for change in changes if change.new):
        return changes, []
    return [change for change in changes if change.name != head], deletion


def _collide(one: bytes, other: bytes) -> bool:
    return one.startswith(other + b"/") or other.startswith(one + b"/")


def _ancestors(view: RepositoryView, tips: Sequence[bytes]) -> Iterator[bytes]:
    """Some first parents of the first tips, at growing distances."""
    for oid in list(dict.fromkeys(tips))[:_BRANCHES_WALKED_MAX]:
        if view.packs.object_type(oid) != _COMMIT:
            continue
        history, commit = History(view.packs), oid
        for depth in range(1, _HAVE_DEPTHS[-1] + 1):
            if not (parents := history.parents_of(commit)):
                break
            commit = parents[0]
            if depth in _HAVE_DEPTHS:
                yield commit
