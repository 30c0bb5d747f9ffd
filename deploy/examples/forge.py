"""A small forge on quorepo: its own users, and a look at every push. See docs/api.md.

    python forge.py USERS.json SECRET_FILE PORT

USERS.json holds {"ann": {"token_sha256": "…", "keys": ["ssh-ed25519 AAAA…"]}}. Every user reads all
repositories of the forge, and writes below a folder of the same name. git talks to quorepo itself.
"""

import hashlib
import hmac
import json
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import quorepo

Json = dict[str, Any]

REQUEST_BYTES_MAX = 16 * 1024 * 1024
AGE_S_MAX = 300


def login(asked: Json, users: Json) -> Json:
    """Finds the owner of a token or a key, and says what that user may do in the repository."""
    digest = hashlib.sha256((asked["token"] or "").encode()).hexdigest()
    for name, user in users.items():
        has_token = asked["token"] and hmac.compare_digest(digest, user["token_sha256"])
        if has_token or asked["key"] in user.get("keys", ()):
            is_owner = (asked["repository"] or "").startswith(f"{asked['path']}{name}/")
            operations = ["write", "create"] if is_owner else ["read"]
            return {"allow": True, "user": name, "operations": operations}
    return {"allow": False, "message": "get a token from the forge's admin"}


def push(asked: Json) -> Json:
    """Reads the repository as it would be after the push."""
    repository = asked["repository"]
    with quorepo.Client(asked["endpoint"], token=asked["token"]) as client:
        problems = [
            f"commit {commit.oid[:8]} has no message"
            for commit in client.commits.pushed(repository)
            if not commit.message.strip()
        ]
        for ref in asked["refs"]:
            if ref["name"] == "refs/heads/main":
                problems += problems_of_main(client, repository, ref)
    if problems:
        return {"allow": False, "message": "\n".join(problems)}
    return {"allow": True, "message": f"See https://forge.example/{repository}"}


def problems_of_main(client: quorepo.Client, repository: str, ref: Json) -> list[str]:
    """The branch main only grows, and takes no unfinished commits."""
    old, new = ref["old"], ref["new"]
    if new is None or ref["forced"]:
        return ["main keeps its history"]
    return [
        f"commit {commit.oid[:8]} is work in progress: push it to another branch"
        for commit in client.commits.list(repository, new, exclusions=[old] if old else [])
        if commit.message.startswith(b"WIP")
    ]


def forge(users_file: Path, secret: bytes, port: int) -> ThreadingHTTPServer:
    """The server that answers quorepo's callback."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            length = int(self.headers.get("Content-Length", 0))
            body = self.rfile.read(max(0, min(length, REQUEST_BYTES_MAX)))
            expected = "sha256=" + hmac.new(secret, body, "sha256").hexdigest()
            signature = self.headers.get("Quorepo-Signature", "")
            if not hmac.compare_digest(expected.encode(), signature.encode()):
                return self.send_error(401, "wrong signature")
            asked = json.loads(body)
            if abs(time.time() - asked["time"]) > AGE_S_MAX:
                return self.send_error(401, "old request")
            if asked["kind"] == "login":
                return self.answer(login(asked, json.loads(users_file.read_text())))
            return self.answer(push(asked))

        def answer(self, document: Json) -> None:
            content = json.dumps(document).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

    return ThreadingHTTPServer(("127.0.0.1", port), Handler)


if __name__ == "__main__":
    users_path, secret_path, number = sys.argv[1:]
    server = forge(Path(users_path), Path(secret_path).read_bytes().strip(), int(number))
    print(f"http://127.0.0.1:{server.server_port}/", flush=True)  # noqa: T201
    server.serve_forever()
