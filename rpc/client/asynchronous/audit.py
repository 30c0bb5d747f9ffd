"""`client.audit`: the audit log of a path's changes, refusals and reads."""

from collections.abc import AsyncIterator, Sequence
from datetime import UTC, datetime
from typing import cast

from quorepo.rpc.client import codecs
from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.audit_types import AuditKind, AuditNode, AuditPage, AuditRecord, AuditRef
from quorepo.rpc.client.by_name import utc_time
from quorepo.rpc.client.choices import choice
from quorepo.v1 import audit_pb2 as pb

_KINDS = {
    "change": pb.AuditRecord.KIND_CHANGE,
    "refusal": pb.AuditRecord.KIND_REFUSAL,
    "read": pb.AuditRecord.KIND_READ,
}
_WORDS = {number: cast(AuditKind, word) for word, number in _KINDS.items()}


class Audit:
    """The client's methods for reading the audit log. They call AuditService."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def pages(
        self,
        path: str = "/",
        *,
        user: str = "",
        token_id: str = "",
        since: datetime | None = None,
        kinds: Sequence[AuditKind] = (),
        page_size: int = 1000,
        token: str = "",
    ) -> AsyncIterator[AuditPage]:
        """Yields pages of a path's audit records; only for its admins.

        A page may be empty; its `nodes` say whose refusals and reads are missing.

        Args:
            path: one repository (`team/app`), all below a path (`team/`), or `/`.
            user: NAME includes `NAME:sub`.
            token_id: only requests with this token, or with tokens that it minted.
            since: a time without a zone is in UTC.
            kinds: empty: all.
            token: `next_token` of a page with the same arguments.
        """
        request = pb.ListAuditRecordsRequest(
            path=path,
            user=user,
            token_id=token_id,
            since=codecs.timestamp(since),
            kinds=[choice("kinds", _KINDS, kind) for kind in kinds or _KINDS],
            page_size=page_size,
            page_token=token,
        )
        while True:
            answer: pb.ListAuditRecordsResponse = await self._calls.unary(request)
            records, nodes = map(_record, answer.records), map(_node, answer.nodes)
            cut_time = answer.cut_time.ToDatetime(UTC) if answer.HasField("cut_time") else None
            yield AuditPage(tuple(records), tuple(nodes), answer.next_page_token, cut_time)
            if not answer.next_page_token:
                return
            request.page_token = answer.next_page_token


def _record(message: pb.AuditRecord) -> AuditRecord:
    return AuditRecord(
        time=utc_time(message.time),
        kind=_WORDS[message.kind],
        user=message.user,
        user_label=message.user_label,
        token_id=message.token_id,
        action=message.action,
        path=message.path,
        repository_id=message.repository_id,
        subject=message.subject,
        reason=message.reason,
        detail=message.detail,
        refs=tuple(AuditRef(ref.name, ref.old_oid, ref.new_oid) for ref in message.refs),
        refs_more=message.refs_more,
        request_id=message.request_id,
        count=message.count,
        node=message.node,
        via=message.via,
        client=message.client,
    )


def _node(message: pb.AuditNode) -> AuditNode:
    kept_since = {name: time.ToDatetime(UTC) for name, time in sorted(message.kept_since.items())}
    return AuditNode(message.name, message.answered, kept_since, message.problem)
