"""Volumes: a folder for each claim, and the files that a pod gets from the API."""

import base64
import contextlib
import os
import shutil
import stat
import tempfile
from pathlib import Path

from kubernetes.node.api import Absent, path_of


class Claims:
    """Provisions and binds a volume for each claim, and deletes the volume with its claim."""

    def __init__(self, api, folder):
        self._api = api
        self._folder = folder

    def folder_of(self, claim):
        return self._folder / claim["metadata"]["uid"]

    async def follow(self):
        async for claim, gone in self._api.watch("/api/v1/persistentvolumeclaims"):
            folder = self.folder_of(claim)
            if gone:
                shutil.rmtree(folder)
            elif not folder.exists():
                (folder / "lost+found").mkdir(0o700, parents=True)  # as on a new ext4
                with contextlib.suppress(Absent):
                    await self._bind(claim, folder)

    async def _bind(self, claim, folder):
        asked, path = claim["spec"], path_of("persistentvolumeclaims", claim)
        given = {"accessModes": asked["accessModes"], "capacity": asked["resources"]["requests"]}
        spec = {**given, "hostPath": {"path": str(folder)}}
        volume = {"metadata": {"name": folder.name}, "spec": spec}
        await self._api.call("POST", "/api/v1/persistentvolumes", volume)
        bound = {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}}
        await self._api.patch(path, claim, metadata=bound, spec={"volumeName": folder.name})
        await self._api.patch(f"{path}/status", claim, status={"phase": "Bound", **given})


def give_to_group(root, security, read_only=False):
    """What the kubelet does to a volume for `fsGroup`."""
    if (group := security.get("fsGroup")) is None:
        return
    of_files = 0o440 if read_only else 0o660
    of_folders = of_files | 0o110 | stat.S_ISGID
    matches = root.stat().st_gid == group and root.stat().st_mode & of_folders == of_folders
    if matches and security.get("fsGroupChangePolicy") == "OnRootMismatch":
        return
    for path in (root, *root.rglob("*")):
        if not path.is_symlink():
            os.chown(path, -1, group)
            path.chmod(path.stat().st_mode | (of_folders if path.is_dir() else of_files))


class Sources:
    """What one pod reads from the API. A source that is missing and not optional is `Absent`."""

    def __init__(self, api, pod):
        self._api = api
        self._pod = pod
        self._namespace = f"/api/v1/namespaces/{pod['metadata']['namespace']}"
        self._tokens = {}
        self._written = {}

    async def get(self, kind, name):
        return await self._api.call("GET", f"{self._namespace}/{kind}/{name}")

    async def data(self, kind, reference):
        """All keys of a Secret or a ConfigMap."""
        try:
            found = await self.get(kind, reference.get("name") or reference["secretName"])
        except Absent:
            if not reference.get("optional"):
                raise
            return {}
        decode = base64.b64decode if kind == "secrets" else str.encode
        return {key: decode(value) for key, value in found.get("data", {}).items()}

    def field(self, reference):
        """The downward API."""
        path, _, key = reference["fieldPath"].removesuffix("']").partition("['")
        part, name = path.split(".")
        return self._pod[part][name].get(key, "") if key else self._pod[part][name]

    async def _token(self, wanted):
        audience, about = wanted.get("audience"), self._pod["metadata"]
        if audience not in self._tokens:
            spec = {
                "audiences": [audience] if audience else [],
                "expirationSeconds": wanted["expirationSeconds"],
                "boundObjectRef": {"kind": "Pod", "name": about["name"], "uid": about["uid"]},
            }
            account = f"{self._namespace}/serviceaccounts/{self._pod['spec']['serviceAccountName']}"
            answer = await self._api.call("POST", f"{account}/token", {"spec": spec})
            self._tokens[audience] = answer["status"]["token"].encode()
        return self._tokens[audience]

    async def _files(self, kind, source, mode):
        """{path: (content, mode)}"""
        if kind == "projected":
            parts = [next(iter(part.items())) for part in source["sources"]]
            return {p: f for part in parts for p, f in (await self._files(*part, mode)).items()}
        if kind == "serviceAccountToken":
            private = "fsGroup" in self._pod["spec"]["securityContext"]
            return {source["path"]: (await self._token(source), 0o600 if private else mode)}
        if kind == "downwardAPI":
            return {i["path"]: (self.field(i["fieldRef"]).encode(), mode) for i in source["items"]}
        data = await self.data(f"{kind.lower()}s", source)
        items = source.get("items") or [{"key": key, "path": key} for key in data]
        if (lacking := {item["key"] for item in items} - set(data)) and not source.get("optional"):
            raise Absent(f"{source} lacks {lacking}")
        return {i["path"]: (data[i["key"]], i.get("mode", mode)) for i in items if i["key"] in data}

    async def project(self, kind, source, folder):
        """Writes or renews the files as the kubelet does: all at once, behind the link `..data`."""
        files = await self._files(kind, source, source["defaultMode"])
        if self._written.get(folder) == files:
            return
        self._written[folder] = files
        version = Path(tempfile.mkdtemp(prefix="..", dir=folder))
        version.chmod(0o755)
        for path, (content, mode) in files.items():
            (version / path).parent.mkdir(parents=True, exist_ok=True)
            (version / path).write_bytes(content)
            (version / path).chmod(mode)
        security = {"fsGroup": self._pod["spec"]["securityContext"].get("fsGroup")}
        give_to_group(folder, security, read_only=True)
        (folder / "..new").symlink_to(version.name)
        (folder / "..new").rename(folder / "..data")
        for entry in version.iterdir():
            if not (folder / entry.name).is_symlink():
                (folder / entry.name).symlink_to(f"..data/{entry.name}")
