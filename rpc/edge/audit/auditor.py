"""Records requests in this node's audit trail, and decides what counts as a read or a refusal.

It never sees a credential, a push option or a URL.
"""

import contextlib
import dataclasses
from typing import Any

from msgspec.structs import replace

from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.access_pb2 import ChangeAccess
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.audit.audit_entries import Entry
from quorepo.rpc.edge.audit.trail import AuditTrail
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.damage import after_proposal
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.phases import RequestSummary
from quorepo.rpc.edge.request.record import Change
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.edge.request.rights import Identity, Resource, normalize_scope
from quorepo.rpc.edge.request.timings import Timings, read_outcome
from quorepo.storage.errors import (
    CancelledByAdmin,
    DamagedState,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from quorepo.storage.processes.logs import request_text

_TEXT_CHARACTERS_MAX = 300
_ACTIONS = {"git-upload-pack": "fetch", "git-receive-pack": "push", "git-upload-archive": "archive"}
_WITHOUT_EFFECT = ("refused", "not_applied")
_NO_REPOSITORY = {"": ""}


class AuditedRequest(RequestContext):
    """A request context that audits the request's read or refusal, and reports its timing."""

    __slots__ = ("_auditor", "_is_read_due", "is_change", "is_read")

    def __init__(
        self,
        auditor: Auditor,
        identity: Identity,
        action: str,
        via: str,
        client: str,
        change: Change | None,
    ) -> None:
        """`action`: git's service or the API method's action. `change`: None for a read."""
        RequestContext.__init__(self, auditor.guard, identity)
        self._auditor = auditor
        self.action, self.via = _ACTIONS.get(action, action), via
        self.client = client
        self.is_change, self._is_read_due = change is not None, change is None
        # The API sets it by `audited_as_read`. A fork or a minted token hands a repository on, and
        # its history does not show that. Monitoring, and the audit's own pages, are not counted.
        self.is_read = change is None
        if change is not None:
            change.on_end, change.before_line = self.note_change, self._report_timing

    def __exit__(self, kind: type[BaseException] | None, *exception: object) -> None:
        if not self.is_change:
            error = self.ended_by or exception[0]
            if self.lacked:
                for path, action in self.lacked.items():
                    detail = f"lacks the right {action!r} {self._as_of()}".strip()
                    self._refused(path, PermissionDenied.reason, detail)
            elif isinstance(error, CancelledByAdmin):
                self.note_read()  # it may have got a part
                self._refused(self.repository, error.reason, error.message)
            elif self.ended_by is not None or isinstance(error, PermissionDenied):
                if self.ended_by is not None:  # it may have got a part
                    self.note_read()
                reason = Unauthenticated if isinstance(error, Unauthenticated) else PermissionDenied
                detail = "" if self.ended_by is None else "access ended during the request"
                self._refused(next(iter(self.used), ""), reason.reason, detail)
            elif self.used or kind is None:
                self.note_read()
            self._report_timing(None, error or self.failure)
        RequestContext.__exit__(self, kind, *exception)
        if self.is_change and self.has_proposed and isinstance(exception[0], DamagedState):
            raise after_proposal(exception[0]) from exception[0]

    def authorize_proposal(self, command: log_pb2.Command, request_digest: bytes = b"") -> None:
        """Checks that the request may still propose a Raft command, and adds the id of the caller's
        token to it for the audit.
        """
        identity = self.identity
        # A change of the members has no level, must not get one, and is not in the history.
        if identity.token_id and command.actor == identity.user and command.level:
            command.token_id = bytes.fromhex(identity.token_id)
        RequestContext.authorize_proposal(self, command, request_digest)

    def note_read(self) -> None:
        """Records this request in the audit as a read of each repository that it used, at most
        once. A request that may last for days calls this at its start.
        """
        if self.is_read and self._is_read_due:
            self._is_read_due = False
            former = self.former_path  # shows admins who has not updated a remote
            detail = former and f"at the former path {former} {self._as_of()}".strip()
            for path, repository_id in (self.used or _NO_REPOSITORY).items():
                self._read(path, repository_id, detail, other_path=former)

    def _report_timing(self, change: Change | None, error: object = None) -> None:
        """Reports the finished request for traces and the log of slow requests.

        A change ends with its record, which may outlast the request; a read ends with `error`.
        """
        if not self._auditor.timings.want(self.phases):
            return
        if change is None:
            what = (self.repository, "", *read_outcome(error))
        else:
            outcome = "ok" if change.is_read and change.outcome == "applied" else change.outcome
            what = (change.path, request_text(change.request_id), outcome, change.reason)
        path, *rest = what
        path = path.strip("/").removesuffix(".git")  # a change may have it as the client spelled it
        ended = RequestSummary(
            self.action, self.identity.user, self.via, self.client, _text(path), *rest
        )
        self._auditor.timings.report(ended, self.phases, change)

    def _as_of(self) -> str:
        return "" if self.moment is None else f"as of {self.moment}"

    def _read(self, path: str, repository_id: str, detail: str = "", other_path: str = "") -> None:
        user, trail = self.identity.user, self._auditor.trail
        entry = Entry(
            user=user,
            user_label=self.identity.label,
            token_id=self.identity.token_id,
            action=self.action,
            path=path,
            repository_id=repository_id,
            detail=detail or self._as_of(),
            other_path=other_path,
            via=self.via,
            client=self.client,
        )
        (trail.reads if user else trail.public_reads).count(entry, self.identity.minted_by or user)

    def note_change(self, change: Change) -> None:
        """Records in the audit which repositories a finished write request read from, and whether
        it was refused.
        """
        if change.outcome == "applied" and self.is_read:
            self._read(*self._auditor.resource(self._path_of(change)))

        # The history of a change does not name the repository that it read from, so both sides get
        # an entry here. That includes a refused change, whose conflict may have shown content.
        source = str(change.details.get("source", ""))
        if source:
            source = self._auditor.resource(source).path
        if source in self.used:
            target = self._path_of(change)
            self._read(source, self.used[source], detail=f"to {target}", other_path=target)
            self._read(*self._auditor.resource(target), detail=f"from {source}", other_path=source)

        # Nor does the history show that a change was exempt from the rules.
        if change.details.get("override_rules") and change.outcome not in _WITHOUT_EFFECT:
            self._read(*self._auditor.resource(self._path_of(change)), detail="overrode the rules")

        # The parts of a batch are recorded one by one.
        if change.outcome in ("refused", "partial") and not change.has_parts:
            self._note_refused_change(change, source)

    def _note_refused_change(self, change: Change, source: str) -> None:
        """Records a refused write with its true reason, and the refs that were refused."""
        line: dict[str, Any] = change.line()
        path = self._path_of(change)

        # The caller is told that a hidden repository does not exist. An auditor needs the truth.
        reason, detail = change.reason, change.why
        if reason == NotFound.reason and path in self.lacked:
            reason, detail = PermissionDenied.reason, f"lacks the right {self.lacked[path]!r}"
        elif source in self.lacked:
            reason, detail = PermissionDenied.reason, "lacks the right 'read' on the source"

        # If no single ref was refused, the request was refused as a whole, and all its refs count.
        refs = tuple(
            (ref["name"], (ref["old"] or "")[:64], (ref["new"] or "")[:64])
            for ref in line.get("refs", ())
            if "refused" in ref or not change.refs_refused
        )
        self._refused(
            path,
            reason,
            detail,
            subject=line.get("subject", ""),
            other_path=self._auditor.resource(line.get("new_path", "")).path or source,
            refs=refs,
            refs_more=max(0, (change.refs_refused or change.refs_count) - len(refs)),
        )

    def _path_of(self, change: Change) -> str:
        """Returns the path to audit. A final slash means a folder only in calls on access."""
        path = self._auditor.resource(change.path).path
        bare = path.removesuffix("/")
        return bare if bare in self.used or bare in self.lacked else path

    def _refused(self, path: str, reason: str, detail: str, **more: Any) -> None:
        user = self.identity.user
        if not user:  # every git asks without a credential first
            return
        resource = self._auditor.resource(path)
        entry = Entry(
            user=user,
            user_label=self.identity.label,
            token_id=self.identity.token_id,
            action=self.action,
            path=resource.path,
            repository_id=resource.repository_id,
            reason=reason,
            detail=_text(detail),
            via=self.via,
            client=self.client,
            **more,
        )
        self._auditor.trail.refusals.count(entry, self.identity.minted_by or user)


@dataclasses.dataclass(eq=False, repr=False)
class Auditor:
    """Records reads, refused requests and refused logins in this node's audit trail."""

    directory: Directory
    guard: Guard
    timings: Timings
    trail: AuditTrail

    def request_context(
        self, identity: Identity, action: str, via: str, client: str, change: Change | None
    ) -> AuditedRequest:
        """Creates the audited context in which one request is served."""
        return AuditedRequest(self, identity, action, via, client, change)

    def unrecorded(self, change: ChangeAccess, origin: Origin) -> None:
        """Counts a sign-out, or a grant that changed nothing. The history has no row for them."""
        entry = Entry(user=origin.actor, action="sign-out")
        if change.HasField("set_grant"):
            grant = change.set_grant
            key = "" if grant.scope.endswith("/") else grant.scope
            entry = replace(
                entry,
                action="grant",
                path=min(self.directory.paths_of(key), default="") if key else grant.scope,
                repository_id=key,
                subject=grant.subject,
                detail=f"{grant.role} (unchanged)",
            )
        if isinstance(ctx := origin.ctx, AuditedRequest):
            identity = ctx.identity
            caller = {"user_label": identity.label, "token_id": identity.token_id}
            entry = replace(entry, via=ctx.via, client=ctx.client, **caller)
        self.trail.reads.count(entry, origin.actor)

    def login_refused(
        self, via: str, client: str, path: str, why: str, user: str, token_id: str
    ) -> None:
        """Counts a refused login."""
        resource = self.resource(path.rstrip("/") if via == "http" else "")
        self.trail.logins.count(
            Entry(
                user=_text(user),
                token_id=token_id,
                action="login",
                path=resource.path,
                repository_id=resource.repository_id,
                reason=Unauthenticated.reason,
                detail=_text(why),
                via=via,
                client=client,
            )
        )

    def resource(self, asked: str) -> Resource:
        """Resolves the path that a client sent to a normalized path and a repository id, for an
        audit record. A text such as `team/../x` names nothing.
        """
        path = ""
        with contextlib.suppress(InvalidArgument, Unavailable):
            path = normalize_scope(asked)
            if self.directory.is_in_use:  # else no grant goes by the id
                return self.directory.resource(path)
        return Resource(path)


def _text(text: str) -> str:
    return text[:_TEXT_CHARACTERS_MAX].encode("utf-8", "backslashreplace").decode()
