"""Builds the components of a front: the edge's read path, with links to what only the edge has."""

from __future__ import annotations

from pathlib import Path
from typing import Any, NoReturn

from aiohttp import web

from quorepo.rpc.edge.access.logins import Logins
from quorepo.rpc.edge.fronts import messages
from quorepo.rpc.edge.fronts.front_calls import ForwardedRefusals, FrontCalls
from quorepo.rpc.edge.fronts.handover import Handover
from quorepo.rpc.edge.fronts.link import Handlers, Link
from quorepo.rpc.edge.fronts.relay import Relay
from quorepo.rpc.edge.fronts.remote_parts import (
    NoSources,
    RemoteBuilds,
    RemoteLogins,
    RemoteTransferSlots,
)
from quorepo.rpc.edge.fronts.routing import HttpRouting, SshRouting
from quorepo.rpc.edge.health.activity import ProcessActivity
from quorepo.rpc.edge.lfs.files import LfsFiles
from quorepo.rpc.edge.lfs.locks import LfsLocks
from quorepo.rpc.edge.read_path import ReadPath
from quorepo.rpc.edge.reads.fork_walks import ForkWalks
from quorepo.rpc.edge.reads.pack_readers import Readers


class _OnlyInEdge:
    """Stands for a part that the shared handlers use only for requests that a front relays."""

    def __getattr__(self, name: str) -> NoReturn:
        raise AssertionError(f"a front must relay the request that needs {name!r}")


# fmt: off
class Front(ReadPath):
    """Builds and holds all components of a front."""

    def wire(self, link: Link, handover: Handover, front_count: int) -> None:
        """Adds the parts that need the edge."""
        config, builds, remote = self.config, RemoteBuilds(link), RemoteLogins(link)
        absent: Any = _OnlyInEdge()
        self.history = self.pushes = self.readiness = absent
        self.directory.polls_for_use = False
        self._handover = handover
        self.reads.sources = self._sources = NoSources(self.directory)
        self.refused_logins = refusals = ForwardedRefusals()
        self.loads.cold_slot = lambda: link.holding(messages.TakeSlot("load"))
        logins = Logins(
            self.directory, remote.identify, remote.refuse, self.previews, self.users_file
        )
        logins.ask_forge = remote.refuse
        self._wire_guard(config, logins)
        self._wire_fetches(config, builds, ForkWalks(builds, self.reads, self.metrics), front_count)
        self.lfs_files = LfsFiles(
            directory=self.directory, guard=self.guard, reads=self.reads, limits=config.limits,
            stale_reads=self.stale_reads, transfer_slots=RemoteTransferSlots(link, self.metrics),
            access_changes=absent, disk=absent, lfs_uploads=absent, origins=absent, pushes=absent,
            push_slots=absent, quotas=absent, repositories=absent, rule_checker=absent,
        )
        self.lfs_locks = LfsLocks(absent, self.lfs_files, self.guard, self.reads, absent)
        self.ssh_routing = SshRouting(self.ssh_commands, handover, link, self._sources)
        calls = FrontCalls(
            link, ProcessActivity(self.guard, config.node), logins,
            Readers(self.states, self.guard.contexts), self.reads, refusals, self.stale_reads,
            self.trail, self.metrics,
        )
        self.handlers: Handlers = {**calls.handlers, messages.ChannelData: self.ssh_routing.write}

    async def _has_tier(self) -> bool:
        return self.loads.is_on  # the edge's report sets it

    def git_application(self, runtime_dir: Path) -> web.Application:
        """Creates the HTTP application that serves reads and relays the rest."""
        downloads = [route for route in self._lfs_transfers().routes() if route.method == "GET"]
        relay = Relay(runtime_dir, self.metrics)
        routing = HttpRouting(self._handover, self.logins, relay, self._sources, self.lfs_tokens)
        application = self._application([])
        routing.install(application, [*self._smart_http(None).read_routes(), *downloads])
        return application
# fmt: on
