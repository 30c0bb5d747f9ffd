"""An OpenID Connect issuer on loopback, and the shapes of three providers' tokens."""

import contextlib
import json
import threading
import time
from http.server import BaseHTTPRequestHandler
from urllib.parse import parse_qsl

import jwt
from jwt.algorithms import RSAAlgorithm

from support.access import unique
from support.issuers import KEYS
from support.mock_server import MockServer

AUDIENCE = "git.example.com"
DISCOVERY = "/.well-known/openid-configuration"
GITHUB = {
    "sub": "repo:acme/app:ref:refs/heads/main",
    "repository": "acme/app",
    "repository_id": "74",
    "repository_owner_id": "65",
    "ref": "refs/heads/main",
    "ref_protected": "true",
    "event_name": "push",
    "actor": "dependabot[bot]",
}
GITLAB = {
    "sub": "project_path:acme/app:ref_type:branch:ref:main",
    "project_id": "20",
    "ref": "main",
    "ref_protected": "true",
    "runner_id": 1,
    "ci_config_sha": None,
    "groups_direct": [f"acme/platform/group-{number}" for number in range(100)],
}
KUBERNETES = {
    "sub": "system:serviceaccount:argocd:argocd-repo-server",
    "aud": [AUDIENCE],
    "kubernetes.io": {"namespace": "argocd", "serviceaccount": {"name": "argocd-repo-server"}},
}


class Provider:
    """Serves `documents` by path, and signs with `key`. A function there gets the posted form."""

    def __init__(self, url):
        self.name, self.url = unique("ci"), url
        self.asked, self.on_jwks = [], lambda: None
        self.documents = {DISCOVERY: {"issuer": url, "jwks_uri": f"{url}/jwks"}}
        self.rotate()

    def rotate(self):
        """Publishes a new key in place of the old one."""
        self.key, self.kid = KEYS["RS256"](), unique("kid")
        jwk = RSAAlgorithm.to_jwk(self.key.public_key(), as_dict=True)
        signing = {**jwk, "kid": self.kid, "use": "sig", "alg": "RS256"}
        self.documents["/jwks"] = {"keys": [{"kty": "oct", "k": "c2VjcmV0"}, signing]}

    def token(self, shape=GITHUB, life_s=300, **claims):
        now = int(time.time())
        standard = {"iss": self.url, "aud": AUDIENCE, "iat": now - 1, "exp": now + life_s}
        return jwt.encode(
            standard | shape | claims, jwt.Key.load(self.key, "RS256"), headers={"kid": self.kid}
        )


@contextlib.contextmanager
def serving_provider(tls=None):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            path = self.path.removeprefix(folder)
            provider.asked.append(path)
            document = provider.documents.get(path)
            if callable(document):
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                document = document(dict(parse_qsl(body.decode())))
            if path == "/jwks":
                provider.on_jwks()
            self.send_response(503 if document is None else 200)
            self.end_headers()
            self.wfile.write(json.dumps(document).encode())

        def do_POST(self):
            self.do_GET()

        def log_message(self, *_):
            pass

    folder = f"/{unique('id')}"  # a port may come twice, and a URL belongs to one issuer
    with MockServer(("127.0.0.1", 0), Handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        scheme = "https" if tls else "http"
        provider = Provider(f"{scheme}://127.0.0.1:{server.server_port}{folder}")
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield provider
        finally:
            server.shutdown()
            thread.join()
