"""Serves /readyz, the readiness check for load balancers, on the git port and the metrics port."""

from aiohttp import web

from quorepo.rpc.edge.health.readiness import Readiness
from quorepo.rpc.edge.http.no_cache import NO_CACHE


def ready_routes(readiness: Readiness) -> list[web.RouteDef]:
    """Returns the routes that tell load balancers whether git clients are served here."""

    async def ready(request: web.Request) -> web.Response:
        why = await readiness.unready_reason(request.query.get("service"))
        if why is None:
            return web.Response(text="ready\n", headers=NO_CACHE)
        return web.Response(status=503, text=f"not ready: {why}\n", headers=NO_CACHE)

    return [web.get("/readyz", ready), web.options("/readyz", ready)]  # HAProxy sends OPTIONS
