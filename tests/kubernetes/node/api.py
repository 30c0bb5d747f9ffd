"""The stand-in's client of the API server."""

import json
import ssl

import aiohttp


class Absent(Exception):
    """The object is not there, or another one has its name by now."""


def path_of(kind, thing):
    about = thing["metadata"]
    return f"/api/v1/namespaces/{about['namespace']}/{kind}/{about['name']}"


class Api:
    def __init__(self, port, token, certificate):
        trust = ssl.create_default_context(cafile=certificate)
        self._session = aiohttp.ClientSession(
            f"https://127.0.0.1:{port}", headers={"Authorization": f"Bearer {token}"},
            connector=aiohttp.TCPConnector(ssl=trust), timeout=aiohttp.ClientTimeout(),
            read_bufsize=1 << 22,
        )  # fmt: skip

    async def call(self, method, path, body=None):
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Content-Type": kind}
        async with self._session.request(method, path, json=body, headers=headers) as answer:
            text = await answer.text()
        if answer.status in (404, 409) or (answer.status == 422 and "metadata.uid" in text):
            raise Absent(json.loads(text)["message"])
        assert answer.ok, f"{method} {path}: {text}"
        return json.loads(text)

    async def patch(self, path, thing, **changes):
        """Changes `thing`, and never its successor of the same name."""
        about = {"uid": thing["metadata"]["uid"], **changes.pop("metadata", {})}
        return await self.call("PATCH", path, {"metadata": about, **changes})

    async def watch(self, path):
        """Yields (object, whether it is gone): all that exist, and then each change."""
        async with self._session.get(f"{path}?watch=1&timeoutSeconds=604800") as answer:
            async for line in answer.content:
                event = json.loads(line)
                assert event["type"] != "ERROR", event
                yield event["object"], event["type"] == "DELETED"
        raise ConnectionError(f"the watch of {path} has ended")
