"""Builds the components and the API service of webhooks. Only the edge has them."""

import dataclasses

from quorepo.rpc.edge.callbacks.callback_sender import Sender
from quorepo.rpc.edge.wiring.edge import EdgeParts
from quorepo.rpc.features.webhooks.deliverer import Deliverer
from quorepo.rpc.features.webhooks.dispatch import Dispatch
from quorepo.rpc.features.webhooks.github_events import GithubEvents
from quorepo.rpc.features.webhooks.mistakes import WebhookWarnings
from quorepo.rpc.features.webhooks.pages import AllPaths, Pages
from quorepo.rpc.features.webhooks.service import WebhookService


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class WebhookParts:
    """The components that deliver events to webhooks."""

    sender: Sender
    pages: Pages
    deliverer: Deliverer
    dispatch: Dispatch
    service: WebhookService


def wire_webhooks(edge: EdgeParts) -> WebhookParts:
    """Builds the delivery of webhooks."""
    # A sender of their own, so that a receiver's slow name server delays no push's callback.
    config, base, replica, access = edge.config, edge.base, edge.replica, edge.access
    sender = Sender(
        edge.external.owners.why_stopped, base.clock, base.metrics, config.callbacks, config.node
    )
    pages = Pages(
        paths=AllPaths(replica.directory, access.guard, access.visible_repositories),
        reads=replica.reads,
        visible_refs=access.visible_refs,
        visible_repositories=access.visible_repositories,
        git=config.git,
    )
    deliverer = Deliverer(
        bodies=GithubEvents(edge.content.history, config.advertise, config.api, config.git),
        directory=replica.directory,
        guard=access.guard,
        owners=edge.external.owners,
        pages=pages,
        reads=replica.reads,
        sender=sender,
        outbound_policy=edge.external.outbound_policy,
        clock=base.clock,
        metrics=base.metrics,
    )
    dispatch = Dispatch(
        access_changes=access.access_changes,
        core=base.core,
        deliverer=deliverer,
        directory=replica.directory,
        pages=pages,
        states=replica.states,
        outbound_policy=edge.external.outbound_policy,
        origins=base.origins,
        users_file=base.users_file,
        metrics=base.metrics,
        node=config.node,
    )
    service = WebhookService(
        access_calls=edge.policy.access_calls,
        deliverer=deliverer,
        directory=replica.directory,
        guard=access.guard,
        mistakes=WebhookWarnings(replica.states, config.advertise, config.git),
        owners=edge.external.owners,
        pages=pages,
        callbacks_config=config.callbacks,
    )
    return WebhookParts(sender, pages, deliverer, dispatch, service)
