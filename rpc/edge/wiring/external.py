"""Builds the edge's clients of other servers, and the authenticator that uses them."""

import dataclasses

from quorepo.rpc.config.node_config import NodeConfig
from quorepo.rpc.edge.access.guests import Guests
from quorepo.rpc.edge.access.issuer_keys import IssuerKeys
from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.access.outbound_policy import OutboundPolicy
from quorepo.rpc.edge.access.owners import Owners
from quorepo.rpc.edge.callbacks.callback_sender import Sender
from quorepo.rpc.edge.callbacks.ref_changes import Callbacks
from quorepo.rpc.edge.members.peer_channels import PeerChannels
from quorepo.rpc.edge.wiring.base import BaseParts, ReplicaParts


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class ExternalParts:
    """The components that query callbacks, token issuers and other edges while a client waits."""

    owners: Owners
    sender: Sender
    callbacks: Callbacks
    outbound_policy: OutboundPolicy
    issuer_keys: IssuerKeys
    peers: PeerChannels


def wire_external(config: NodeConfig, base: BaseParts, replica: ReplicaParts) -> ExternalParts:
    """Builds the clients of callbacks, token issuers and other edges."""
    owners = Owners(replica.directory, base.users_file)
    sender = Sender(owners.why_stopped, base.clock, base.metrics, config.callbacks, config.node)
    callbacks = Callbacks(sender, config.advertise, config.git)
    outbound_policy = OutboundPolicy(base.core, config.node)
    issuer_keys = IssuerKeys(
        core=base.core,
        directory=replica.directory,
        sender=sender,
        outbound_policy=outbound_policy,
        clock=base.clock,
        metrics=base.metrics,
        node=config.node,
    )
    peers = PeerChannels(config)
    return ExternalParts(owners, sender, callbacks, outbound_policy, issuer_keys, peers)


def edge_logins(base: BaseParts, replica: ReplicaParts, external: ExternalParts) -> Logins:
    """Creates the edge's authenticator, which may query callbacks and token issuers."""
    guests = Guests(replica.directory, external.sender, base.tasks)
    return Logins(
        directory=replica.directory,
        identify_guest=guests.identify,
        refresh_keys=external.issuer_keys.after_unknown_key,
        previews=replica.previews,
        users_file=base.users_file,
    )
