"""Builds the components of a front: the edge's read path, with links to what only the edge has."""

from __future__ import annotations

from pathlib import Path
from typing import Any, NoReturn

from aiohttp import web

from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.fronts import messages
from quorepo.rpc.edge.fronts.api_calls import PassedCalls
from quorepo.rpc.edge.fronts.front_calls import ForwardedRefusals, FrontCalls
from quorepo.rpc.edge.fronts.handover import Joined
from quorepo.rpc.edge.fronts.link import Handlers
from quorepo.rpc.edge.fronts.relay import Relay
from quorepo.rpc.edge.fronts.remote_parts import (
    NoSources,
    RemoteBuilds,
    RemoteLogins,
    RemoteReadSlots,
    RemoteTransferSlots,
)
from quorepo.rpc.edge.fronts.routing import HttpRouting, SshRouting
from quorepo.rpc.edge.grpc.transport.connect import connect_routes
from quorepo.rpc.edge.health.activity import ProcessActivity
from quorepo.rpc.edge.reads.pack_readers import Readers
from quorepo.rpc.edge.wiring.api import read_services, wrapped_methods
from quorepo.rpc.edge.wiring.pages import web_site
from quorepo.rpc.edge.wiring.read_path import ReadPath


class _OnlyInEdge:
    """Stands for a part that the shared handlers use only for requests that a front relays."""

    def __getattr__(self, name: str) -> NoReturn:
        raise AssertionError(f"a front must relay the request that needs {name!r}")


_ABSENT: Any = _OnlyInEdge()


class Front(ReadPath):
    """Builds and holds all components of a front."""

    cache_fraction = 0.25
    entry_limit = erasures = fork_space = lfs_uploads = maintenance = minter = purges = _ABSENT
    push_slots = pushes = quotas = readiness = ref_restores = ref_updates = repositories = _ABSENT
    repository_rules = retries = rule_checker = separate_forks = transactions = _ABSENT
    commit_names = folder_targets = large_entries = path_warnings = restrictions = _ABSENT
    folder_moves = lfs_checker = _ABSENT

    def wire(self, joined: Joined, front_count: int) -> None:
        """Adds the parts that need the edge."""
        config = self.config
        link = joined.link
        self._handover = joined.handover
        self.directory.polls_for_use = False
        self.reads.sources = self._sources = NoSources(self.directory)
        self.refused_logins = refusals = ForwardedRefusals()
        self.read_slots = RemoteReadSlots(link)
        self.transfer_slots = RemoteTransferSlots(link, self.metrics)
        self.loads.cold_slot = lambda: link.holding(messages.TakeSlot("load"))
        builds = RemoteBuilds(link)
        remote = RemoteLogins(link)
        logins = Logins(
            self.directory, remote.identify, remote.refuse, self.previews, self.users_file
        )
        logins.ask_forge = remote.refuse
        self._wire_guard(config, logins)
        self._wire_limits(config, joined.counts, front_count)
        self._wire_reads(config, builds)
        self._wire_fetches(config, builds, front_count)
        self._wire_reads_and_writes(config)
        self.methods = wrapped_methods(self, read_services(self))
        self.ssh_routing = SshRouting(self.ssh_commands, joined.handover, link, self._sources)
        calls = FrontCalls(
            link=link,
            activity=ProcessActivity(self.guard, config.node),
            logins=logins,
            readers=Readers(self.states, self.guard.contexts),
            reads=self.reads,
            refusals=refusals,
            shedding=self.shedding,
            stale_reads=self.stale_reads,
            trail=self.trail,
            metrics=self.metrics,
        )
        self.handlers: Handlers = {
            **calls.handlers,
            **PassedCalls(logins, self.methods).handlers,
            messages.ChannelData: self.ssh_routing.write,
        }

    async def _has_tier(self) -> bool:
        return self.loads.is_on  # the edge's report sets it

    def git_application(self, runtime_dir: Path) -> web.Application:
        """Creates the HTTP application that serves reads and relays the rest."""
        site = web_site(self, [])
        smart_http = self._smart_http(site)
        application = self._application([])
        routes = []
        if site is not None:
            routes.append(web.get(site.pattern, smart_http.other))
            application.on_response_prepare.append(site.on_prepare)
        routes += smart_http.read_routes()
        routes += [route for route in self._lfs_transfers().routes() if route.method == "GET"]
        routes += connect_routes(self.methods if self.config.api.over_http else None)
        relay = Relay(runtime_dir, self.metrics)
        routing = HttpRouting(
            self.cookies, self._handover, self.logins, relay, site, self._sources, self.lfs_tokens
        )
        routing.install(application, routes)
        return application
