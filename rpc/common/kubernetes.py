"""Reads and updates Kubernetes objects in the pod's namespace, as the pod's service account.

The calls block.
"""

import http
import json
import os
import ssl
from pathlib import Path
from typing import Any
from urllib.parse import quote

from quorepo.storage.errors import Unavailable
from quorepo.storage.tls_errors import IsolatedSocket

SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")

_GROUPS = {
    "configmaps": "api/v1",
    "persistentvolumeclaims": "api/v1",
    "statefulsets": "apis/apps/v1",
}
_TIMEOUT_S = 5.0


def get(resource: str, name: str) -> dict[str, Any] | None:
    """Returns the Kubernetes object of this resource type and name; None if there is none.

    Raises Unavailable.
    """
    return _call("GET", resource, name, None, http.HTTPStatus.NOT_FOUND)


def update(resource: str, changed: dict[str, Any]) -> bool:
    """Writes back a modified Kubernetes object; returns False if another writer came first.

    Raises:
        Unavailable: the object may have been written all the same.
    """
    name, body = changed["metadata"]["name"], json.dumps(changed).encode()
    return _call("PUT", resource, name, body, http.HTTPStatus.CONFLICT) is not None


def _call(
    method: str, resource: str, name: str, body: bytes | None, none_at: http.HTTPStatus
) -> dict[str, Any] | None:
    from quorepo.rpc.common.http_requests import send_request

    failed = f"{method} of {resource}/{name} at the Kubernetes API failed"
    host, port = (os.environ.get(f"KUBERNETES_SERVICE_{part}") for part in ("HOST", "PORT"))
    if not host or not port:
        raise Unavailable(f"{failed}: KUBERNETES_SERVICE_HOST or _PORT is not set; is this a pod?")
    try:
        # The kubelet replaces these files while the pod runs.
        token, namespace = (
            (SERVICE_ACCOUNT / file).read_text(encoding="ascii").strip()
            for file in ("token", "namespace")
        )
        # Python's default context refuses the CAs of older Kubernetes clusters.
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.sslsocket_class = IsolatedSocket
        tls.load_verify_locations(SERVICE_ACCOUNT / "ca.crt")

        server = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        path = f"/{_GROUPS[resource]}/namespaces/{namespace}/{resource}/{quote(name, safe='')}"
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        status, content = send_request(
            method, f"https://{server}{path}", body, headers=headers, tls=tls, timeout_s=_TIMEOUT_S
        )
    except (OSError, ValueError) as error:
        raise Unavailable(f"{failed}: {error}") from error
    try:
        answer = json.loads(content)
    except ValueError:
        answer = None
    if not isinstance(answer, dict) or "kind" not in answer:  # of a proxy, perhaps
        raise Unavailable(f"{failed}: HTTP {status}, and the answer is not a Kubernetes object")
    if status == none_at:
        return None
    if status != http.HTTPStatus.OK:
        raise Unavailable(f"{failed}: HTTP {status}: {str(answer.get('message'))[:500]}")
    return answer
