"""WebhookService of quorepo.v1: adds, removes and lists webhooks, and shows their deliveries."""

import dataclasses
import hashlib
from urllib.parse import urlsplit

from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.schema.policy_kinds import WEBHOOK, WEBHOOK_SKIP
from quorepo.internal.v1.access_pb2 import ChangeAccess, SetPolicy
from quorepo.internal.v1.webhook_pb2 import StoredWebhook, WebhookState
from quorepo.rpc.config.sections import CallbacksSection
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.owners import Owners, owner_name
from quorepo.rpc.edge.access.ref_patterns import checked_patterns
from quorepo.rpc.edge.events import webhook_records as records
from quorepo.rpc.edge.events.event_cursors import parsed
from quorepo.rpc.edge.grpc.calls.error_status import Context
from quorepo.rpc.edge.grpc.calls.interceptor import caller
from quorepo.rpc.edge.grpc.services.access.access_service import AccessCalls
from quorepo.rpc.edge.grpc.services.common.conversions import PageKey, page_size
from quorepo.rpc.edge.outbound_urls import check_url
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.origin import parse_request_id
from quorepo.rpc.edge.request.rights import Resource
from quorepo.rpc.features.webhooks.deliverer import Deliverer, delivery_of
from quorepo.rpc.features.webhooks.mistakes import WebhookWarnings
from quorepo.rpc.features.webhooks.pages import Pages, PendingDelivery
from quorepo.rpc.features.webhooks.signatures import signing_key
from quorepo.storage.errors import InvalidArgument, LimitExceeded, NotFound, Unavailable
from quorepo.v1 import access_pb2, webhook_pb2_grpc
from quorepo.v1 import webhook_pb2 as pb

_PAGE_SIZE, _PAGE_SIZE_MAX = 100, 1000
_SECRET_CHARACTERS_MIN, _SECRET_CHARACTERS_MAX = 16, 1024
_PER_PATH_MAX = 50
_EVENTS = ("push", "repository")


@dataclasses.dataclass(eq=False, repr=False)
class WebhookService(webhook_pb2_grpc.WebhookServiceServicer):
    """Manages webhooks and their deliveries. See protos/quorepo/v1/webhook.proto."""

    access_calls: AccessCalls
    deliverer: Deliverer
    directory: Directory
    guard: Guard
    mistakes: WebhookWarnings
    owners: Owners
    pages: Pages
    callbacks_config: CallbacksSection

    async def AddWebhook(self, request: pb.AddWebhookRequest, context: Context) -> pb.Webhook:
        """Stores a webhook without calling it. Its address is checked at each use."""
        resource = await self.guard.administered(caller(), request.path, with_storage=True)
        request.request_id = str(parse_request_id(request.request_id))

        if request.replaces:
            former, start, _ = await self._found(resource, request.replaces)
            scope, name = former.scope, former.id
            kept = former.stored
            # Else any admin of the path could get signed requests that the old receiver takes.
            if request.url and not request.secret and _bare(request.url) != _bare(kept.url):
                raise InvalidArgument(
                    "a webhook's secret is not kept when its URL changes",
                    next_step="give the secret too (--secret-file)",
                )
        else:
            scope = resource.scopes[0]
            name = self._new_id(resource, request.request_id)
            events = await self.pages.stream()
            start = events.cursor.packed()  # a new webhook gets only later events
            kept = StoredWebhook()

        stored = StoredWebhook(
            url=request.url or kept.url,
            secret=request.secret or kept.secret,
            events=sorted(set(request.events)) or kept.events or ["push"],
            ref_patterns=checked_patterns(request.ref_patterns) or kept.ref_patterns,
            owner=self.owners.record(caller(), "webhook", resource),
            start=start,
            spans=kept.spans,
        )
        _check(stored, self.callbacks_config)

        webhook = records.Webhook(scope, name, stored)
        shown = _shown(self.deliverer.path_of(webhook), webhook)
        record = stored.SerializeToString()

        keys = [(resource.scopes[0], other) for other in self._ids(resource) if other != name]
        others = [row[0] for row in await self.directory.many_rows(records.saved, keys)]
        shown.warnings.extend(await self.mistakes.of(resource, stored, others))

        policy = SetPolicy(kind=WEBHOOK, scope=scope, name=name, record=record, summary=shown.url)
        if request.unique:
            policy.unique_url = _bare(stored.url)
        await self.access_calls.commit(request, context, ChangeAccess(set_policy=policy))
        return shown

    async def RemoveWebhook(
        self, request: pb.RemoveWebhookRequest, context: Context
    ) -> access_pb2.AccessChange:
        """Removes a webhook. Apply checks that it exists, so that a retry gets the first answer."""
        resource = await self.guard.administered(caller(), request.path)
        scope, name = await self._key(resource, request.webhook)
        change = ChangeAccess(set_policy=SetPolicy(kind=WEBHOOK, scope=scope, name=name))
        return (await self.access_calls.commit(request, context, change))[0]

    async def ListWebhooks(
        self, request: pb.ListWebhooksRequest, context: Context
    ) -> pb.ListWebhooksResponse:
        """Returns a page of webhooks, sorted by path and id."""
        directory = self.directory
        resource = await self.guard.administered(caller(), request.path or "/")
        key = PageKey("webhooks", resource.path)
        path, _, name = key.key(request.page_token).decode(errors="replace").partition("\0")
        size = page_size(request.page_size, _PAGE_SIZE, _PAGE_SIZE_MAX)
        rows = await directory.many_rows(records.listed, resource.path, (path, name), size + 1)
        paths = {(scope, name): path for path, scope, name in rows[:size]}
        skips = set(await directory.many_rows(records.skipped))
        answer = pb.ListWebhooksResponse()
        for webhook, _, state in await directory.many_rows(records.saved, list(paths)):
            shown = _shown(paths[webhook.scope, webhook.id], webhook)
            shown.problem = records.problem_of(state, skips, directory.now_ms())
            answer.webhooks.append(shown)
        if len(rows) > size:
            path, _, name = rows[size - 1]
            answer.next_page_token = key.token(f"{path}\0{name}".encode())
        return answer

    async def GetDeliveries(
        self, request: pb.GetDeliveriesRequest, context: Context
    ) -> pb.GetDeliveriesResponse:
        """Lists a webhook's oldest failing and latest finished deliveries, as they were last
        saved.
        """
        resource = await self.guard.administered(caller(), request.path)
        _, _, state = await self._found(resource, request.webhook)
        lost = [state.lost] if state.lost.id else []
        listed = [entry.delivery for entry in self._readable(state)]
        return pb.GetDeliveriesResponse(deliveries=lost + listed)

    async def SendDelivery(self, request: pb.SendDeliveryRequest, context: Context) -> pb.Delivery:
        """Sends a ping or resends a delivery. A receiver's failure is returned, not raised."""
        resource = await self.guard.administered(caller(), request.path, with_storage=True)
        webhook, _, state = await self._found(resource, request.webhook)
        due = await self._due(webhook, state, request.delivery) if request.delivery else None
        ping = pb.Delivery(id=str(parse_request_id(request.request_id)), event="ping")
        ping.time.FromMilliseconds(self.directory.now_ms())
        delivery = delivery_of(due) if due else ping
        delivery.state, delivery.attempts = "delivered", 1
        try:
            if due is None:
                await self.deliverer.ping(webhook, ping.id)
            elif not await self.deliverer.send(webhook, due):
                raise NotFound("the webhook's owner may not read that repository any more")
        except Unavailable as error:
            delivery.state, delivery.error = "failing", error.message
        return delivery

    async def SkipDelivery(
        self, request: pb.SkipDeliveryRequest, context: Context
    ) -> access_pb2.AccessChange:
        """Marks a webhook's failing delivery as skipped, so that later events are sent. The
        delivering node notices that within a second.
        """
        resource = await self.guard.administered(caller(), request.path)
        webhook, _, state = await self._found(resource, request.webhook)
        # A duplicate delivery can be listed as both failing and finished. It counts as failing.
        listed = [state.lost, *(entry.delivery for entry in self._readable(state))]
        found = next((each for each in listed if each.id == request.delivery), None)
        if not request.delivery or found is None:
            raise _unlisted()
        if found.state == "delivered":
            raise InvalidArgument(
                f"{found.id} was already delivered",
                next_step="look for a failing one: quorepo webhook deliveries",
            )
        name = f"{webhook.id}/{request.delivery}"
        policy = SetPolicy(kind=WEBHOOK_SKIP, scope=webhook.scope, name=name, record=b"\1")
        change = ChangeAccess(set_policy=policy)
        return (await self.access_calls.commit(request, context, change))[0]

    def _ids(self, resource: Resource) -> list[str]:
        rows = self.directory.rows(access.policies_on, WEBHOOK, resource.scopes[:1])
        return [row.name for row in rows]

    def _new_id(self, resource: Resource, request_id: str) -> str:
        name, others = hashlib.sha256(request_id.encode()).hexdigest()[:12], self._ids(resource)
        if name not in others and len(others) >= _PER_PATH_MAX:
            raise LimitExceeded(
                f"{resource.path!r} already has {_PER_PATH_MAX} webhooks",
                limit="webhooks of a path",
                next_step="remove one",
            )
        return name

    async def _key(self, resource: Resource, name: str) -> tuple[str, str]:
        """Returns a webhook's scope and id. `/` finds the webhooks of all scopes, because a deleted
        repository has no path.
        """
        scope, name = resource.scopes[0], name[:64]
        if name and scope == "/":
            scope = min(await self.directory.many_rows(records.scopes_of, name), default=scope)
        return scope, name or self._only(resource)

    def _only(self, resource: Resource) -> str:
        ids = self._ids(resource)
        if len(ids) > 1:
            raise InvalidArgument(
                f"{resource.path!r} has {len(ids)} webhooks",
                next_step=f"name one: {', '.join(ids)}",
            )
        return "".join(ids)

    async def _found(
        self, resource: Resource, name: str
    ) -> tuple[records.Webhook, bytes, WebhookState]:
        for found in await self.directory.many_rows(
            records.saved, [await self._key(resource, name)]
        ):
            return found
        raise NotFound(
            f"there is no such webhook on exactly {resource.path!r}",
            next_step="quorepo webhook list",
        )

    def _readable(self, state: WebhookState) -> list[WebhookState.Entry]:
        return [
            entry
            for entry in (*state.failing, *state.finished)
            if self.deliverer.may_read(
                caller(), Resource(entry.delivery.repository or "/", entry.repository_id)
            )
        ]

    async def _due(
        self, webhook: records.Webhook, state: WebhookState, wanted: str
    ) -> PendingDelivery:
        entry = next((each for each in self._readable(state) if each.delivery.id == wanted), None)
        if entry is None:
            raise _unlisted()
        stream, has_more = await self.pages.stream(), True
        cursor, _ = await self.pages.continued(stream, parsed(entry.cursor))
        while has_more:
            items, cursor, has_more = await self.pages.after(stream, cursor)
            for item in items:
                for due in self.pages.due(webhook, item):
                    if due.id == wanted:
                        return due
                if item.event.time.seconds > entry.delivery.time.seconds + 60:
                    has_more = False
        raise NotFound("the history does not have the event of this delivery any more")


def _unlisted() -> NotFound:
    return NotFound("the webhook lists no such delivery", next_step="quorepo webhook deliveries")


def _bare(url: str) -> str:
    return url.partition("?")[0]


def _shown(path: str, webhook: records.Webhook) -> pb.Webhook:
    stored = webhook.stored
    return pb.Webhook(
        id=webhook.id,
        path=path,
        repository_id="" if webhook.scope.endswith("/") else webhook.scope,
        url=records.shown_url(stored),
        events=stored.events,
        ref_patterns=stored.ref_patterns,
        owner=owner_name(stored.owner),
    )


def _check(stored: StoredWebhook, config: CallbacksSection) -> None:
    if stored.url.endswith(records.HIDDEN_QUERY):
        raise InvalidArgument(
            "url has the masked query that listings show", next_step="give its real query"
        )
    if "#" in stored.url:
        raise InvalidArgument("url must not have a fragment")
    # A query is allowed here, and has to pass the checks of a path.
    check_url(stored.url.replace("?", "/"), "check the signature of the requests instead")
    if urlsplit(stored.url).scheme == "http" and not config.allow_http:
        raise InvalidArgument(
            "webhooks are sent over https only",
            next_step="use https://, or ask the operator for callbacks.allow_http",
        )
    if not _SECRET_CHARACTERS_MIN <= len(stored.secret) <= _SECRET_CHARACTERS_MAX:
        raise InvalidArgument(
            f"a secret has {_SECRET_CHARACTERS_MIN} to {_SECRET_CHARACTERS_MAX} characters",
            next_step="generate one: openssl rand -hex 32",
        )
    signing_key(stored.secret.encode())
    if not set(stored.events) <= set(_EVENTS):
        raise InvalidArgument(f"the kinds of event are {' and '.join(_EVENTS)}")
