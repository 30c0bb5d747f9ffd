"""Makes one attempt to deliver an event to a webhook, with the rights that the webhook's owner has
at that time.
"""

import contextlib
import dataclasses
from contextlib import AbstractContextManager

from quorepo.cluster.state.machine.lookups import access
from quorepo.rpc.edge.access.grants import former_role_on
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.access.outbound_policy import OutboundPolicy
from quorepo.rpc.edge.access.owners import OwnerExpired, Owners
from quorepo.rpc.edge.callbacks.callback_sender import Sender
from quorepo.rpc.edge.events.webhook_records import Webhook
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.request.origin import Clock
from quorepo.rpc.edge.request.rights import Identity, Resource
from quorepo.rpc.features.webhooks.github_events import GithubEvents, Message
from quorepo.rpc.features.webhooks.pages import Pages, PendingDelivery
from quorepo.rpc.features.webhooks.signatures import signed_headers
from quorepo.storage.errors import NotFound, PermissionDenied, Unavailable
from quorepo.v1.event_pb2 import Event
from quorepo.v1.webhook_pb2 import Delivery

_TIMEOUT_S = 15.0  # the least that Standard Webhooks advises
_UNOBSERVED = contextlib.nullcontext()


class Purged(NotFound):
    """Raised when a webhook payload cannot be built, because a purge has erased its refs."""


def delivery_of(due: PendingDelivery) -> Delivery:
    """Converts a pending webhook delivery that has not been attempted yet to the `Delivery` message
    that the API lists.
    """
    return Delivery(
        id=due.id,
        event="push" if due.change else "repository",
        repository=due.path_then or due.event.path,
        ref=due.change.name.decode(errors="backslashreplace") if due.change else "",
        time=due.event.time,
    )


@dataclasses.dataclass(eq=False, repr=False)
class Deliverer:
    """Sends one webhook request, after it has checked the rights of the webhook's owner.

    Lives in the edge's event loop.
    """

    bodies: GithubEvents
    directory: Directory
    guard: Guard
    owners: Owners
    pages: Pages
    reads: Reads
    sender: Sender
    outbound_policy: OutboundPolicy
    clock: Clock
    metrics: EdgeMetrics

    def owner(self, webhook: Webhook, last_path: str = "") -> Identity | None:
        """Returns the identity of the webhook's owner, or None if the owner's permission ended with
        the repository's deletion.

        Raises PermissionDenied if the owner's right has ended otherwise, or Unavailable.
        """
        scope, record = webhook.scope, webhook.stored.owner
        if scope.endswith("/"):
            return self.owners.admin_of(record, "webhook", Resource(scope), webhook_id=webhook.id)
        path = self._path(scope)
        try:
            return self.owners.admin_of(
                record, "webhook", Resource(path or last_path or "/", scope), webhook_id=webhook.id
            )
        except PermissionDenied as error:
            if path or (last_path and isinstance(error, OwnerExpired)):  # the event must wait
                raise
            return None

    def may_read(self, identity: Identity, resource: Resource) -> bool:
        """Returns whether a user may read a repository's events.

        A grant that hid the repository ends with its deletion, but still hides the events.
        """
        if not self.guard.may(identity, "read", resource):
            return False
        if identity.role != "none" or self._path(resource.repository_id):
            return True
        return former_role_on(self.directory, identity.account, resource) != "none"

    async def send(
        self,
        webhook: Webhook,
        due: PendingDelivery,
        around: AbstractContextManager[None] = _UNOBSERVED,
    ) -> bool:
        """Posts an event to a webhook's URL; returns False, and sends nothing, if the event has no
        webhook payload or the webhook's owner may not see it.

        `around` encloses the HTTP request alone, without the time to build its body.
        Raises a QuorepoError that says why the delivery failed.
        """
        repository_id = due.event.repository_id
        event = Event()
        event.CopyFrom(due.event)  # a later attempt needs the original paths
        event.path = self._path(repository_id) or event.path

        may_be_purged = due.change is not None and not self._path(repository_id)
        if may_be_purged and await self.pages.purged({repository_id}):
            raise Purged("the repository was purged")

        owner = self.owner(webhook, event.path)
        if owner is None:
            return False
        self._hide_paths(event, owner, due.path_then)

        view = await self.reads.find(event.path, consistency="local") if event.path else None
        if view is not None and view.repository_id != repository_id:
            view = None  # another repository has that path now
        if not (event.path or event.old_path):
            return False

        if due.change is None:
            event.path = event.path or event.old_path
            message = self.bodies.other(view, event)
        else:
            message = await self.bodies.push(view, event, due.change)
        if message is None:
            return False

        await self._post(webhook, due.id, message, around)
        return True

    async def ping(self, webhook: Webhook, delivery_id: str) -> None:
        """Posts a ping event. Raises as `send`."""
        if self.owner(webhook) is None:
            raise NotFound("the webhook's repository was deleted")
        message = self.bodies.ping(self.path_of(webhook) or "/", webhook.scope)
        await self._post(webhook, delivery_id, message, _UNOBSERVED)

    def path_of(self, webhook: Webhook) -> str:
        """Returns the webhook's path; empty if its repository was deleted."""
        return webhook.scope if webhook.scope.endswith("/") else self._path(webhook.scope)

    def _hide_paths(self, event: Event, owner: Identity, path_then: str) -> None:
        """Removes from an event the paths that the webhook's owner may not learn."""
        repository_id = event.repository_id

        # If the repository has moved out of the owner's reach, the event names its former path.
        # No view of it opens there, so the message shows no commits.
        if event.path and not self._may_receive_events(owner, Resource(event.path, repository_id)):
            event.path = path_then

        for name in ("path", "old_path", "new_path"):
            path = getattr(event, name)
            if path and not self._may_receive_events(owner, Resource(path, repository_id)):
                event.ClearField(name)

    def _may_receive_events(self, owner: Identity, resource: Resource) -> bool:
        """Returns whether the owner may read a repository and no rule bans its webhooks there."""
        try:
            self.owners.require_no_ban(owner, "webhook", resource)
        except PermissionDenied:
            return False
        return self.may_read(owner, resource)

    async def _post(
        self,
        webhook: Webhook,
        delivery_id: str,
        message: Message,
        around: AbstractContextManager[None],
    ) -> None:
        if reason := await self.outbound_policy.reason():
            raise Unavailable(f"nothing is sent, because {reason}")
        stored, now_s = webhook.stored, self.clock.now_ms() // 1000
        headers = signed_headers(message, delivery_id, stored.secret.encode(), now_s)
        try:
            with around:
                await self.sender.post(stored.url, headers, message.body, _TIMEOUT_S)
        except Unavailable:
            self.metrics.webhook_requests.labels("failed").inc()
            raise
        self.metrics.webhook_requests.labels("delivered").inc()

    def _path(self, repository_id: str) -> str:
        return min(self.directory.rows(access.paths_of, repository_id), default="")
