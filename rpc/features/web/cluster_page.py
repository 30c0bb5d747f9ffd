"""The page `/-/cluster`. It shows the node's own last check, so a visitor causes no new one."""

import asyncio
import time

from aiohttp import web

from quorepo.rpc.edge.access.cookies import Cookies
from quorepo.rpc.edge.access.guard import Guard
from quorepo.rpc.edge.health.activity import SIGN_IN_SCHEME, Activity
from quorepo.rpc.edge.health.health_watch import HealthWatch
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.features.web.cluster_picture import drawn_nodes, prose_and_commands, timeline
from quorepo.rpc.features.web.page import Page, SiteRoute
from quorepo.storage.errors import PermissionDenied, Unavailable
from quorepo.storage.processes.tasks import shielded
from quorepo.v1.observation_pb2 import GetActivityResponse, RunningRequest

_REFRESH_S = 5
_ACTIVITY_KEPT_S = 3.0
_REQUESTS_SHOWN = 50


class ClusterPage:
    """Serves the web page of the cluster's health.

    The page works even if the cluster has no majority, or this node's core (Raft) process is down.
    """

    def __init__(
        self, activity: Activity, cookies: Cookies, guard: Guard, health_watch: HealthWatch
    ) -> None:
        self._activity = activity
        self._cookies = cookies
        self._guard = guard
        self._health_watch = health_watch
        self._asked: dict[str, asyncio.Task[GetActivityResponse]] = {}  # by user

    def routes(self) -> list[SiteRoute]:
        """Returns the URL route of the cluster's health page, for `Site` to register."""
        return [SiteRoute("cluster", self._show, needs_sign_in=True)]

    async def _show(self, page: Page) -> web.StreamResponse:
        await self._guard.authorize("read")
        activity = await self._running(page) if self._guard.may(page.identity, "admin") else None
        check, is_paused = await self._health_watch.last_check(), bool(page.param("paused"))
        response = await page.render(
            "cluster.html",
            cluster=check.status,
            assessment=check.assessment,
            at_s=check.at_s,
            nodes=drawn_nodes(check),
            timeline=timeline(check),
            activity=activity,
            requests=[one for one in activity.requests if _is_work(one)] if activity else [],
            requests_shown=_REQUESTS_SHOWN,
            paused=is_paused,
            clock=_clock,
            prose_and_commands=prose_and_commands,
        )
        if not is_paused:
            response.headers["Refresh"] = str(_REFRESH_S)
        return response

    async def _running(self, page: Page) -> GetActivityResponse:
        """Returns the cluster's activity, cached briefly per user: each node checks the user."""
        user = page.identity.user
        if user not in self._asked:
            self._asked[user] = asyncio.create_task(self._ask(page.identity))
            asyncio.get_running_loop().call_later(_ACTIVITY_KEPT_S, self._asked.pop, user)
        return await shielded(self._asked[user])

    async def _ask(self, identity: Identity) -> GetActivityResponse:
        try:
            ticket = await self._cookies.ticket(identity)
        except PermissionDenied, Unavailable:  # the other nodes refuse, and the page says so
            ticket = ""
        return await self._activity.of_cluster(SIGN_IN_SCHEME + ticket)


def _is_work(request: RunningRequest) -> bool:
    """Returns whether to list a request. Pages outside repositories, like this one, are not."""
    return request.action != "page" or bool(request.repository)


def _clock(unix_s: float) -> str:
    return time.strftime("%H:%M:%S", time.gmtime(unix_s))
