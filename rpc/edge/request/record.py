"""Writes one log line for each write request, with its user, refs and outcome.

A line names the user, the address, the refs with their old and new values, and the outcome. Every
protocol (git over HTTP and SSH, gRPC) begins a `Change` when a request arrives and ends it with the
answer. Inner code adds what only it knows (the request id, the old values of refs) through
`current_change()`. So no service writes a line of its own.

Part of it comes from clients and stays text (`storage/processes/logs.py` quotes it). Secrets
never get here: no credential, no value of a push option, no URL of an import.
"""

import asyncio
import contextvars
import dataclasses
import logging
import re
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from types import TracebackType
from typing import Any, Self

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.request.rights import Identity
from quorepo.storage.errors import (
    AppliedBefore,
    OutcomeUnknown,
    QuorepoError,
    Rejected,
    Unauthenticated,
)
from quorepo.storage.processes.logs import (
    LoggedRequest,
    get_logged_request,
    request_text,
    reset_logged_request,
    set_logged_request,
)

log = logging.getLogger("quorepo.rpc.record")  # users filter by this name (docs/security.md)

REFS_MAX = 10  # named in one line; the rest is counted
_TEXT_CHARACTERS_MAX = 1000  # of a path or a ref name, which may be as long as a message
_WHY_CHARACTERS_MAX = 300
_REASONS_MAX = 3
_BARE = re.compile(r'[^\s"]+')
_OK = log_pb2.REF_STATUS_OK
_AGENT_CHARACTERS_MAX = 80


@dataclasses.dataclass(frozen=True, slots=True)
class RefChange:
    """A requested change of one ref, with raw object ids.

    If `new` is None, the ref is deleted. If `expected` is None, the ref must not exist yet, unless
    `any_old` is set.
    """

    name: bytes
    new: bytes | None
    expected: bytes | None
    any_old: bool = False  # do not compare with `expected`


class Refs(list[dict[str, Any]]):
    """The list of a write request's ref changes, formatted for its log line.

    JSON logs show them as objects, and text logs as `NAME OLD..NEW, …`. An empty id means that the
    ref does not exist before or after the change. None means that the id is unknown.
    """

    def add(
        self, name: bytes, old: bytes | None, new: bytes | None, *, refused: bool = False
    ) -> None:
        """Adds one ref's change to a request's log line. The ids are as in the log: empty where the
        ref is absent.
        """
        text = name[:_TEXT_CHARACTERS_MAX].decode("utf-8", "backslashreplace")
        ref: dict[str, Any] = {
            "name": text,
            "old": None if old is None else old.hex(),
            "new": None if new is None else new.hex(),
        }
        if refused:
            ref["refused"] = True
        self.append(ref)

    def __str__(self) -> str:
        return ", ".join(map(_ref_text, self))


def _ref_text(ref: Mapping[str, Any]) -> str:
    """Formats a ref as `NAME OLD..NEW`. Odd names are quoted: a refused one may hold spaces."""
    name: str = ref["name"]
    if _BARE.fullmatch(name) is None:
        name = '"' + name.replace("\\", "\\\\").replace('"', '\\"') + '"'
    old, new = ("?" if ref[key] is None else ref[key] for key in ("old", "new"))
    return f"{name} {old}..{new}{' refused' if 'refused' in ref else ''}"


class Change(LoggedRequest):
    """Collects the user, refs and outcome of one write request, and logs them as one line.

    Inside its `with` block, `current_change()` returns it. It records an exception that leaves the
    block, and ends with the block.
    """

    __slots__ = (
        "_changes",
        "_former",
        "_held",
        "_is_ended",
        "_refused",
        "_results",
        "_started",
        "_token",
        "action",
        "agent",
        "before_line",
        "client",
        "details",
        "forced",
        "has_new_id",
        "has_parts",
        "identity",
        "is_proposed",
        "is_read",
        "names",
        "on_end",
        "outcome",
        "path",
        "reason",
        "refs_count",
        "refs_refused",
        "request",
        "request_digest",
        "via",
        "why",
    )

    def __init__(self, action: str, via: str, client: str, agent: str = "") -> None:
        """`via` is the protocol; `client` the address, without a port."""
        super().__init__()
        self.action, self.via, self.client, self.agent = action, via, client, agent
        self.identity: Identity | None = None
        self.path = ""
        self.refs_count = self.refs_refused = 0
        self.names: Sequence[bytes] = ()  # of refs, where no more than that is known of them
        self._changes: Sequence[RefChange] = ()
        self._refused: Collection[int] = ()
        self._results: Sequence[log_pb2.RefResult] | None = None
        self._former: Mapping[bytes, bytes | None] | None = None
        self.forced = False  # wanted whatever was there
        self.outcome, self.reason, self.why = "applied", "", ""
        self.details: dict[str, object] = {}
        self.request: Any = None  # the protocol's message, from which it fills in the line
        self.is_read = False  # it turned out to change nothing: only a refusal is logged
        self.request_digest = b""  # of an API call, for its last error
        self.has_new_id = False  # this node chose the request id, so it is no retry
        self.has_parts = False  # that have lines of their own
        self.is_proposed = False  # what it wants may be, or come, in the log
        self.before_line: Callable[[Change], None] | None = None  # adds the phases
        self.on_end: Callable[[Change], None] | None = None  # notifies the audit
        self._started = time.monotonic()
        self._held = 1
        self._is_ended = False
        self._token: contextvars.Token[LoggedRequest | None] | None = None

    def __enter__(self) -> Self:
        self._token = set_logged_request(self)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if error is not None:
            self.failed(error)
        self.end()
        assert self._token is not None
        reset_logged_request(self._token)  # a connection serves its next request in the same task

    def part(self, request: Any) -> Change:
        """Returns a separate record for one request of a batched API call."""
        part = Change(self.action, self.via, self.client, self.agent)
        part.identity, part.request, part.on_end = self.identity, request, self.on_end
        return part

    # ---- what became of it

    def failed(self, error: BaseException) -> None:
        """Records the error that ended the request."""
        if isinstance(error, asyncio.CancelledError | ConnectionError):
            outcome = "unknown" if self.is_proposed else "not_applied"
            self.settle(outcome, "CANCELLED", "the client went away")
        elif not isinstance(error, QuorepoError):
            self.settle("unknown", QuorepoError.reason, "internal error, see the lines about it")
        else:
            self.settle(outcome_of(error), error.reason, _why(error))
            if not self.request_id and (known := error.metadata.get("request_id")):
                self.details["request"] = known

    def settle(self, outcome: str, reason: str = "", why: str = "") -> None:
        """Records the outcome: applied, partial, unchanged, refused, not_applied or unknown."""
        self.outcome, self.reason, self.why = outcome, reason, why[:_WHY_CHARACTERS_MAX]

    def asked(self, changes: Sequence[RefChange], refused: Collection[int] = ()) -> None:
        """Records the requested ref changes, and the positions of those that were refused."""
        self._changes, self._refused, self._results = changes, refused, None
        self.refs_count, self.refs_refused = len(changes), len(refused)

    def decided(self, changes: Sequence[RefChange], refused: Mapping[int, str]) -> None:
        """Records a write's ref changes for its log line, with the reasons for those refused, by
        position in `changes`.
        """
        self.asked(changes, refused)
        self._settle_by_refs()
        self.why = "; ".join(sorted(set(refused.values()))[:_REASONS_MAX])[:_WHY_CHARACTERS_MAX]

    def transacted(
        self,
        changes: Sequence[RefChange],
        results: Sequence[log_pb2.RefResult],
        former: Mapping[bytes, bytes | None] | None,
    ) -> None:
        """Records the result of each ref change of an applied transaction, for the request's log
        line. `former` has the old values of the refs that had no expected value; None if they are
        unknown.
        """
        self._changes, self._results, self._former = changes, results, former
        self.refs_count = len(changes)
        self.refs_refused = len(results) - [ref.status for ref in results].count(_OK)
        self._settle_by_refs()

    @property
    def knows_refs(self) -> bool:
        """Whether any ref changes have been recorded for this request's log line."""
        return self.refs_count > 0

    def _logged_refs(self) -> Refs:
        """The first refs, as far as is known now."""
        refs, results = Refs(), self._results
        for name in self.names[:REFS_MAX]:
            refs.add(name, None, None)
        for position, change in enumerate(self._changes[:REFS_MAX]):
            self.forced = self.forced or change.any_old
            old: bytes | None = None if change.any_old else change.expected or b""
            is_refused = position in self._refused if results is None else False
            if results is not None:
                status = results[position].status
                is_refused = status != _OK
                if status == log_pb2.REF_STATUS_STALE:
                    old = results[position].actual_old_oid
                elif change.any_old and not is_refused and self._former is not None:
                    old = self._former.get(change.name) or b""
            refs.add(change.name, old, change.new or b"", refused=is_refused)
        return refs

    def _settle_by_refs(self) -> None:
        if not self.refs_refused:
            self.settle("applied")
        elif self.refs_refused < self.refs_count:
            self.settle("partial", "REFS_REFUSED")
        else:
            self.settle("refused", "REFS_REFUSED")

    # ---- its end

    def hold(self) -> None:
        """Delays the request's log line until a matching call of `end`, for work that outlives the
        request.
        """
        self._held += 1

    def follow(self, task: asyncio.Task[Any]) -> None:
        """Delays the request's log line until `task` ends, even if the client has left."""
        self.hold()
        task.add_done_callback(self._followed)

    def _followed(self, task: asyncio.Task[Any]) -> None:
        if self._held == 1:  # nobody waits any more: what was told of the client is not the end
            self._settle_by_refs()
            error = asyncio.CancelledError() if task.cancelled() else task.exception()
            if error is not None:
                self.failed(error)
            self.details["abandoned"] = True
        self.end()

    def end(self) -> None:
        """Marks the request, or work that delayed its log line with `hold`, as finished, and writes
        that line once all are.
        """
        self._held -= 1
        if self._held or self._is_ended:
            return
        self._is_ended = True
        if self.before_line is not None:
            self.before_line(self)
        if self.has_line and log.isEnabledFor(logging.INFO):
            log.info("change", extra={"fields": self.line()})
        if self.on_end is not None:
            self.on_end(self)

        # The record outlives its request in cycles, and in the context of each task that it began.
        self.request = self._results = self._former = None
        self.names = self._changes = self._refused = ()

    @property
    def has_line(self) -> bool:
        """Whether the request gets a log line of its own: a batched call, a successful read and a
        refused login do not. `rpc/edge/access/refused_logins.py` logs logins.
        """
        if self.has_parts or self.reason == Unauthenticated.reason:
            return False
        return not (self.is_read and self.outcome in ("applied", "unchanged"))

    def line(self) -> dict[str, object]:
        """Returns the fields of the request's log line; those that every line has come first."""
        identity = self.identity
        line_fields: dict[str, object] = {
            "action": self.action,
            "outcome": self.outcome,
            "user": "" if identity is None else identity.user,
            "role": "" if identity is None or identity.is_replicated else identity.role,
            "via": self.via,
            "client": self.client,
            "path": self.path[:_TEXT_CHARACTERS_MAX],
            "request": request_text(self.request_id),
            "seconds": round(time.monotonic() - self._started, 4),
        }

        if self.reason:
            line_fields["reason"] = self.reason
        if self.why:
            line_fields["why"] = self.why

        if self.refs_count:
            refs = self._logged_refs()
            line_fields["refs"] = refs
            if self.refs_count > len(refs):
                line_fields["refs_more"] = self.refs_count - len(refs)
            if self.refs_refused:
                line_fields["refs_refused"] = self.refs_refused

        if self.forced:
            line_fields["forced"] = True
        if self.agent:
            line_fields["agent"] = self.agent[:_AGENT_CHARACTERS_MAX]
        line_fields.update(self.details)
        return line_fields


def current_change() -> Change | None:
    """Returns the object that collects the current request's log line; None unless it writes."""
    work = get_logged_request()
    return work if isinstance(work, Change) else None


def outcome_of(error: QuorepoError) -> str:
    """Returns the outcome to record for a request that ended with this error."""
    if isinstance(error, AppliedBefore):
        return "applied"
    if isinstance(error, OutcomeUnknown) or not isinstance(error, Rejected):
        return "unknown"
    return "not_applied" if error.is_transient else "refused"


def _why(error: QuorepoError) -> str:
    """Returns the message to log; empty for a refused login, which may quote the credential."""
    return "" if isinstance(error, Unauthenticated) else error.message
