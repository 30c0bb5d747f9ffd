"""The stand-in's process: `python -m kubernetes.node FOLDER`, as PID 1 of new namespaces.

It makes the network and says so. Then it reads a line that tells where the API server is. It ends
with its standard input or at its first error, and the kernel then ends the whole cluster.
"""

import asyncio
import json
import os
import ssl
import subprocess
import sys
import traceback
from pathlib import Path

from aiohttp import web

from kubernetes.node import network
from kubernetes.node.api import Api
from kubernetes.node.pod import Pod
from kubernetes.node.volumes import Claims

MACHINES, ZONES = 6, 3
_PORT = 10250


class Node:
    def __init__(self, folder, bridge, port, token, certificate):
        self.folder, self.bridge = folder, bridge
        self.api = Api(port, token, certificate)
        self.services = network.Services(self.api, port, self.spawn)
        self.claims = Claims(self.api, folder / "claims")
        self.pods = {}  # by uid
        self._certificate = Path(certificate)
        self._tasks = set()

    def spawn(self, work):
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._done)
        return task

    def _done(self, task):
        self._tasks.remove(task)
        if not task.cancelled() and task.exception():
            traceback.print_exception(task.exception())
            os._exit(1)

    async def start(self):
        loop = asyncio.get_running_loop()
        await loop.create_datagram_endpoint(lambda: self.services, (network.GATEWAY, 53))
        await self._serve_logs()
        for number in range(MACHINES):
            await self._register(f"machine-{number}", f"zone-{number % ZONES}")
        self.spawn(self.services.follow_services())
        self.spawn(self.services.follow_endpoints())
        self.spawn(self.claims.follow())
        self.spawn(self._follow_pods())

    async def _register(self, name, zone):
        labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}
        status = {
            "capacity": {"cpu": "64", "memory": "256Gi", "ephemeral-storage": "1Ti", "pods": "110"},
            "conditions": [{"type": "Ready", "status": "True"}],
            "addresses": [{"type": "InternalIP", "address": network.GATEWAY}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": _PORT}},
        }
        machine = {"metadata": {"name": name, "labels": labels}, "status": status}
        await self.api.call("POST", "/api/v1/nodes", machine)
        await self.api.call("PATCH", f"/api/v1/nodes/{name}", {"spec": {"taints": None}})

    async def _follow_pods(self):
        async for manifest, gone in self.api.watch("/api/v1/pods"):
            about = manifest["metadata"]
            if "nodeName" not in manifest["spec"]:
                continue
            if about["uid"] not in self.pods:
                self.pods[about["uid"]] = Pod(self, manifest)
                self.spawn(self.pods[about["uid"]].live())
            if gone or "deletionTimestamp" in about:
                self.pods[about["uid"]].delete(about.get("deletionGracePeriodSeconds", 0))

    async def _serve_logs(self):
        """The API server asks here for `kubectl logs`, and accepts any certificate."""
        app = web.Application()
        app.router.add_get("/containerLogs/{namespace}/{pod}/{container}", self._logs)
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        tls.load_cert_chain(self._certificate, self._certificate.with_suffix(".key"))
        runner = web.AppRunner(app)
        await runner.setup()
        await web.TCPSite(runner, network.GATEWAY, _PORT, ssl_context=tls).start()

    async def _logs(self, request):
        """With `--follow` the answer comes when the container has ended."""
        namespace, name, container = request.match_info.values()
        pods = [p for p in self.pods.values() if (p.namespace, p.name) == (namespace, name)]
        container = pods[-1].containers[container]
        while "follow" in request.query and "running" in container.status["state"]:
            await asyncio.sleep(0.2)
        backing_off = "waiting" in container.status["state"]
        log = container.log(previous="previous" in request.query and not backing_off)
        if not log.exists():
            raise web.HTTPBadRequest(text="the container has not run")
        lines = log.read_bytes().splitlines(keepends=True)
        return web.Response(body=b"".join(lines[-int(request.query.get("tailLines", 0)) :]))


async def main(bridge, api):
    await Node(Path(sys.argv[1]), bridge, **api).start()
    await asyncio.to_thread(sys.stdin.read)
    os._exit(0)


if __name__ == "__main__":
    os.umask(0o022)
    subprocess.run(["mount", "-t", "tmpfs", "none", "/run"], check=True)  # for `ip netns`
    made = network.Bridge()
    print("the network is ready", flush=True)
    os.dup2(2, 1)
    asyncio.run(main(made, json.loads(sys.stdin.readline())))
