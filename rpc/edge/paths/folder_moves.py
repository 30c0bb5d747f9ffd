"""Moves a folder with its repositories and settings, so that no repository is ever less protected.

One log entry cannot do that: it would be unbounded, and the history has one row for each entry. So
a move has three stages, and the directory stores which one it is in:

    copying   the target gets the rules, callbacks and grants; webhooks and bindings cover both
    moving    each repository is renamed, while both folders have equal settings
    clearing  the source loses the grants that admit somebody, while it is empty

The source keeps what restricts, because an import or a first push may still end there.

Each round computes its steps from the state, so any node continues a move that was interrupted.
Apply refuses a step that belongs to another stage (cluster/state/machine/lookups/folder_moves.py).
"""

import asyncio
import collections
import contextlib
import dataclasses
import itertools
import time
from collections.abc import AsyncGenerator, Awaitable, Iterable, Iterator

from quorepo.cluster.groups import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.cluster.state.lookups.folders import first_restorable_path, repository_policies
from quorepo.cluster.state.lookups.listings import living
from quorepo.cluster.state.lookups.usage import files_of
from quorepo.cluster.state.machine.lookups.access import GrantRow, grants_on
from quorepo.cluster.state.machine.lookups.folder_moves import overlap, unfinished_moves
from quorepo.cluster.state.machine.schema.paths import is_temporary
from quorepo.cluster.state.machine.schema.policy_kinds import (
    BINDING,
    CALLBACK,
    FOLDER_MOVE,
    MIRROR,
    RULE,
    WEBHOOK,
)
from quorepo.cluster.state.rows import PathRow
from quorepo.internal.v1.access_pb2 import ChangeAccess, FolderMove, MoveCondition, SetPolicy
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.former_paths import moved_from
from quorepo.rpc.edge.access.grants import subjects_of, widest_administered
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.mirror_records import folder_of
from quorepo.rpc.edge.access.path_limits import listed_rule, may_change
from quorepo.rpc.edge.callbacks.records import Callback
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S, Core
from quorepo.rpc.edge.core_client.rejections import Overtaken
from quorepo.rpc.edge.events.event_cursors import newest_cursor
from quorepo.rpc.edge.paths.review import Effects, PathReviews, bounded
from quorepo.rpc.edge.paths.settings import (
    GRANT,
    PathChange,
    Setting,
    admitting,
    bindings_into,
    settings_in,
)
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Origin, Step
from quorepo.rpc.edge.request.request_context import required_request
from quorepo.rpc.edge.request.rights import Identity, Resource, normalize_scope
from quorepo.rpc.edge.writes.quotas import Quotas
from quorepo.rpc.edge.writes.repository_paths import Repositories
from quorepo.rpc.edge.writes.repository_rules import RepositoryRules
from quorepo.rpc.edge.writes.reservations import Reservation
from quorepo.storage.errors import (
    AlreadyExists,
    InvalidArgument,
    MoveUnfinished,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    QuorepoError,
    Rejected,
    Unavailable,
)
from quorepo.storage.names import last_argument, names_a_folder, normalize_path
from quorepo.v1.repository_pb2 import RenameRepositoryRequest, RenameRepositoryResponse

_AT_ONCE = 50  # log entries; a change of a setting is noticed between two such batches
_PAGE = 1000
_ROUNDS_MAX = 25  # five suffice unless others change the folders
_BOTH_HALVES_S = 2.0  # how long a difference may be a revocation on its way to the other half
_BOTH_HALVES_POLL_S = 0.1
_TURN_LEVEL = 18  # apply replaces a move's record by that of its reverse


class _Outdated(Exception):
    """Raised when the state has changed since a round began."""


@dataclasses.dataclass
class _Run:
    """One request's work on a move."""

    request: RenameRepositoryRequest
    origin: Origin
    folders: PathChange
    stored: FolderMove  # as last read: this move, its reverse, or this move without a stage
    stage: FolderMove.Stage.ValueType = FolderMove.STAGE_COPYING  # to continue or to begin with
    old: list[Setting] = dataclasses.field(default_factory=list)
    new: list[Setting] = dataclasses.field(default_factory=list)
    read_index: int = 0  # of the directory, before those settings were read
    endings: Iterator[int] = dataclasses.field(default_factory=itertools.count)  # numbers attempts
    warnings: list[str] = dataclasses.field(default_factory=list)
    has_begun: bool = False
    administers_source: bool = False  # at any time of this request

    @property
    def is_stored(self) -> bool:
        """Whether the directory has this move, rather than none or its reverse."""
        return bool(self.stored.stage) and self.stored.source == self.folders.source


@dataclasses.dataclass(eq=False, repr=False)
class FolderMoves:
    """Serves `RenameRepository` for folders. Lives in the edge's event loop."""

    access_changes: AccessChanges
    core: Core
    directory: Directory
    guard: Guard
    quotas: Quotas
    reads: Reads
    repositories: Repositories
    repository_rules: RepositoryRules
    reviews: PathReviews

    async def is_folder_request(self, request: RenameRepositoryRequest, origin: Origin) -> bool:
        """Returns whether a rename request refers to a folder rather than a repository.

        Programs may rely on final slashes being ignored. So `team/app/` stays a repository, unless
        the caller administers a folder of that name that has repositories.
        """
        if not (names_a_folder(request.path) and names_a_folder(request.new_path)):
            return False
        folder = await self.guard.named(request.path, with_storage=True)
        for own in await self.reads.results.own(origin, Step.RENAME):
            return own.result.HasField("access")
        if folder.path == "/":
            return True

        repository = self.guard.as_seen(_caller(), await self.guard.named(folder.path[:-1]))
        if not repository.repository_id:
            return True
        moves = await self.directory.many_rows(unfinished_moves)
        is_moving = any(folder.path in (one.source, one.target) for one in moves)
        return is_moving or await self.has_repositories(folder)

    async def has_repositories(self, folder: Resource) -> bool:
        """Returns whether the caller administers a folder, and that folder contains a
        repository.
        """
        return self.guard.administers(_caller(), folder) and bool(await self._page(folder.path))

    async def move(
        self, request: RenameRepositoryRequest, origin: Origin
    ) -> RenameRepositoryResponse:
        """Moves a folder with its repositories and settings to a new path, resumes an interrupted
        move, or turns one around; a dry run only checks it.

        An error says whether the move has begun.
        """
        folders = _checked_folders(request)
        await self.guard.administered(_caller(), folders.target, with_storage=True)
        run = _Run(request, origin, folders, FolderMove())

        if request.dry_run:
            return await self._preview(run)
        if not await self.reads.results.own(origin, Step.RENAME):
            try:
                await self._finish(run)
            except QuorepoError as error:
                if not run.has_begun or isinstance(error, MoveUnfinished):
                    raise
                raise await self._unfinished(run, error) from error

        try:
            return await self._response(run, [folders.target])
        except Unavailable as error:
            message = f"the folder was moved, but could not be listed ({error.message})"
            raise OutcomeUnknown(message, next_step="retry with the same request id") from error

    async def _preview(self, run: _Run) -> RenameRepositoryResponse:
        await self._read(run)
        await self._check_all(run)
        response = await self._response(run, [run.folders.source, run.folders.target])
        response.settings.extend(await self._counted_settings(run))
        return response

    async def _response(self, run: _Run, folders: list[str]) -> RenameRepositoryResponse:
        response = RenameRepositoryResponse(path=run.folders.target)
        for folder in folders:
            async for page in self._living(folder):
                response.repository_count += len(page)
        response.warnings.extend(run.warnings)
        return response

    async def _counted_settings(self, run: _Run) -> list[str]:
        counts = collections.Counter(one.kind for one in run.old)
        if self.guard.may(_caller(), "admin"):
            counts[BINDING] = len(await self.directory.many_rows(bindings_into, run.folders.source))
        return [f"{n} {kind}{'s' * (n > 1)}" for kind, n in sorted(counts.items()) if n]

    async def _finish(self, run: _Run) -> None:
        """Runs the remaining stages, and starts again from the state after a concurrent change."""
        for _round in range(_ROUNDS_MAX):
            await self._read(run)
            if run.has_begun and not run.is_stored:
                if run.stored.stage or await self._page(run.folders.source):
                    raise MoveUnfinished(
                        f"another request has turned the move of {run.folders.source!r} around, "
                        "or that folder is in use again",
                        next_step="see `quorepo repo list` for both folders",
                    )
                return  # a concurrent request has finished it

            with contextlib.suppress(_Outdated):
                if not run.is_stored:
                    await self._begin(run)
                elif run.stage == FolderMove.STAGE_COPYING:
                    await self._copy(run)
                elif run.stage == FolderMove.STAGE_MOVING:
                    await self._move_contents(run)
                    await self._enter(run, FolderMove.STAGE_CLEARING, source_is_empty=True)
                else:
                    await self._clear(run)
                    return
        raise Unavailable(
            f"{run.folders.source!r} keeps getting new repositories or settings",
            next_step="try again when it is quieter",
        )

    async def _unfinished(self, run: _Run, error: QuorepoError) -> QuorepoError:
        """Returns the error for an interrupted move, which must not claim that nothing was changed.
        It names a repository that has not moved.
        """
        source, target = run.folders.source, run.folders.target
        message = f"the move of {source!r} to {target!r} is unfinished: {error.message}"
        with contextlib.suppress(Unavailable):
            for row in await self._page(source) if run.administers_source else ():
                message += f"; {row.path!r} has not moved"

        step = "repeat the command to continue, or swap its paths to move back"
        if isinstance(error, Unavailable) or not isinstance(error, Rejected):
            return OutcomeUnknown(message, next_step=step)
        first = f"{error.next_step}; then " if error.next_step else ""
        return MoveUnfinished(message, next_step=first + step)

    async def _read(self, run: _Run) -> None:
        """Reads the move's stage and both folders' settings, and checks the caller's rights."""
        folders, ends = run.folders, time.monotonic() + _BOTH_HALVES_S
        await self._read_settings(run)
        while _differences(run) and time.monotonic() < ends:
            await asyncio.sleep(_BOTH_HALVES_POLL_S)
            await self._read_settings(run)
        run.has_begun |= run.is_stored

        # Clearing may have taken the grant by which the caller was an admin of the source.
        run.administers_source |= self.guard.administers(_caller(), Resource(folders.source))
        if not (run.has_begun and (run.stage == FolderMove.STAGE_CLEARING or not run.is_stored)):
            await self.guard.administered(_caller(), folders.source)
        if PathChange(run.stored.source, run.stored.target) not in (folders, folders.back):
            raise self._other_move(run.stored)

    async def _read_settings(self, run: _Run) -> None:
        folders, read = run.folders, self.directory.many_rows
        unbegun = FolderMove(source=folders.source, target=folders.target)
        await self.guard.administered(_caller(), folders.target, with_storage=True)
        run.read_index = (await self.reads.states.applied())[GROUP_DIRECTORY]

        # The settings must be those of one stage, although a concurrent request may advance it.
        before, moves = None, await self._overlapping(unbegun)
        while moves != before:
            run.old = await read(settings_in, folders.source)
            run.new = await read(settings_in, folders.target)
            before, moves = moves, await self._overlapping(unbegun)

        # A move is turned around at the stage that undoes what it has done.
        run.stored = moves[0] if moves else unbegun
        if run.is_stored:
            run.stage = run.stored.stage
        elif run.stored.stage in (FolderMove.STAGE_UNSPECIFIED, FolderMove.STAGE_CLEARING):
            run.stage = FolderMove.STAGE_COPYING
        elif run.stored.stage == FolderMove.STAGE_MOVING and await self._page(folders.source):
            run.stage = FolderMove.STAGE_MOVING
        else:
            run.stage = FolderMove.STAGE_CLEARING

    async def _overlapping(self, move: FolderMove) -> list[FolderMove]:
        moves = await self.directory.many_rows(unfinished_moves)
        return [one for one in moves if overlap(one, move)]

    def _other_move(self, move: FolderMove) -> Rejected:
        named = (Resource(move.source), Resource(move.target))
        if not all(self.guard.administers(_caller(), folder) for folder in named):
            message = "an unfinished move of another folder overlaps this one"
            return Rejected(message, unchanged=True, next_step="ask an admin of '/' to finish it")
        return Rejected(
            f"the move of {move.source!r} to {move.target!r} is unfinished",
            unchanged=True,
            next_step="first repeat that command, or swap its paths to move back",
        )

    async def _check(self, run: _Run) -> Effects:
        """Raises unless the settings allow the move, and returns its effects."""
        folders, is_clearing = run.folders, run.stage == FolderMove.STAGE_CLEARING
        self.repository_rules.check_folder_move(folders.source, folders.left)
        for setting in [] if is_clearing else run.old:
            self._check_movable(setting)
            normalize_scope(folders.moved(setting.scope))  # or nobody could name it to remove it

        if differing := _differences(run) or (
            is_clearing and folders.back.unmatched(run.new, run.old)
        ):
            raise Rejected(
                "a setting was changed meanwhile, and only one of the folders has "
                + ", ".join(bounded([str(one) for one in differing])),
                unchanged=True,
                next_step="make the same change in the other folder",
            )

        whole = folders.target if is_clearing else folders.source
        effects = await self.reviews.of_folder(_caller(), folders, run.old, whole)
        if run.stage == FolderMove.STAGE_COPYING:
            effects.weaker += await self._check_target(run)
        run.warnings += [one for one in effects.warnings if one not in run.warnings]
        return effects

    def _check_movable(self, setting: Setting) -> None:
        if setting.kind == MIRROR:
            raise _mirrored(setting.scope)

        needed = ""
        if setting.kind == RULE:
            rule = listed_rule(*setting.row)
            needed = "" if may_change(self.directory, _caller(), rule) else rule.set_from
        elif setting.kind == CALLBACK and Callback.of(setting.row).authenticates:
            needed = "" if self.guard.may(_caller(), "admin") else "/"
        if needed:
            raise PermissionDenied(
                f"only an admin of {needed!r} may move {setting}",
                unchanged=True,
                next_step=f"ask an admin of {needed!r}",
            )

    async def _check_target(self, run: _Run) -> list[str]:
        """Raises AlreadyExists if the target is in use, unless the folder returns there. Returns
        how the folder's settings weaken what is there.
        """
        folders, target = run.folders, run.folders.target
        unmatched, living = folders.unmatched(run.old, run.new), []
        if not run.is_stored:
            pages = self._living(target)
            living = [f"the repository {row.path!r}" for row in await anext(pages, [])]
            await pages.aclose()

        first = await self._page(folders.source, size=_PAGE)
        if not (run.stored.stage or any(self._returns(row, folders) for row in first)):
            used = [*unmatched, *(one for one in run.new if one.kind == WEBHOOK), *living]
            if deleted := await self._first_undeletable(target):
                used.append(f"the deleted repository {deleted!r}")
            if used:
                raise AlreadyExists(
                    f"folder {target!r} is in use: it has {used[0]}",
                    unchanged=True,
                    next_step="choose an unused folder, or move the repositories one by one",
                )

        for setting in run.new:  # the copy replaces it
            self._check_movable(setting)
        harmless = set(admitting(run.new, await self._grants_above(folders.back, run.new)))
        return [f"{one} ends" for one in unmatched if one not in harmless] + [
            f"{one} gets the folder's grants" for one in living
        ]

    async def _check_all(self, run: _Run) -> None:
        """Raises what the move would raise halfway, except for a callback's refusal."""
        folders, rows = run.folders, []
        if not (run.stored.stage or await self._page(folders.source)):
            await self._check_empty_source(run)
        if run.stored.stage and not run.is_stored:
            await self.directory.require_level(_TURN_LEVEL, "a move cannot be turned around yet")
        if not await self._has_contents(run):
            return

        effects, losses = await self._check(run), []
        async for page in self._living(folders.source):
            await self.repositories.check_old_paths({row.path: row.repository_id for row in page})
            rows += page
        for row in rows:
            new_path = await self._new_path(row.path, folders)
            if self.directory.resource(new_path).repository_id and await self.reads.find(new_path):
                raise _both_exist(row.path, new_path)
            if moved_from(self.directory, new_path) and not self._returns(row, folders):
                losses.append(f"old clones of {new_path!r} get another repository")
            if folders.entered and (view := await self._view(row)):
                await self.repository_rules.check_in_folder(
                    run.origin, view, new_path, folders.target, is_dry_run=True
                )

        if deleted := await self._first_undeletable(folders.source):
            losses.append(f"deleted repositories such as {deleted!r} stay, without the grants")
        run.warnings += bounded(losses)
        effects.losses += [] if run.stored.stage else losses
        await self._require_accepted(run, effects, rows)

        if any(quota.folder in folders.entered for quota in self.quotas.on(folders.target)):
            ids = [row.repository_id for row in rows]
            files = await self.reads.states.in_group(GROUP_STORAGE, lambda c: files_of(c, ids))
            await self.quotas.check_folder(folders.target, folders.entered, len(ids), files)

    async def _check_empty_source(self, run: _Run) -> None:
        """Raises NotFound unless a folder without repositories has settings that wait to move."""
        folders = run.folders
        arrived = await self._page(folders.target, size=_PAGE)
        if any(self._returns(row, folders.back) for row in arrived):
            raise NotFound(f"folder {folders.source!r} has already moved to {folders.target!r}")
        if not run.old:
            raise NotFound(f"folder {folders.source!r} has no repositories or settings")

    async def _has_contents(self, run: _Run) -> bool:
        """Returns whether the source has settings to copy or repositories to move. Raises
        PermissionDenied if a repository that was created during clearing is not the caller's.
        """
        if run.stage != FolderMove.STAGE_CLEARING:
            return True
        page = await self._page(run.folders.source)
        if page and not run.administers_source:
            await self.guard.administered(_caller(), run.folders.source)
        return bool(page)

    async def _require_accepted(self, run: _Run, effects: Effects, rows: list[PathRow]) -> None:
        """Raises Rejected unless the request accepts the effects on these repositories. Those that
        an unfinished move takes back to their former paths get the parents that they had.
        """
        is_undoing = run.stored.stage and run.stage != FolderMove.STAGE_COPYING
        if is_undoing and all(self._returns(row, run.folders) for row in rows):
            effects = Effects(run.folders)
        expiries = await self.reviews.expiries({row.repository_id: row.path for row in rows})
        dataclasses.replace(effects, expiries=expiries).require_accepted(run.request)

    def _returns(self, row: PathRow, folders: PathChange) -> bool:
        """Returns whether a repository's new path is a former one of its own."""
        former = moved_from(self.directory, folders.moved(row.path))
        return former is not None and former.repository_id == row.repository_id

    async def _new_path(self, path: str, folders: PathChange) -> str:
        """Returns a repository's path after the move. Raises if it cannot move there."""
        if is_temporary(path):
            raise Rejected(
                f"a restore is filling {path!r}",
                unchanged=True,
                next_step=f"wait for it, or run `quorepo repo delete {last_argument(path)}`",
            )
        new_path = normalize_path(folders.moved(path))
        for each in path, new_path:
            if (mirror := folder_of(self.directory, each)) and mirror.folder:
                raise _mirrored(mirror.folder.path)
        await asyncio.sleep(0)
        return new_path

    async def _begin(self, run: _Run) -> None:
        await self._check_all(run)
        if not run.stored.stage:
            self.reads.check_new_path(run.folders.target[:-1])
        await self._enter(run, run.stage)

    async def _copy(self, run: _Run) -> None:
        """Copies the settings. Only a round that finds them equal ends the stage, because a copy
        may have overtaken its revocation.
        """
        await self._require_accepted(run, await self._check(run), [])
        widest = widest_administered(self.directory, _caller(), Resource(run.folders.target))
        if changes := run.folders.copying(run.old, run.new, widest.path if widest else "/"):
            await self._change(run, changes)
        else:
            await self._enter(run, FolderMove.STAGE_MOVING)

    async def _move_contents(self, run: _Run) -> None:
        folders = run.folders
        effects = await self._check(run) if await self._has_contents(run) else None
        if run.administers_source:
            await self._change(run, folders.moved_webhooks(run.old, await self._event_cursor()))
        if effects is None:
            return
        await self._rebind(run, keeps_old=True)

        after = ""
        while page := await self._page(folders.source, after, _AT_ONCE):
            effects = await self._check_again(run, effects)
            await self._require_accepted(run, effects, page)
            await self._move_page(run, page)
            after = page[-1].path
        await self._check_again(run, effects)

    async def _check_again(self, run: _Run, effects: Effects) -> Effects:
        """Checks the caller's rights, and the settings if those of any folder have changed."""
        index, changes = self.directory.changes_after(run.read_index)
        folders = (Resource(run.folders.source), Resource(run.folders.target))
        is_admin = all(self.guard.administers(_caller(), folder) for folder in folders)
        if is_admin and changes is not None and not any(c.scope.endswith("/") for c in changes):
            run.read_index = index
            return effects

        stored = run.stored
        await self._read(run)
        if run.stored != stored or any(one.kind == WEBHOOK for one in run.old):
            raise _Outdated
        return await self._check(run)

    async def _move_page(self, run: _Run, page: list[PathRow]) -> None:
        folders, unchecked = run.folders, []
        for row in page:
            view = await self._view(row)
            if view is None:  # deleted or not yet created; its creation then starts again
                reservation = Reservation(row.path, row.repository_id, row.group)
                await self.repositories.reservations.free(reservation, run.origin)
                continue

            new_path = await self._new_path(row.path, folders)
            if await self.repository_rules.check_in_folder(
                run.origin, view, new_path, folders.target, is_dry_run=False
            ):
                await self._rename(run, view)  # now, because a later push escapes the check
            else:
                unchecked.append(view)
        await _all(self._rename(run, view) for view in unchecked)

    async def _rename(self, run: _Run, view: RepositoryView) -> None:
        """Renames one repository. The folder's own quota must not refuse it, so this does not use
        `Reservations.rename`. One that stays behind is found by the next round."""
        new_path = run.folders.moved(view.path)
        command = run.origin.another().command()
        command.rename_path.path = view.path
        command.rename_path.new_path = new_path
        command.rename_path.repository_id = view.repository_id
        command.rename_path.tombstone = view.row.counter + 1
        command.rename_path.after_index = (await self.reads.states.applied())[view.group]
        try:
            await self.core.propose(GROUP_DIRECTORY, command, PROPOSE_TIMEOUT_S)
        except NotFound, Overtaken:
            return  # another request has renamed or deleted it
        except AlreadyExists:
            held = await self.repositories.resolve(new_path)
            if held and not await self.repositories.reservations.free(held, run.origin):
                raise _both_exist(view.path, new_path) from None

    async def _clear(self, run: _Run) -> None:
        folders, read = run.folders, self.directory.many_rows
        await self._move_contents(run)  # what was created or added after the last stage
        hooks = await read(settings_in, folders.target)
        await self._change(run, folders.ended_webhook_scopes(hooks, await self._event_cursor()))
        await self._rebind(run, keeps_old=False)
        own_rules = await read(repository_policies, RULE, folders.target)
        await self._change(run, folders.updated_rules(row for _, row in own_rules))

        # The caller's own grants go last, because a new repository needs them to be moved.
        own = subjects_of(self.directory, _caller().account)
        changes = folders.closing(run.old, run.new, await self._grants_above(folders, run.old))
        changes.sort(key=lambda change: change.set_grant.subject in own)
        await self._change(run, changes, source_is_empty=True)

        if await read(settings_in, folders.source):
            run.warnings.insert(0, _kept_by(folders.source))
        ending = ChangeAccess(set_policy=_record_of(folders))
        log_index = await self._propose(
            run, ending, run.origin.at(Step.RENAME, next(run.endings)), True
        )
        await self.access_changes.nodes_behind(log_index)

    async def _grants_above(self, folders: PathChange, settings: list[Setting]) -> list[GrantRow]:
        """Returns the grants on the source's parents, of the subjects in `settings`."""
        subjects = tuple({one.name for one in settings if one.kind == GRANT})
        return await self.directory.many_rows(grants_on, subjects, folders.parents)

    async def _rebind(self, run: _Run, *, keeps_old: bool) -> None:
        if self.guard.may(_caller(), "admin"):  # nobody else may change a binding
            bindings = await self.directory.many_rows(bindings_into, run.folders.source)
            await self._change(run, run.folders.updated_bindings(bindings, keeps_old=keeps_old))

    async def _enter(
        self, run: _Run, stage: FolderMove.Stage.ValueType, *, source_is_empty: bool = False
    ) -> None:
        move = FolderMove(source=run.folders.source, target=run.folders.target, stage=stage)
        policy = _record_of(run.folders)
        policy.record = move.SerializeToString()
        policy.summary = FolderMove.Stage.Name(stage).removeprefix("STAGE_").lower()
        await self._change(run, [ChangeAccess(set_policy=policy)], source_is_empty=source_is_empty)
        run.stored = move
        run.has_begun = True

    async def _change(
        self, run: _Run, changes: Iterable[ChangeAccess], *, source_is_empty: bool = False
    ) -> None:
        """Commits changes in their order, except among grants of one role. Raises _Outdated."""
        for _, alike in itertools.groupby(changes, key=_order):
            for batch in itertools.batched(alike, _AT_ONCE, strict=False):
                await _all(
                    self._propose(run, one, run.origin.another(), source_is_empty) for one in batch
                )

    async def _propose(
        self, run: _Run, change: ChangeAccess, origin: Origin, source_is_empty: bool = False
    ) -> int:
        change.only_if.CopyFrom(MoveCondition(move=run.stored, source_is_empty=source_is_empty))
        try:
            return (await self.access_changes.propose(change, origin)).log_index
        except (AlreadyExists, NotFound) as error:
            raise _Outdated from error

    async def _event_cursor(self) -> bytes:
        return (await newest_cursor(self.reads.states)).packed()

    async def _view(self, row: PathRow) -> RepositoryView | None:
        view = await self.reads.find(row.path, consistency="local")
        return view if view and view.repository_id == row.repository_id else None

    async def _page(self, folder: str, after: str = "", size: int = 1) -> list[PathRow]:
        reader = self.reads.states.reader(GROUP_DIRECTORY)
        return await self.reads.states.in_thread(lambda: reader.paths(after, size, folder))

    async def _living(self, folder: str) -> AsyncGenerator[list[PathRow]]:
        """Yields pages of a folder's existing repositories, without the paths that are only
        reserved.
        """
        after = ""
        while page := await self._page(folder, after, _PAGE):
            if found := await self.reads.states.in_group(GROUP_STORAGE, lambda c: living(c, page)):
                yield [row for row, _ in found]
            after = page[-1].path

    async def _first_undeletable(self, folder: str) -> str:
        now_ms = self.directory.now_ms()
        return await self.reads.states.in_group(
            GROUP_STORAGE, lambda storage: first_restorable_path(storage, folder, now_ms)
        )


def _checked_folders(request: RenameRepositoryRequest) -> PathChange:
    source, target = normalize_scope(request.path), normalize_scope(request.new_path)
    if "/" in (source, target) or source.startswith(target) or target.startswith(source):
        raise InvalidArgument(
            f"{source!r} cannot move to {target!r}, because one contains the other", unchanged=True
        )
    for folder in source, target:
        if is_temporary(folder):
            raise InvalidArgument(f"{folder!r} is reserved for imports", unchanged=True)
    return PathChange(source, target)


def _record_of(folders: PathChange) -> SetPolicy:
    """Returns the key of a move's record. A restore needs both folders in the history, and the
    source's admins may not see the target. So the target is the scope."""
    return SetPolicy(kind=FOLDER_MOVE, scope=folders.target, name=folders.source)


def _order(change: ChangeAccess) -> tuple[str, str]:
    return change.set_policy.kind, change.set_grant.role


async def _all(steps: Iterable[Awaitable[object]]) -> None:
    """Runs steps concurrently, and raises the first error once all have ended."""
    for result in await asyncio.gather(*steps, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result


def _caller() -> Identity:
    return required_request().identity


def _differences(run: _Run) -> list[Setting]:
    """Returns the settings that only one folder has, in the stage that needs them equal."""
    is_copied = run.stage == FolderMove.STAGE_MOVING
    return run.folders.differences(run.old, run.new) if is_copied else []


def _both_exist(path: str, new_path: str) -> AlreadyExists:
    return AlreadyExists(f"both {path!r} and {new_path!r} exist", next_step="rename one of them")


def _mirrored(folder: str) -> Rejected:
    return Rejected(
        f"{folder!r} is a mirrored folder, whose paths follow those of its source",
        unchanged=True,
        next_step=f"see `quorepo mirror list {last_argument(folder)}`, and remove that mirror",
    )


def _kept_by(source: str) -> str:
    return (
        f"{source!r} keeps its rules, callbacks and grants that lower a role; an admin above it "
        "can remove them once no import or push runs there, and no deleted repository needs them"
    )
