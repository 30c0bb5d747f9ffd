"""Moves a folder with its repositories and settings, so that no repository is ever less protected.

One log entry cannot do that: it would be unbounded, and the history has one row for each entry. So
a move has three stages, and the directory stores which one it is in:

    copying   the target gets the rules, callbacks and grants; webhooks and bindings cover both
    moving    each repository is renamed, while both folders have equal settings
    clearing  the source loses its settings, while it is empty

Each round computes its steps from the state, so any node continues a move that was interrupted.
Apply refuses a step that belongs to another stage (cluster/state/machine/lookups/folder_moves.py).
"""

from __future__ import annotations

import asyncio
import collections
import dataclasses
import itertools
from collections.abc import AsyncIterator, Awaitable, Iterable, Sequence

from quorepo.cluster.groups import GROUP_DIRECTORY, GROUP_STORAGE
from quorepo.cluster.state.lookups.folders import first_restorable_path, repository_policies
from quorepo.cluster.state.lookups.listings import living
from quorepo.cluster.state.lookups.usage import files_of
from quorepo.cluster.state.machine.lookups.folder_moves import overlap, unfinished_moves
from quorepo.cluster.state.machine.schema.paths import is_temporary
from quorepo.cluster.state.machine.schema.policy_kinds import BINDING, FOLDER_MOVE, RULE
from quorepo.cluster.state.rows import PathRow
from quorepo.internal.v1.access_pb2 import ChangeAccess, FolderMove, MoveCondition, SetPolicy
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.former_paths import moved_from
from quorepo.rpc.edge.access.grants import widest_administered
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.mirror_records import folder_of
from quorepo.rpc.edge.core_client.client import PROPOSE_TIMEOUT_S, Core
from quorepo.rpc.edge.core_client.rejections import Overtaken
from quorepo.rpc.edge.paths.review import FolderReviews, mirrored
from quorepo.rpc.edge.paths.settings import (
    FolderPaths,
    Setting,
    bindings_into,
    settings_in,
)
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.repository_view import RepositoryView
from quorepo.rpc.edge.request.origin import Origin, Step
from quorepo.rpc.edge.request.request_context import required_request
from quorepo.rpc.edge.request.rights import Resource, normalize_scope
from quorepo.rpc.edge.webhooks.pages import Pages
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
    QuorepoError,
    Rejected,
    Unavailable,
)
from quorepo.storage.names import last_argument, names_a_folder, normalize_path
from quorepo.v1.repository_pb2 import RenameRepositoryRequest, RenameRepositoryResponse

_AT_ONCE = 50  # log entries; a change of a setting is noticed between two such batches
_PAGE = 1000
_ROUNDS_MAX = 20  # three suffice unless others change the folders
_NAMED_MAX = 20


class _Outdated(Exception):
    """Raised when the state has changed since a round began."""


@dataclasses.dataclass
class _Run:
    """One request's work on a move."""

    request: RenameRepositoryRequest
    origin: Origin
    folders: FolderPaths
    move: FolderMove  # as last read or written; without a stage before the move has begun
    old: list[Setting] = dataclasses.field(default_factory=list)
    new: list[Setting] = dataclasses.field(default_factory=list)
    read_index: int = 0  # of the directory, before those settings were read
    warnings: list[str] = dataclasses.field(default_factory=list)
    taken: list[str] = dataclasses.field(default_factory=list)  # warnings of former paths
    has_begun: bool = False


@dataclasses.dataclass(eq=False, repr=False)
class FolderMoves:
    """Serves `RenameRepository` for folders. Lives in the edge's event loop."""

    access_changes: AccessChanges
    core: Core
    directory: Directory
    guard: Guard
    pages: Pages
    quotas: Quotas
    reads: Reads
    repositories: Repositories
    repository_rules: RepositoryRules
    reviews: FolderReviews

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

        repository = self.guard.as_seen(
            required_request().identity, await self.guard.named(folder.path[:-1])
        )
        if not repository.repository_id:
            return True
        moves = await self.directory.many_rows(unfinished_moves)
        is_moving = any(one.source == folder.path for one in moves)
        return is_moving or await self.has_repositories(folder)

    async def has_repositories(self, folder: Resource) -> bool:
        """Returns whether the caller administers a folder, and that folder contains a
        repository.
        """
        return self.guard.administers(required_request().identity, folder) and bool(
            await self._page(folder.path)
        )

    async def move(
        self, request: RenameRepositoryRequest, origin: Origin
    ) -> RenameRepositoryResponse:
        """Moves a folder with its repositories and settings to a new path, or resumes an
        interrupted move; a dry run only checks it.

        An error says whether the move has begun.
        """
        folders = _checked_folders(request)
        await self.guard.administered(
            required_request().identity, folders.target, with_storage=True
        )
        move = FolderMove(source=folders.source, target=folders.target)
        run = _Run(request, origin, folders, move)

        if request.dry_run:
            return await self._preview(run)
        if not await self.reads.results.own(origin, Step.RENAME):
            try:
                await self._finish(run)
            except QuorepoError as error:
                if not run.has_begun:
                    raise
                raise _unfinished(folders, error) from error

        try:
            return await self._response(run, [folders.target])
        except Unavailable as error:
            message = f"the folder was moved, but could not be listed ({error.message})"
            raise OutcomeUnknown(message, next_step="retry with the same request id") from error

    async def _preview(self, run: _Run) -> RenameRepositoryResponse:
        await self._read(run)
        if run.move.stage != FolderMove.STAGE_CLEARING:
            await self._check(run)
            await self._check_repositories(run)
        response = await self._response(run, [run.folders.source, run.folders.target])
        response.settings.extend(await self._counted_settings(run))
        return response

    async def _response(self, run: _Run, folders: list[str]) -> RenameRepositoryResponse:
        response = RenameRepositoryResponse(path=run.folders.target)
        for folder in folders:
            async for page in self._living(folder):
                response.repository_count += len(page)
        response.warnings.extend(_bounded(run.warnings) + _bounded(run.taken))
        return response

    async def _counted_settings(self, run: _Run) -> list[str]:
        counts = collections.Counter(one.kind for one in run.old)
        if self.guard.may(required_request().identity, "admin"):
            counts[BINDING] = len(await self.directory.many_rows(bindings_into, run.folders.source))
        return [f"{n} {kind}{'s' * (n > 1)}" for kind, n in sorted(counts.items()) if n]

    async def _finish(self, run: _Run) -> None:
        """Runs the remaining stages, and starts again from the state after a concurrent change."""
        for _round in range(_ROUNDS_MAX):
            await self._read(run)
            try:
                match run.move.stage:
                    case FolderMove.STAGE_UNSPECIFIED if run.has_begun:
                        return  # a concurrent request has finished it
                    case FolderMove.STAGE_UNSPECIFIED | FolderMove.STAGE_COPYING:
                        await self._copy(run)
                    case FolderMove.STAGE_MOVING:
                        await self._move_repositories(run)
                    case _:
                        await self._clear(run)
                        return
            except _Outdated:
                continue
        raise Unavailable(
            f"{run.folders.source!r} keeps getting new repositories or settings",
            next_step="try again when it is quieter",
        )

    async def _read(self, run: _Run) -> None:
        """Reads the move's stage and both folders' settings, and checks the caller's rights."""
        folders, read = run.folders, self.directory.many_rows
        await self.guard.administered(
            required_request().identity, folders.target, with_storage=True
        )
        run.read_index = (await self.reads.states.applied())[GROUP_DIRECTORY]

        # The settings must be those of one stage, although a concurrent request may advance it.
        before, moves = None, await self._overlapping(run.move)
        while moves != before:
            run.old = await read(settings_in, folders.source)
            run.new = await read(settings_in, folders.target)
            before, moves = moves, await self._overlapping(run.move)

        own = [one for one in moves if FolderPaths(one.source, one.target) == folders]
        run.move.stage = own[0].stage if own else FolderMove.STAGE_UNSPECIFIED

        # Clearing may have taken the grant by which the caller was an admin of the source.
        if not (run.move.stage == FolderMove.STAGE_CLEARING or (run.has_begun and not own)):
            await self.guard.administered(required_request().identity, folders.source)
        run.has_begun |= bool(own)
        if moves and not own:
            raise self._other_move(moves[0])

    async def _overlapping(self, move: FolderMove) -> list[FolderMove]:
        moves = await self.directory.many_rows(unfinished_moves)
        return [one for one in moves if overlap(one, move)]

    def _other_move(self, move: FolderMove) -> Rejected:
        named = (Resource(move.source), Resource(move.target))
        if not all(self.guard.administers(required_request().identity, folder) for folder in named):
            message = "an unfinished move of another folder overlaps this one"
            return Rejected(message, unchanged=True, next_step="ask an admin of '/' to finish it")
        return Rejected(
            f"the move of {move.source!r} to {move.target!r} is unfinished",
            unchanged=True,
            next_step="repeat that command first",
        )

    async def _check(self, run: _Run) -> None:
        """Raises unless the settings allow the move, and notes its warnings."""
        folders, request = run.folders, run.request
        if not run.has_begun:
            await self._check_unused(run)
        self.repository_rules.check_folder_move(folders.source, folders.left)
        review = await self.reviews.review(required_request().identity, folders, run.old)
        run.warnings = [*review.weaker, *review.losses, *review.notes]

        # A deletion during the move must not stop it. Clearing reports that one.
        if not run.has_begun and (deleted := await self._first_undeletable(folders.source)):
            review.losses.append(_kept_for(deleted, folders))
            run.warnings += review.losses[-1:] * request.dry_run

        refused = {
            "--allow-weaker": [] if request.allow_weaker else review.weaker,
            "--allow-losses": [] if request.allow_losses else review.losses,
        }
        if options := [option for option, effects in refused.items() if effects]:
            effects = [one for each in refused.values() for one in _bounded(each)]
            raise _needs_options(folders, effects, options)

        is_copied = run.move.stage == FolderMove.STAGE_MOVING
        if is_copied and (differing := folders.differences(run.old, run.new)):
            raise Rejected(
                "a setting was changed meanwhile, and only one of the folders has "
                + ", ".join(_bounded([str(one) for one in differing])),
                unchanged=True,
                next_step="make the same change in the other folder",
            )

    async def _check_unused(self, run: _Run) -> None:
        source, target = run.folders.source, run.folders.target
        if not (run.old or await self._page(source)):
            raise NotFound(f"folder {source!r} has no repositories or settings")

        used = [str(one) for one in run.new[:1]]
        async for page in self._living(target):
            used += [f"the repository {page[0].path!r}"]
            break
        if deleted := await self._first_undeletable(target):
            used += [f"the deleted repository {deleted!r}"]
        if used:
            raise AlreadyExists(
                f"folder {target!r} is in use: it has {used[0]}",
                unchanged=True,
                next_step="choose an unused folder, or move the repositories one by one",
            )

    async def _check_repositories(self, run: _Run) -> None:
        """Raises what a rename would raise halfway, except for a callback's refusal."""
        folders, ids, run.taken = run.folders, [], []
        async for page in self._living(folders.source):
            await self.repositories.check_old_paths({row.path: row.repository_id for row in page})
            for row in page:
                await self._check_path(row.path, folders)
                ids.append(row.repository_id)
                new_path = folders.moved(row.path)
                former = moved_from(self.directory, new_path)
                if former and former.repository_id != row.repository_id:
                    run.taken.append(f"old clones of {new_path!r} get another repository")

                if folders.entered and (view := await self._view(row)):
                    await self.repository_rules.check_in_folder(
                        run.origin, view, new_path, folders.target, is_dry_run=True
                    )

        if run.taken and not (run.request.allow_losses or run.has_begun):
            raise _needs_options(folders, _bounded(run.taken), ["--allow-losses"])

        if any(quota.folder in folders.entered for quota in self.quotas.on(folders.target)):
            files = await self.reads.states.in_group(GROUP_STORAGE, lambda c: files_of(c, ids))
            await self.quotas.check_folder(folders.target, folders.entered, len(ids), files)

    async def _check_path(self, path: str, folders: FolderPaths) -> None:
        if is_temporary(path):
            raise Rejected(
                f"a restore is filling {path!r}",
                unchanged=True,
                next_step=f"wait for it, or run `quorepo repo delete {last_argument(path)}`",
            )
        for each in path, normalize_path(folders.moved(path)):
            if (mirror := folder_of(self.directory, each)) and mirror.folder:
                raise mirrored(mirror.folder.path)
        await asyncio.sleep(0)

    async def _copy(self, run: _Run) -> None:
        await self._check(run)
        await self._check_repositories(run)
        if not run.has_begun:
            self.reads.check_new_path(run.folders.target[:-1])
            await self._enter(run, FolderMove.STAGE_COPYING)

        widest = widest_administered(
            self.directory, required_request().identity, Resource(run.folders.target)
        )
        await self._change(
            run, run.folders.missing(run.old, run.new, widest.path if widest else "/")
        )
        await self._enter(run, FolderMove.STAGE_MOVING)

    async def _move_repositories(self, run: _Run) -> None:
        folders = run.folders
        await self._check(run)
        await self._change(run, folders.moved_webhooks(run.old, await self._event_cursor()))
        await self._rebind(run, keeps_old=True)

        after = ""
        while page := await self._page(folders.source, after, _AT_ONCE):
            await self._check_again(run)
            await self._move_page(run, page)
            after = page[-1].path

        await self._check_again(run)
        await self._enter(run, FolderMove.STAGE_CLEARING, source_is_empty=True)

    async def _check_again(self, run: _Run) -> None:
        """Checks the caller's rights, and the settings if those of any folder have changed."""
        index, changes = self.directory.changes_after(run.read_index)
        folders = (Resource(run.folders.source), Resource(run.folders.target))
        is_admin = all(
            self.guard.administers(required_request().identity, folder) for folder in folders
        )
        if is_admin and changes is not None and not any(c.scope.endswith("/") for c in changes):
            run.read_index = index
            return

        await self._read(run)
        webhooks = run.folders.moved_webhooks(run.old, b"")
        if run.move.stage != FolderMove.STAGE_MOVING or any(True for _ in webhooks):
            raise _Outdated
        await self._check(run)

    async def _move_page(self, run: _Run, page: list[PathRow]) -> None:
        folders, unchecked = run.folders, []
        for row in page:
            view = await self._view(row)
            if view is None:  # deleted or not yet created; its creation then starts again
                reservation = Reservation(row.path, row.repository_id, row.group)
                await self.repositories.reservations.free(reservation, run.origin)
                continue

            await self._check_path(row.path, folders)
            new_path = folders.moved(row.path)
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
                raise AlreadyExists(
                    f"both {view.path!r} and {new_path!r} exist", next_step="rename one of them"
                ) from None

    async def _clear(self, run: _Run) -> None:
        folders, read = run.folders, self.directory.many_rows
        await self._change(run, folders.ended_webhook_scopes(run.new, await self._event_cursor()))
        await self._rebind(run, keeps_old=False)
        own_rules = await read(repository_policies, RULE, folders.target)
        await self._change(run, folders.updated_rules(row for _, row in own_rules))

        if deleted := await self._first_undeletable(folders.source):
            run.warnings.insert(0, _kept_for(deleted, folders))
        else:
            if not await self._page(folders.source):
                await self._change(run, folders.removals(run.old, run.new), source_is_empty=True)
            remaining = await read(settings_in, folders.source)
            if remaining or await self._page(folders.source):
                run.warnings.insert(0, _in_use_again(folders.source))

        ending = ChangeAccess(set_policy=_record_of(folders))
        log_index = await self._propose(run, ending, run.origin)
        await self.access_changes.nodes_behind(log_index)

    async def _rebind(self, run: _Run, *, keeps_old: bool) -> None:
        if self.guard.may(required_request().identity, "admin"):  # nobody else may change a binding
            bindings = await self.directory.many_rows(bindings_into, run.folders.source)
            await self._change(run, run.folders.updated_bindings(bindings, keeps_old=keeps_old))

    async def _enter(
        self, run: _Run, stage: FolderMove.Stage.ValueType, *, source_is_empty: bool = False
    ) -> None:
        move = FolderMove(source=run.move.source, target=run.move.target, stage=stage)
        policy = _record_of(run.folders)
        policy.record = move.SerializeToString()
        policy.summary = FolderMove.Stage.Name(stage).removeprefix("STAGE_").lower()
        await self._change(run, [ChangeAccess(set_policy=policy)], source_is_empty=source_is_empty)
        run.move, run.has_begun = move, True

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
        change.only_if.CopyFrom(MoveCondition(move=run.move, source_is_empty=source_is_empty))
        try:
            return (await self.access_changes.propose(change, origin)).log_index
        except (AlreadyExists, NotFound) as error:
            raise _Outdated from error

    async def _event_cursor(self) -> bytes:
        return (await self.pages.stream()).cursor.packed()

    async def _view(self, row: PathRow) -> RepositoryView | None:
        view = await self.reads.find(row.path, consistency="local")
        return view if view and view.repository_id == row.repository_id else None

    async def _page(self, folder: str, after: str = "", size: int = 1) -> list[PathRow]:
        reader = self.reads.states.reader(GROUP_DIRECTORY)
        return await self.reads.states.in_thread(lambda: reader.paths(after, size, folder))

    async def _living(self, folder: str) -> AsyncIterator[list[PathRow]]:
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


def _checked_folders(request: RenameRepositoryRequest) -> FolderPaths:
    source, target = normalize_scope(request.path), normalize_scope(request.new_path)
    if "/" in (source, target) or source.startswith(target) or target.startswith(source):
        raise InvalidArgument(
            f"{source!r} cannot move to {target!r}, because one contains the other", unchanged=True
        )
    for folder in source, target:
        if is_temporary(folder):
            raise InvalidArgument(f"{folder!r} is reserved for imports", unchanged=True)
    return FolderPaths(source, target)


def _record_of(folders: FolderPaths) -> SetPolicy:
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


def _needs_options(folders: FolderPaths, effects: list[str], options: list[str]) -> Rejected:
    return Rejected(
        f"if {folders.source!r} moves to {folders.target!r}, {'; '.join(effects)}",
        unchanged=True,
        next_step=f"to accept that, pass {' '.join(options)}",
    )


def _unfinished(folders: FolderPaths, error: QuorepoError) -> QuorepoError:
    """Returns the error for an interrupted folder move, which must not claim that nothing was
    changed.
    """
    message = f"the move of {folders.source!r} to {folders.target!r} is unfinished: {error.message}"
    if isinstance(error, Unavailable) or not isinstance(error, Rejected):
        return OutcomeUnknown(message, next_step="repeat the command to continue")
    first = f"{error.next_step}; then " if error.next_step else ""
    return MoveUnfinished(message, next_step=f"{first}repeat the command to continue")


def _kept_for(deleted: str, folders: FolderPaths) -> str:
    return (
        f"deleted repositories such as {deleted!r} stay, and {folders.source!r} keeps its grants, "
        "rules and callbacks in case they are undeleted"
    )


def _in_use_again(source: str) -> str:
    return (
        f"{source!r} got a repository or a setting after the last repository had left, and keeps "
        f"what `quorepo access list {last_argument(source)}` and `quorepo access rule list` show"
    )


def _bounded(sentences: Sequence[str]) -> list[str]:
    more = len(sentences) - _NAMED_MAX
    return [*sentences[:_NAMED_MAX], *([f"and {more} more"] if more > 0 else [])]
