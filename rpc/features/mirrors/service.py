"""MirrorService of quorepo.v1: adds, removes, resumes, runs and lists mirrors."""

import asyncio
import dataclasses
import re
import shlex
from collections.abc import Sequence

import msgspec

from quorepo.cluster.state.lookups.mirrors import mirrors_below
from quorepo.cluster.state.machine.schema.policy_kinds import MIRROR, MIRROR_ASKED
from quorepo.internal.v1.access_pb2 import ChangeAccess, SetPolicy
from quorepo.rpc.common.defaults import FOLDER_WAIT_S, MIRROR_INTERVAL_S
from quorepo.rpc.config.sections import ImportsSection
from quorepo.rpc.edge.access.access_changes import AccessChanges
from quorepo.rpc.edge.access.grants import role_on
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.mirror_records import (
    FolderOptions,
    MirrorRecord,
    encoded,
    forge_authenticates,
    is_sealed,
)
from quorepo.rpc.edge.access.owners import Owners, owner_name
from quorepo.rpc.edge.access.ref_patterns import checked_patterns
from quorepo.rpc.edge.access.ref_rules import rules_for
from quorepo.rpc.edge.access.retries import Retries
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.grpc.services.access.access_service import AccessCalls
from quorepo.rpc.edge.grpc.services.access.removal_warnings import Loss
from quorepo.rpc.edge.grpc.services.common.conversions import PageKey, page_size
from quorepo.rpc.edge.outbound_urls import check_url
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.origin import Origins
from quorepo.rpc.edge.request.rights import EVERYTHING, Resource
from quorepo.rpc.edge.writes.commit_names import CommitNames
from quorepo.rpc.features.imports.fetching import Source
from quorepo.rpc.features.mirrors.authorizer import MirrorAuthorizer
from quorepo.rpc.features.mirrors.forge_sessions import VERDICT_S
from quorepo.rpc.features.mirrors.pulling import PullRuns
from quorepo.rpc.features.mirrors.records import PULL, PUSH, Mirror, inheriting_record, name_of
from quorepo.storage.errors import (
    AlreadyExists,
    InvalidArgument,
    LimitExceeded,
    NotFound,
    Rejected,
    Unavailable,
)
from quorepo.v1 import access_pb2, mirror_pb2_grpc
from quorepo.v1 import mirror_pb2 as pb

_PAGE_SIZE = 100
_MIRRORS_MAX = 20  # of one repository
_INTERVAL_S_MIN, _INTERVAL_S_MAX = 1.0, 30 * 86400.0
_POLL_S = 0.05
_WAIT_S_MAX, _EXPIRE_S_MIN, _EXPIRE_S_MAX = 3600.0, 3600.0, 3650 * 86400.0
_PATTERNS_MAX = 1000
_PATTERN = re.compile(r"(?!/)[\w.~+*?!/\[\]-]{1,255}(?<!/)(?<!\.git)", re.ASCII)
_DIRECTIONS = {pb.Mirror.DIRECTION_PULL: PULL, pb.Mirror.DIRECTION_PUSH: PUSH}


@dataclasses.dataclass(eq=False, repr=False)
class MirrorService(mirror_pb2_grpc.MirrorServiceServicer):
    """Manages pull mirrors and push mirrors. See protos/quorepo/v1/mirror.proto."""

    access_calls: AccessCalls
    access_changes: AccessChanges
    commit_names: CommitNames
    directory: Directory
    guard: Guard
    owners: Owners
    authorizer: MirrorAuthorizer
    pulls: PullRuns
    retries: Retries
    states: States
    origins: Origins
    stopping: asyncio.Event
    config: ImportsSection

    async def AddMirror(
        self, request: pb.AddMirrorRequest, context: Context
    ) -> access_pb2.AccessChange:
        """Stores a mirror. Contacts the other server only if it has to create the repository."""
        given = request.mirror
        identity = caller()
        direction = _DIRECTIONS.get(given.direction)

        # `administered` refuses a missing repository, but a pull mirror may create its own.
        resource = await self.guard.named(given.path)
        is_folder = resource.path.endswith("/")
        is_missing = direction == PULL and not (resource.repository_id or is_folder)
        if not (is_missing and self.guard.administers(identity, resource)):
            resource = await self.guard.administered(identity, given.path)

        if direction == PUSH:
            _require_repository(resource)
        if direction is None:
            raise InvalidArgument("a mirror needs a direction: pull or push")

        record = self._checked(request, resource)
        name = name_of(direction, given.url)
        if is_folder:
            options = _new_folder_options(resource, request)
            record = msgspec.structs.replace(
                record,
                url=given.url.rstrip("/") + "/",
                overwrite=True,
                folder=options,
                is_sealed=options.forge_decides,
            )
            _interval_s(given.interval_s, is_cache=options.on_demand)  # raises if a cache has one
            self._check_seal(record)
        elif given.HasField("folder") or request.serve_stale:
            raise InvalidArgument(
                "these options are only for a folder", next_step=f"write {resource.path}/"
            )

        if is_missing:
            await self.guard.authorize("create", resource.path)
            await self.guard.keep_former_path(resource.path)
            origin = self.origins.of(request).step("repository")
            await self.pulls.create(resource.path, Source(given.url, record.authorization), origin)
            resource = await self.guard.administered(identity, resource.path)  # now with its id

        others = [
            m for m in self.authorizer.of_repository(resource.repository_id) if m.name != name
        ]
        if any(other.url == given.url for other in others):
            raise AlreadyExists(
                f"{resource.path!r} has a mirror of the other direction with this URL"
            )
        if len(others) >= _MIRRORS_MAX:
            raise LimitExceeded(f"a repository has at most {_MIRRORS_MAX} mirrors", limit="mirrors")

        change = _change(resource, name, record, b"")
        warnings = self._cache_warnings(resource, record)
        answer, _ = await self.access_calls.commit(request, context, change)
        answer.warnings.extend(warnings)
        return answer

    def _cache_warnings(self, resource: Resource, record: MirrorRecord) -> list[str]:
        """Names the rules that will make a cache's fetches fail, and a missing quota."""
        if not (record.folder and record.folder.on_demand):
            return []
        warnings = [
            f"{rule.name} applies to this cache, so jobs will fail {when}"
            for rule in rules_for(self.directory, caller(), resource)
            if rule.scope
            for when in rule.cache_failures
        ]
        if refs := ", ".join(record.refs):
            warnings.append(f"a repository without a ref that matches {refs} will look empty")
        if record.folder.evict and not self.pulls.lfs_imports.files.writes.quotas.on(resource.path):
            warnings.append(f"nothing is evicted until {resource.path!r} has a quota")
        return warnings

    def _checked(self, request: pb.AddMirrorRequest, resource: Resource) -> MirrorRecord:
        given = request.mirror
        authorization = request.authorization.strip()
        Source(given.url, authorization).check(self.config)
        interval_s = _interval_s(given.interval_s)
        return MirrorRecord(
            url=given.url,
            authorization=authorization,
            refs=checked_patterns(given.refs),
            overwrite=given.overwrite,
            interval_s=interval_s,
            owner=self.owners.record(caller(), "mirror", resource),
            timeline=self.owners.timeline(),
            request_id=request.request_id,
        )

    def _check_seal(self, record: MirrorRecord) -> None:
        """Requires an admin of `/` for `forge_decides`, as the forge gets the clients' tokens."""
        if record.forge_decides:
            self.guard.require(caller(), "admin", EVERYTHING)
            if record.authorization:
                raise InvalidArgument("a folder in which the forge decides stores no credential")

    async def RemoveMirror(
        self, request: pb.RemoveMirrorRequest, context: Context
    ) -> access_pb2.AccessChange:
        """Removes a mirror. Leaves a missing one to apply, which recognizes a retry."""
        resource, found = await self._chosen(request.path, request.url)
        policy = SetPolicy(kind=MIRROR, scope=resource.scopes[0])
        policy.name = _only(resource, found).name if found else request.url[:200]
        warnings = self._check_unsealing(resource) if found and policy.name == PULL else []
        change = ChangeAccess(set_policy=policy)
        is_cache = resource.path.endswith("/") and forge_authenticates(
            self.directory, resource.path
        )
        loss = Loss(resource.path, resource, paths=[resource.path]) if is_cache else None
        answer = (await self.access_calls.commit(request, context, change, loss))[0]
        answer.warnings.extend(warnings)
        return answer

    def _check_unsealing(self, resource: Resource) -> list[str]:
        """Returns the warnings for the removal of a pull mirror. Raises PermissionDenied."""
        if not (resource.repository_id and is_sealed(self.directory, resource)):
            return []
        what, public = (
            f"remove the mirror of {resource.path!r}",
            role_on(self.directory, "", resource),
        )
        self.guard.require_may_publish(caller(), "none", public, what)
        warning = (
            f"the forge no longer decides who reads {resource.path!r}: grants and roles now open "
            "all that it holds, and the forge's credentials are refused"
        )
        return [warning]

    async def ResumeMirror(
        self, request: pb.ResumeMirrorRequest, context: Context
    ) -> access_pb2.AccessChange:
        """Resumes a stopped mirror by storing it again, unless another request has changed or
        removed it meanwhile.
        """
        resource, found = await self._chosen(request.path, request.url)
        mirror = _only(resource, found)

        record = self._renewed(resource, mirror, request)
        record = self._with_settings(record, mirror, request)
        self._check_seal(record)

        continues = mirror.lineage if self._keeps_running(record, mirror, request) else ""
        record = msgspec.structs.replace(record, continues=continues)

        change = _change(resource, mirror.name, record, mirror.digest)
        answer, _ = await self.access_calls.commit(request, context, change)

        if request.HasField("folder"):
            answer.warnings.extend(self._cache_warnings(resource, record))
        answer.warnings.extend(_dropped_pattern_warnings(mirror.record.folder, request.folder))
        return answer

    def _renewed(
        self, resource: Resource, mirror: Mirror, request: pb.ResumeMirrorRequest
    ) -> MirrorRecord:
        """Returns a mirror's record with the caller as its owner, and with new folder options.

        A mirror that a folder created keeps inheriting both from that folder.
        """
        record = msgspec.structs.replace(
            mirror.record,
            owner=self.owners.record(caller(), "mirror", resource),
            timeline=self.owners.timeline(),
            request_id=request.request_id,
        )
        if request.HasField("folder"):
            record = _with_options(resource, record, request.folder)

        if record.inherits:
            if not request.accept_missing_lfs or request.HasField("authorization"):
                raise InvalidArgument(
                    f"the mirror of {resource.path!r} has the owner and the credential "
                    "of its folder",
                    next_step="resume the folder, or add it again",
                )
            record = inheriting_record(
                record.url,
                request.request_id,
                record.accepted_loss,
                is_sealed=mirror.is_sealed,
                refuses_as_orphan=record.refuses_stale,
            )
        return record

    def _with_settings(
        self, record: MirrorRecord, mirror: Mirror, request: pb.ResumeMirrorRequest
    ) -> MirrorRecord:
        """Returns `record` with the request's credential, `overwrite` and accepted LFS loss."""
        if request.HasField("authorization"):
            # A lone newline comes from a failed script, and must not remove the credential.
            authorization = request.authorization.strip() or request.authorization
            Source(record.url, authorization).check(self.config)
            record = msgspec.structs.replace(record, authorization=authorization)

        if request.HasField("overwrite"):
            if mirror.record.folder and not request.overwrite:
                raise InvalidArgument("a mirrored folder always follows forced pushes")
            record = msgspec.structs.replace(record, overwrite=request.overwrite)

        if request.accept_missing_lfs and mirror.state.loss:
            record = msgspec.structs.replace(record, accepted_loss=mirror.state.loss)
        return record

    def _keeps_running(
        self, record: MirrorRecord, mirror: Mirror, request: pb.ResumeMirrorRequest
    ) -> bool:
        """Returns whether a mirror's running work may continue under its new `record`.

        Only a request that sets the credential or folder options can avoid a restart.
        """
        if not (request.HasField("authorization") or request.HasField("folder")):
            return False
        if request.accept_missing_lfs or self.authorizer.suspension_reason(mirror):
            return False
        if _restart_settings(record) != _restart_settings(mirror.record):
            return False

        # A record that inherits has no owner to read. `_renewed` lets it through only with
        # `accept_missing_lfs`, which returned above.
        is_same_owner = owner_name(record.owner) == owner_name(mirror.record.owner)
        return is_same_owner or record.forge_decides

    async def SyncMirrors(
        self, request: pb.SyncMirrorsRequest, context: Context
    ) -> pb.SyncMirrorsResponse:
        """Makes a repository's mirrors synchronize now, and waits until they have finished. It uses
        the log, so that a failover loses no request.
        """
        resource, found = await self._chosen(request.path, request.url)
        _require_repository(resource)
        if not found:
            raise _no_mirror(resource)
        if found[0].record.forge_decides:
            raise Rejected(
                "the cluster has no credential for this forge",
                next_step="fetch with git; to remove a leaked secret from a cache, use "
                "`quorepo repo delete` and `quorepo repo purge`",
            )
        await self.authorizer.require_outbound()
        answer = pb.SyncMirrorsResponse()
        origin = self.origins.of(request)
        # The pull mirror is the first, so the push mirrors send what it has brought.
        for mirror in found:
            ask = SetPolicy(kind=MIRROR_ASKED, scope=resource.repository_id, name=mirror.name)
            ask.mirror_digest = mirror.digest
            change = ChangeAccess(set_policy=ask)
            result = await self.access_changes.propose(change, origin.step(mirror.name))
            answer.mirrors.append(await self._after_run(mirror, result.log_index))
        await self.retries.record_completion(origin, resource.path)
        await self.states.confirm()  # so that a stale read at this node has the refs too
        await self.commit_names.warn_of_stored(resource.path, resource.repository_id)
        return answer

    async def _after_run(self, mirror: Mirror, asked: int) -> pb.Mirror:
        while not self.stopping.is_set():
            found = self.authorizer.of_repository(mirror.repository_id)
            now = next((each for each in found if each.key == mirror.key), None)
            if now is None or now.asked < asked:  # a mirror that was added again was never asked
                raise Rejected("the mirror or its repository was removed before the run ended")
            if now.state.answered >= asked or self.authorizer.suspension_reason(now):
                return self._message(now)
            await asyncio.sleep(_POLL_S)
        raise Unavailable("this node is stopping; the run continues", next_step="ask another node")

    async def ListMirrors(
        self, request: pb.ListMirrorsRequest, context: Context
    ) -> pb.ListMirrorsResponse:
        """Returns a page of mirrors, sorted by path."""
        resource = await self.guard.administered(caller(), request.path or "/")
        key = PageKey("mirrors", resource.path)
        path, _, name = key.key(request.page_token).decode(errors="replace").partition("\0")
        size = page_size(request.page_size, _PAGE_SIZE, _PAGE_SIZE)
        if resource.repository_id:
            found = [
                m for m in self.authorizer.of_repository(resource.repository_id) if m.name > name
            ]
        else:
            start = resource.path.removeprefix("/")
            rows = await self.directory.many_rows(mirrors_below, start, (path, name), size + 1)
            found = [self.authorizer.with_inherited_settings(Mirror.of(row)) for row in rows]
        answer = pb.ListMirrorsResponse(mirrors=map(self._message, found[:size]))
        if len(found) > size:
            last = found[size - 1]
            answer.next_page_token = key.token(f"{last.path}\0{last.name}".encode())
        return answer

    async def _chosen(self, path: str, url: str) -> tuple[Resource, list[Mirror]]:
        resource = await self.guard.administered(caller(), path)
        if url:  # a refusal quotes it, so it must hold no password
            check_url(url, "name the mirror as `quorepo mirror list` shows it")
        found = self.authorizer.of_repository(resource.scopes[0])
        if url and resource.path.endswith("/"):
            url = url.rstrip("/") + "/"
        return resource, [mirror for mirror in found if url in ("", mirror.url)]

    def _message(self, mirror: Mirror) -> pb.Mirror:
        record, state = mirror.record, mirror.state
        status = pb.MirrorStatus(
            last_error=state.last_error,
            is_failing=state.is_failing,
            left_alone=[pb.MirrorRef(name=name, reason=why) for name, why in state.left_alone],
            left_alone_count=state.left_alone_count,
            waits=self.authorizer.suspension_reason(mirror),
            node=state.node,
            warning=state.warning,
            has_diverged=bool(state.diverged),
            lacks_lfs_files=bool(state.loss),
        )
        if state.success_ms:
            status.success_time.FromMilliseconds(state.success_ms)
        if state.error_ms:
            status.error_time.FromMilliseconds(state.error_ms)
        return pb.Mirror(
            path=mirror.path,
            url=mirror.url,
            direction=pb.Mirror.Direction.Value(f"DIRECTION_{mirror.direction.upper()}"),
            refs=record.refs,
            overwrite=record.overwrite,
            interval_s=record.interval_s,
            owner=owner_name(record.owner) if record.owner else "",
            folder=pb.MirrorFolder(**msgspec.structs.asdict(record.folder))
            if record.folder
            else None,
            status=status,
        )


def _change(resource: Resource, name: str, record: MirrorRecord, replaced: bytes) -> ChangeAccess:
    policy = SetPolicy(kind=MIRROR, scope=resource.scopes[0], name=name, summary=record.url)
    policy.record, policy.mirror_digest = encoded(record), replaced
    return ChangeAccess(set_policy=policy)


def _restart_settings(record: MirrorRecord) -> object:
    """Returns the settings whose change restarts a mirror's runs, and ends a cache's fetches."""
    is_cache = record.folder and record.folder.on_demand
    return record.overwrite, record.refs, record.interval_s, is_cache


def _interval_s(given_s: float, *, is_cache: bool = False) -> float:
    if given_s and is_cache:
        raise InvalidArgument("a folder on demand asks only for readers, and has no --every")
    if given_s and not _INTERVAL_S_MIN <= given_s <= _INTERVAL_S_MAX:
        raise InvalidArgument("a mirror's interval must be between 1 s and 30 days")
    return given_s or MIRROR_INTERVAL_S


def _with_options(
    resource: Resource, record: MirrorRecord, change: pb.MirrorFolderChange
) -> MirrorRecord:
    """Returns a folder's record with changed options, checked as those of a new folder are."""
    if record.folder is None or record.inherits:
        advice = f"write {record.folder.path}" if record.folder else ""
        raise InvalidArgument("these options are only for a folder", next_step=advice)
    given = {field.name: value for field, value in change.ListFields()}
    old = msgspec.structs.asdict(record.folder)
    merged = pb.MirrorFolder(**{name: given.get(name, value) for name, value in old.items()})
    if merged.forge_decides and not (merged.on_demand and merged.refuse_stale):
        raise InvalidArgument("--forge-decides implies --on-demand and --refuse-stale")
    if change.refs and change.default_refs:
        raise InvalidArgument("give either --ref or --default-refs")
    if change.refs or change.default_refs:
        record = msgspec.structs.replace(record, refs=checked_patterns(change.refs))
    if change.HasField("interval_s"):
        interval_s = _interval_s(change.interval_s, is_cache=merged.on_demand)
        record = msgspec.structs.replace(record, interval_s=interval_s)
    return msgspec.structs.replace(record, folder=_folder_options(resource, merged))


def _dropped_pattern_warnings(
    old: FolderOptions | None, change: pb.MirrorFolderChange
) -> list[str]:
    """Returns a warning if a change removes repository patterns from a folder."""
    # A change without patterns keeps the old ones. A folder without patterns follows everything.
    if old is None or not change.repositories or "*" in change.repositories:
        return []
    dropped = set(old.repositories or ("*",)).difference(change.repositories)
    if not dropped:
        return []

    warning = (
        f"--only no longer has {shlex.join(sorted(dropped))}; repositories that it does "
        "not match stay, but are no longer updated, expired or evicted"
    )
    return [warning]


def _new_folder_options(resource: Resource, request: pb.AddMirrorRequest) -> FolderOptions:
    """Returns a new folder's options. It serves old refs only if the request asks for that."""
    options = _folder_options(resource, request.mirror.folder)
    if request.serve_stale and options.refuse_stale:
        raise InvalidArgument(
            "a folder with --forge-decides or --refuse-stale cannot serve stale refs"
        )
    return msgspec.structs.replace(options, refuse_stale=not request.serve_stale)


def _folder_options(resource: Resource, given: pb.MirrorFolder) -> FolderOptions:
    """Validates a folder's options, and fills in the defaults. Raises InvalidArgument."""
    _check_durations(given)
    _check_repository_patterns(given.repositories)
    if given.forge_decides:
        _check_forge_decides(given)

    is_cache = given.on_demand or given.forge_decides
    if given.evict and not is_cache:
        raise InvalidArgument("--evict is only for a cache: --on-demand or --forge-decides")

    return FolderOptions(
        path=resource.path,
        repositories=tuple(given.repositories),
        max_age_s=given.max_age_s,
        wait_s=given.wait_s or FOLDER_WAIT_S,
        refuse_stale=given.refuse_stale or given.forge_decides,
        expire_s=given.expire_s,
        on_demand=is_cache,
        forge_decides=given.forge_decides,
        evict=given.evict,
    )


def _check_durations(given: pb.MirrorFolder) -> None:
    if not 0 <= given.max_age_s <= _INTERVAL_S_MAX:
        raise InvalidArgument("a folder's maximum age must be between 0 and 30 days")
    if not 0 <= given.wait_s <= _WAIT_S_MAX:
        raise InvalidArgument("a folder's wait must be between 0 and an hour")
    if given.expire_s and not _EXPIRE_S_MIN <= given.expire_s <= _EXPIRE_S_MAX:
        raise InvalidArgument("a folder's expiry must be between an hour and ten years")


def _check_repository_patterns(patterns: Sequence[str]) -> None:
    if len(patterns) > _PATTERNS_MAX:
        raise InvalidArgument(f"a folder has at most {_PATTERNS_MAX} patterns of repositories")
    for pattern in patterns:
        if not _PATTERN.fullmatch(pattern):
            raise InvalidArgument(
                f"{pattern[:80]!a} is not a valid repository pattern",
                next_step="write one path below the folder, without .git: acme/app or 'acme/*'",
            )


def _check_forge_decides(given: pb.MirrorFolder) -> None:
    """Raises InvalidArgument if the other options conflict with `forge_decides`."""
    if not given.repositories:
        raise InvalidArgument(
            "--forge-decides needs --only, or anyone could store everything the forge serves",
            next_step="name your repositories, such as --only 'acme/*'",
        )
    if given.max_age_s > VERDICT_S:
        raise InvalidArgument(f"with --forge-decides, the maximum age is at most {VERDICT_S:g} s")
    if given.expire_s:
        raise InvalidArgument(
            "--expire needs a stored credential, to ask the forge before a copy is deleted",
            next_step="set a quota, and use --evict",
        )


def _require_repository(resource: Resource) -> None:
    if resource.path.endswith("/"):
        raise InvalidArgument(f"this needs one repository, and {resource.path!r} is a folder")


def _only(resource: Resource, found: list[Mirror]) -> Mirror:
    if not found:
        raise _no_mirror(resource)
    if len(found) > 1:
        raise InvalidArgument(
            f"{resource.path!r} has {len(found)} mirrors", next_step="name one by its URL"
        )
    return found[0]


def _no_mirror(resource: Resource) -> NotFound:
    advice = f"quorepo mirror list {shlex.quote(resource.path)}"
    return NotFound(f"{resource.path!r} has no such mirror", next_step=advice)
