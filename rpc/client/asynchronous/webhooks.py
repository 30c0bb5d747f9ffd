"""`client.webhooks`: servers that are notified of changes (docs/mirrors.md)."""

from collections.abc import Sequence

from quorepo.rpc.client import codecs
from quorepo.rpc.client.access_types import AccessChange
from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.asynchronous.listing import Listing, PagedCall
from quorepo.rpc.client.by_name import from_message
from quorepo.rpc.client.webhook_types import Delivery, Webhook
from quorepo.v1 import webhook_pb2 as pb


class Webhooks:
    """The client's methods for webhooks and their deliveries.

    They call WebhookService, for admins of the path. All raise `quorepo.errors.ApiError`.

    `webhook` is an id. It may be left out if the path has only one webhook. With the path `/`,
    it names a webhook of any path, or of a deleted repository.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def add(
        self,
        path: str,
        url: str = "",
        *,
        secret: str = "",
        events: Sequence[str] = (),
        ref_patterns: Sequence[str] = (),
        replaces: str = "",
        unique: bool = False,
        request_id: str | None = None,
    ) -> Webhook:
        """Adds a webhook to `team/app`, `team/` or `/`. `events`: "push" (default), "repository".

        The webhook with the id `replaces` gets the given values instead. It keeps the other values
        and its waiting events. Read `warnings` of the answer.

        Raises:
            AlreadyExists: with `unique`, another webhook of the path has this URL, queries aside.
        """
        request = pb.AddWebhookRequest(
            request_id=codecs.request_uuid(request_id),
            path=path,
            url=url,
            secret=secret,
            events=codecs.texts(events),
            ref_patterns=codecs.texts(ref_patterns),
            replaces=replaces,
            unique=unique,
        )
        return from_message(Webhook, await self._calls.unary(request))

    async def remove(
        self, path: str, webhook: str = "", *, request_id: str | None = None
    ) -> AccessChange:
        """Removes a webhook. Its waiting events are not sent."""
        request = pb.RemoveWebhookRequest(
            request_id=codecs.request_uuid(request_id), path=path, webhook=webhook
        )
        return from_message(AccessChange, await self._calls.unary(request))

    def list(self, path: str = "/", *, page_size: int = 1000) -> Listing[Webhook]:
        """Lists the webhooks on a path and below it."""
        call = PagedCall(
            self._calls,
            pb.ListWebhooksResponse,
            lambda: pb.ListWebhooksRequest(path=path, page_size=page_size),
            lambda answer: (from_message(Webhook, webhook) for webhook in answer.webhooks),
        )
        return Listing(call)

    async def deliveries(self, path: str, webhook: str = "") -> tuple[Delivery, ...]:
        """Returns the oldest failing and latest finished deliveries, as of a few seconds ago."""
        request = pb.GetDeliveriesRequest(path=path, webhook=webhook)
        answer: pb.GetDeliveriesResponse = await self._calls.unary(request)
        return tuple(from_message(Delivery, each) for each in answer.deliveries)

    async def test(self, path: str, webhook: str = "") -> Delivery:
        """Sends a test event, a ping, to a webhook's URL.

        The result's `state` says whether the receiver took it.
        """
        return await self.redeliver(path, webhook, delivery="")

    async def redeliver(self, path: str, webhook: str = "", *, delivery: str) -> Delivery:
        """Resends a webhook event that `deliveries` lists, with the same delivery id."""
        request = pb.SendDeliveryRequest(
            request_id=codecs.request_uuid(None), path=path, webhook=webhook, delivery=delivery
        )
        return from_message(Delivery, await self._calls.unary(request))

    async def skip(
        self, path: str, webhook: str = "", *, delivery: str, request_id: str | None = None
    ) -> AccessChange:
        """Skips a webhook's failing delivery, so that later events are sent, or acknowledges that
        events were lost.
        """
        request = pb.SkipDeliveryRequest(
            request_id=codecs.request_uuid(request_id),
            path=path,
            webhook=webhook,
            delivery=delivery,
        )
        return from_message(AccessChange, await self._calls.unary(request))
