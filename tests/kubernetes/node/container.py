"""One container of a pod: its process, its probes, its end and its status."""

import asyncio
import contextlib
import ctypes
import datetime
import json
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import aiohttp

from kubernetes.node import image
from kubernetes.node.api import Absent

_CLONE_NEWPID = 0x20000000
_BACKOFF_S_MAX = 4  # the kubelet begins with 10 s and goes up to 300 s


def now():
    return datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _expand(text, variables):
    """$(NAME) is the variable if there is one, and $$ is $."""
    return re.sub(r"\$\$|\$\((.*?)\)", lambda m: variables.get(m[1], m[0]) if m[1] else "$", text)


class Container:
    def __init__(self, pod, spec):
        self._pod = pod
        self._spec = spec
        self._process = None
        self.code = None  # of the last run
        self.status = {
            "name": spec["name"], "image": spec["image"], "imageID": "", "restartCount": 0,
            "ready": False, "started": False, "state": {"waiting": {"reason": "ContainerCreating"}},
        }  # fmt: skip

    def log(self, previous=False):
        return (
            self._pod.folder / f"{self._spec['name']}.{self.status['restartCount'] - previous}.log"
        )

    def _tell(self, **changes):
        self.status.update(changes)
        self._pod.changed.set()

    async def keep(self, policy):
        """Runs the container as often as the restart policy says, or until the pod is deleted."""
        while plan := await self._pod.once_there(self._plan):
            if self.code is not None:
                self.status["restartCount"] += 1
            await self._run(plan)
            again = policy == "Always" or (policy == "OnFailure" and self.code)
            if not again or self._pod.deleted.is_set():
                return
            waiting = {"waiting": {"reason": "CrashLoopBackOff"}}
            self._tell(lastState=self.status["state"], state=waiting)
            await self._pod.pause(min(2 ** self.status["restartCount"], _BACKOFF_S_MAX))

    async def _environment(self):
        sources, links, own = self._pod.sources, self._pod.links(), {}
        for entry in self._spec.get("envFrom", ()):
            kind = "secret" if "secretRef" in entry else "configMap"
            data = await sources.data(f"{kind.lower()}s", entry[f"{kind}Ref"])
            own |= {entry.get("prefix", "") + key: value.decode() for key, value in data.items()}
        for entry in self._spec.get("env", ()):
            kind, wanted = next(iter(entry.get("valueFrom", {"": None}).items()))
            if not kind:
                own[entry["name"]] = _expand(entry.get("value", ""), links | own)
            elif kind == "fieldRef":
                own[entry["name"]] = sources.field(wanted)
            else:
                data = await sources.data(kind.lower().replace("keyref", "s"), wanted)
                if wanted["key"] in data:
                    own[entry["name"]] = data[wanted["key"]].decode()
                elif not wanted.get("optional"):
                    raise Absent(f"no key for {wanted}")
        return links | own

    def _as_user(self, argv):
        security = self._pod.spec["securityContext"] | self._spec["securityContext"]
        uid, gid = security.get("runAsUser", image.UID), security.get("runAsGroup", image.GID)
        return [
            shutil.which("setpriv"), f"--reuid={uid}", f"--regid={gid}",
            f"--groups={security.get('fsGroup', gid)}", "--no-new-privs", "--bounding-set=-all",
            "--", *argv,
        ]  # fmt: skip

    async def _plan(self):
        spec, pod, variables = self._spec, self._pod, await self._environment()
        environment = {**image.ENVIRONMENT, "HOSTNAME": pod.hostname, **variables}
        arguments = spec.get("args", [] if "command" in spec else image.CMD)
        argv = [_expand(w, variables) for w in (*spec.get("command", image.ENTRYPOINT), *arguments)]
        mounts = [*image.MOUNTS, *((f"/etc/{f.name}", str(f), True) for f in pod.etc.iterdir())]
        for mount in spec.get("volumeMounts", ()):
            folder, read_only = pod.volumes[mount["name"]]
            mounts.append((mount["mountPath"], str(folder), read_only or "readOnly" in mount))
        return {
            "root": str(pod.folder / "root"), "hostname": pod.hostname, "mounts": mounts,
            "folder": spec.get("workingDir", image.WORKDIR), "environment": environment,
            "argv": self._as_user(argv),
        }  # fmt: skip

    def _spawn(self, plan):
        """The next child of the calling thread is PID 1 of a new namespace."""
        assert ctypes.CDLL(None).unshare(_CLONE_NEWPID) == 0
        enter = ["nsenter", f"--net=/run/netns/{self._pod.address}", "unshare", "-m", "-u", "-i"]
        builder = [sys.executable, "-I", "-S", Path(__file__).with_name("container_root.py")]
        with self.log().open("ab") as log:
            process = subprocess.Popen(
                [*enter, *builder], stdin=subprocess.PIPE, stdout=log, stderr=log,
                start_new_session=True,
            )  # fmt: skip
        with process.stdin:
            process.stdin.write(json.dumps(plan).encode())
        return process

    async def _run(self, plan):
        loop, began = asyncio.get_running_loop(), now()
        with ThreadPoolExecutor(1) as thread:
            self._process = await loop.run_in_executor(thread, self._spawn, plan)
            ended = loop.run_in_executor(thread, self._process.wait)
            self._tell(state={"running": {"startedAt": began}})
            watchers = [self._pod.spawn(self._watch()), self._pod.spawn(self._stop_at_deletion())]
            code = await ended
        for watcher in watchers:
            watcher.cancel()
        self.code = code if code >= 0 else 128 - code
        end = {"exitCode": self.code, "reason": "Error" if code else "Completed"}
        if code and self._spec["terminationMessagePolicy"] == "FallbackToLogsOnError":
            end["message"] = self.log().read_text(errors="replace")[-2048:]
        end |= {"startedAt": began, "finishedAt": now()}
        self._tell(state={"terminated": end}, ready=False, started=False)

    async def _stop_at_deletion(self):
        await self._pod.deleted.wait()
        await self._stop("the pod is deleted")

    async def _stop(self, why):
        """The end of the process cancels this."""
        self._pod.note(f"stopping {self._spec['name']}: {why}")
        self._process.terminate()
        await asyncio.sleep(max(self._pod.grace_s, 2))
        self._pod.note(f"killing {self._spec['name']}: the grace period is over")
        self._process.kill()

    async def _watch(self):
        async for works in self._verdicts("startupProbe"):
            if not works:
                return await self._stop("its startup probe failed")
            break
        self._tell(started=True)
        await asyncio.gather(self._watch_readiness(), self._watch_liveness())
        return None

    async def _watch_readiness(self):
        async for works in self._verdicts("readinessProbe"):
            if works != self.status["ready"]:
                self._tell(ready=works)

    async def _watch_liveness(self):
        async for works in self._verdicts("livenessProbe"):
            if not works and not self._pod.deleted.is_set():
                await self._stop("its liveness probe failed")

    async def _verdicts(self, name):
        """Yields True at each success, and False at each failure from the threshold on."""
        if (probe := self._spec.get(name)) is None:
            yield True
            return
        await asyncio.sleep(probe.get("initialDelaySeconds", 0))
        failures, clock = 0, asyncio.get_running_loop().time
        while True:
            next_at, works = clock() + probe["periodSeconds"], False
            with contextlib.suppress(OSError, aiohttp.ClientError):  # a timeout is an OSError
                works = await asyncio.wait_for(self._probe(probe), probe["timeoutSeconds"])
            failures = 0 if works else failures + 1
            if works or failures >= probe["failureThreshold"]:
                yield works
            await asyncio.sleep(next_at - clock())

    async def _probe(self, probe):
        asked = probe.get("httpGet") or probe["tcpSocket"]
        named = {port.get("name"): port["containerPort"] for port in self._spec.get("ports", ())}
        port = asked["port"] if isinstance(asked["port"], int) else named[asked["port"]]
        if "tcpSocket" in probe:
            (await asyncio.open_connection(self._pod.address, port))[1].close()
            return True
        url = f"{asked['scheme'].lower()}://{self._pod.address}:{port}{asked['path']}"
        async with aiohttp.ClientSession() as session, session.get(url, ssl=False) as answer:
            return 200 <= answer.status < 400
