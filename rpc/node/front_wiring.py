"""Assembles a front from the edge's components for reads, with proxies to the edge for the rest."""

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING

from aiohttp import web

from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.fronts import messages
from quorepo.rpc.edge.fronts.api_calls import ForwardedCalls
from quorepo.rpc.edge.fronts.front_calls import ForwardedRefusals, FrontCalls
from quorepo.rpc.edge.fronts.handover import EdgeConnection, Handover
from quorepo.rpc.edge.fronts.link import Handlers, Link
from quorepo.rpc.edge.fronts.relay import Relay
from quorepo.rpc.edge.fronts.remote_parts import (
    NoUpstream,
    RemoteBuilds,
    RemoteLogins,
    RemoteReadSlots,
    RemoteTransferSlots,
)
from quorepo.rpc.edge.fronts.routing import HttpRouting, SshRouting
from quorepo.rpc.edge.grpc.calls.interceptor import Methods
from quorepo.rpc.edge.grpc.transport.connect import connect_routes
from quorepo.rpc.edge.health.activity import ProcessActivity
from quorepo.rpc.edge.reads.pack_readers import Readers
from quorepo.rpc.edge.wiring.access import wire_access
from quorepo.rpc.edge.wiring.api import (
    content_services,
    ref_service,
    repository_service,
    share_request_limits,
    wrapped_methods,
)
from quorepo.rpc.edge.wiring.base import BaseParts, ReplicaParts, wire_replica
from quorepo.rpc.edge.wiring.http_handlers import (
    http_application,
    lfs_handlers,
    smart_http_handlers,
)
from quorepo.rpc.edge.wiring.read_path import ReadParts, wire_content, wire_fetch, wire_lfs
from quorepo.rpc.edge.wiring.ssh_handlers import new_ssh_server, ssh_handlers
from quorepo.rpc.features.web.wiring import wire_site
from quorepo.storage.workers.shares import Shares

if TYPE_CHECKING:  # `new_ssh_server` loads it
    from quorepo.rpc.edge.ssh.ssh_server import SshServer

CACHE_FRACTION = 0.25  # of the edge's sizes of memory caches


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Front:
    """Holds all components of a front, and creates its servers."""

    parts: ReadParts
    handover: Handover
    sources: NoUpstream
    methods: Methods
    ssh_routing: SshRouting
    handlers: Handlers  # of the edge's calls

    def vital_jobs(self) -> list[BackgroundJob]:
        """Returns the front's essential background jobs, without which it may serve no request."""
        return self.parts.vital_read_jobs(self._has_tier)

    async def _has_tier(self) -> bool:
        return self.parts.replica.loads.is_on  # the edge's report sets it

    def git_application(self, runtime_dir: Path) -> web.Application:
        """Creates the HTTP application that serves reads, and relays other requests to the edge."""
        parts, access = self.parts, self.parts.access
        relay = Relay(runtime_dir, parts.base.metrics)
        site = wire_site(parts, [], relay.serve)
        git = smart_http_handlers(parts, site, pushes=None)
        lfs = lfs_handlers(parts)
        application = http_application(parts, [])

        routes = []
        if site is not None:
            routes.append(web.get(site.pattern, git.other))
            application.on_response_prepare.append(site.on_prepare)
        routes += git.read_routes()
        routes += [route for route in lfs.routes() if route.method == "GET"]
        routes += connect_routes(self.methods if parts.config.api.over_http else None)

        routing = HttpRouting(
            access.cookies,
            self.handover,
            access.logins,
            relay,
            site,
            self.sources,
            access.lfs_tokens,
        )
        routing.install(application, routes)
        return application

    def ssh_server(self, address: str, host_keys: list[bytes]) -> SshServer:
        """Creates the SSH server for connections that the edge hands over. Raises ConfigError."""
        return new_ssh_server(self.parts, self.ssh_routing.serve, address, host_keys)


def wire_front(base: BaseParts, joined: EdgeConnection, front_count: int) -> Front:
    """Builds all components of a front that has joined its edge. No job or server runs yet."""
    config = base.member_settings.config
    link = joined.link
    replica = wire_replica(config, base)
    sources = NoUpstream(replica.directory)
    replica.reads.sources = sources
    replica.directory.polls_for_use = False
    replica.loads.cold_slot = lambda: link.holding(messages.TakeSlot("load"))

    builds = RemoteBuilds(link)
    logins = _front_logins(base, replica, link)
    refusals = ForwardedRefusals()
    access = wire_access(config, base, replica, builds, logins, refused_logins=refusals)

    read_slots = RemoteReadSlots(link)
    content = wire_content(config, base, replica, access, builds, read_slots)
    fetch = wire_fetch(config, base, replica, access, builds, front_count)
    transfer_slots = RemoteTransferSlots(link, base.metrics)
    lfs = wire_lfs(config, base, replica, access, transfer_slots, write_parts=None)
    parts = ReadParts(config, base, replica, access, content, fetch, lfs)

    calls = share_request_limits(config, joined.counts, front_count)
    methods = _read_methods(parts, calls)
    ssh_commands = ssh_handlers(parts, pushes=None)
    ssh_routing = SshRouting(ssh_commands, joined.handover, link, sources)
    handlers: Handlers = {
        **_front_calls(parts, link, refusals).handlers,
        **ForwardedCalls(access.logins, methods).handlers,
        messages.ChannelData: ssh_routing.write,
    }
    return Front(parts, joined.handover, sources, methods, ssh_routing, handlers)


def _front_logins(base: BaseParts, replica: ReplicaParts, link: Link) -> Logins:
    remote = RemoteLogins(link)
    logins = Logins(
        replica.directory, remote.identify, remote.refuse, replica.previews, base.users_file
    )
    logins.ask_forge = remote.refuse
    return logins


def _read_methods(parts: ReadParts, calls: Shares) -> Methods:
    services = [
        *content_services(parts),
        ref_service(parts, write_parts=None),
        repository_service(parts, write_calls=[]),
    ]
    return wrapped_methods(parts, services, calls, push_slots=None, retries=None)


def _front_calls(parts: ReadParts, link: Link, refusals: ForwardedRefusals) -> FrontCalls:
    return FrontCalls(
        link=link,
        activity=ProcessActivity(parts.access.guard, parts.config.node),
        logins=parts.access.logins,
        readers=Readers(parts.replica.states, parts.access.guard.contexts),
        reads=parts.replica.reads,
        refusals=refusals,
        shedding=parts.base.shedding,
        stale_reads=parts.replica.stale_reads,
        trail=parts.access.trail,
        metrics=parts.base.metrics,
    )
