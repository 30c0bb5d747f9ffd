"""The life of one pod, from its volumes to its deletion."""

import asyncio
import contextlib
import shutil

from kubernetes.node import fields, image, network
from kubernetes.node.api import Absent, path_of
from kubernetes.node.container import Container, now
from kubernetes.node.volumes import Sources, give_to_group

_REFRESH_S = 10  # of the files from Secrets and ConfigMaps; the kubelet takes about a minute


class Pod:
    def __init__(self, node, manifest):
        self.manifest, self.spec, about = manifest, manifest["spec"], manifest["metadata"]
        if strange := list(fields.unknown(self.spec)):
            raise NotImplementedError(
                f"the stand-in kubelet does not know {about['name']}: {strange}"
            )
        self._node = node
        self._path = path_of("pods", manifest)
        self.spawn = node.spawn
        self.name, self.namespace = about["name"], about["namespace"]
        self.hostname = self.spec.get("hostname", self.name)[:63]
        self.folder = node.folder / "pods" / f"{self.name}.{about['uid'][:8]}"
        self.etc = self.folder / "etc"
        self.sources = Sources(node.api, manifest)
        self.volumes = {}  # by name: (folder, whether it is read-only)
        self.held = set()  # the folders of claims that only one machine can have
        self.address = None
        self.changed, self.deleted = asyncio.Event(), asyncio.Event()
        self.grace_s = self.spec["terminationGracePeriodSeconds"]
        self._phase = "Pending"
        self._first = [Container(self, spec) for spec in self.spec.get("initContainers", ())]
        self._main = [Container(self, spec) for spec in self.spec["containers"]]
        self.containers = {c.status["name"]: c for c in (*self._first, *self._main)}
        self._since = {}

    def note(self, text):
        print(now(), f"{self.name}: {text}", flush=True)

    def delete(self, grace_s):
        self.grace_s = grace_s
        self.deleted.set()

    def links(self):
        links = self._node.services.links
        of_api = {k: v for k, v in links("default").items() if k.startswith("KUBERNETES_")}
        return of_api | (links(self.namespace) if self.spec["enableServiceLinks"] else {})

    async def pause(self, seconds):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.deleted.wait(), seconds)

    async def once_there(self, step):
        """The result of `step` once it finds what it needs; None if the pod is deleted first."""
        told = None
        while not self.deleted.is_set():
            try:
                return await step()
            except Absent as absent:
                if told != (told := str(absent)):
                    self.note(f"waits: {absent}")
            await self.pause(0.5)
        return None

    async def live(self):
        (self.folder / "root").mkdir(parents=True)
        reporter = self.spawn(self._keep_reporting())
        if await self.once_there(self._mount):
            refresher = self.spawn(self._keep_refreshing())
            with self._node.bridge.plugged_in() as self.address:
                self.note(f"starts at {self.address}")
                self.manifest["status"] |= {"podIP": self.address, "hostIP": network.GATEWAY}
                self._write_etc()
                await self._run_containers()
            refresher.cancel()
        self.held.clear()
        self._phase = "Succeeded" if all(c.code == 0 for c in self._main) else "Failed"
        self.note(f"{self._phase}, exit codes {[c.code for c in self.containers.values()]}")
        self.changed.set()
        await reporter
        await self.deleted.wait()
        shutil.rmtree(self.folder / "volumes", ignore_errors=True)
        options = {
            "gracePeriodSeconds": 0,
            "preconditions": {"uid": self.manifest["metadata"]["uid"]},
        }
        with contextlib.suppress(Absent):
            await self._node.api.call("DELETE", self._path, options)

    async def _run_containers(self):
        policy = self.spec["restartPolicy"]
        for container in self._first:
            await container.keep("Never" if policy == "Never" else "OnFailure")
            if container.code != 0:
                return
        self._phase = "Running"
        await asyncio.gather(*(container.keep(policy) for container in self._main))

    async def _mount(self):
        for volume in self.spec.get("volumes", ()):
            name, (kind,) = volume["name"], volume.keys() - {"name"}
            folder, projected = self.folder / "volumes" / name, False
            if kind == "persistentVolumeClaim":
                folder = await self._attach(volume[kind]["claimName"])
            else:
                folder.mkdir(parents=True, exist_ok=True)
                folder.chmod(folder.stat().st_mode | 0o777)
                projected = kind != "emptyDir"
            if projected:
                await self.sources.project(kind, volume[kind], folder)
            elif name not in self.volumes:
                give_to_group(folder, self.spec["securityContext"])
            self.volumes[name] = folder, projected
        return True

    async def _attach(self, name):
        claim = await self.sources.get("persistentvolumeclaims", name)
        folder = self._node.claims.folder_of(claim)
        for other in self._node.pods.values():
            if folder in other.held and other.spec["nodeName"] != self.spec["nodeName"]:
                raise Absent(f"{name} is attached to the machine of {other.name}")
        if "ReadWriteMany" not in claim["spec"]["accessModes"]:
            self.held.add(folder)
        return folder

    async def _keep_refreshing(self):
        while True:
            await asyncio.sleep(_REFRESH_S)
            with contextlib.suppress(Absent):  # the files stay as they are
                await self._mount()

    def _write_etc(self):
        names = self.hostname
        if subdomain := self.spec.get("subdomain"):
            names = f"{names}.{subdomain}.{self.namespace}.svc.{network.DOMAIN} {names}"
        own = {
            "hosts": f"127.0.0.1 localhost\n{self.address} {names}\n",
            "resolv.conf": network.resolv_conf(self.namespace),
        }
        self.etc.mkdir()
        for name, text in (image.FILES | own).items():
            (self.etc / name).write_text(text)

    async def _keep_reporting(self):
        """One report at a time, so that none overtakes the last."""
        while self._phase in ("Pending", "Running"):
            await self._report()
            await self.changed.wait()
        await self._report()

    async def _report(self):
        self.changed.clear()
        ready = all(container.status["ready"] for container in self._main)
        initialized = all(container.code == 0 for container in self._first)
        facts = {
            "PodScheduled": True,
            "Initialized": initialized,
            "ContainersReady": ready,
            "Ready": ready,
        }
        self._since = {fact: self._since.get(fact) or now() for fact in facts.items()}
        status = {
            "phase": self._phase, "hostIP": network.GATEWAY, "podIP": self.address,
            "startTime": self._since["PodScheduled", True],
            "conditions": [
                {"type": kind, "status": str(holds), "lastTransitionTime": since}
                for (kind, holds), since in self._since.items()
            ],
            "initContainerStatuses": [container.status for container in self._first],
            "containerStatuses": [container.status for container in self._main],
        }  # fmt: skip
        with contextlib.suppress(Absent):
            await self._node.api.patch(f"{self._path}/status", self.manifest, status=status)
