"""Gives a mirror or a mirrored folder a new installation token of a GitHub App.

    python refresh_token.py PATH URL CLIENT_ID INSTALLATION_ID KEY_FILE

QUOREPO_TOKEN must belong to the mirror's own admin. The cluster gets only the token, which lasts an
hour, and never the App's key. Tested against a mock; it has not run against GitHub.
See docs/mirrors.md.
"""

# ruff: noqa: T201 - this program reports on standard output
# ruff: noqa: S310 - api_url checks the scheme

import argparse
import base64
import json
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path
from urllib.parse import urlsplit

import jwt

import quorepo
from quorepo import errors
from quorepo.types import Mirror

PERMISSIONS = {
    "pull": {"contents": "read"},
    "push": {"contents": "write", "workflows": "write"},  # for changes in .github/workflows
}


def api_url(url: str) -> str:
    """Returns the API of the mirror's server, so that a token goes only to its issuer."""
    parts = urlsplit(url)
    if parts.scheme != "https" and (parts.scheme, parts.hostname) != ("http", "127.0.0.1"):
        sys.exit("the URL must start with https://")
    if parts.hostname == "github.com":
        return "https://api.github.com"
    return f"{parts.scheme}://{parts.netloc}/api/v3"  # GitHub Enterprise Server


def checked_mirror(client: quorepo.Client, path: str, url: str) -> Mirror:
    """Returns the mirror, or exits if `resume` would do more than replace its credential."""
    caller = client.access.caller().actor
    for mirror in client.mirrors.list(path):
        if mirror.path != path or mirror.url.rstrip("/") != url.rstrip("/"):
            continue
        # After a restore, a resumed push mirror could rewind GitHub. A person must decide that.
        if mirror.status.waits:
            sys.exit(f"{path} is waiting, and was not resumed: {mirror.status.waits}")
        # Another admin would take the mirror over, and restart its downloads.
        if mirror.owner != caller:
            sys.exit(f"{path} belongs to {mirror.owner}, not to {caller}; nothing was changed")
        return mirror
    sys.exit(f"{path} has no mirror with this URL; compare both with quorepo mirror list")


def installation_token(mirror: Mirror, client_id: str, installation_id: int, key: bytes) -> str:
    """Asks GitHub for a token with only the permissions that the mirror needs."""
    scope: dict[str, object] = {"permissions": PERMISSIONS[mirror.direction]}
    if not mirror.path.endswith("/"):
        scope["repositories"] = [mirror.url.rstrip("/").rpartition("/")[2].removesuffix(".git")]
    request = urllib.request.Request(
        f"{api_url(mirror.url)}/app/installations/{installation_id}/access_tokens",
        json.dumps(scope).encode(),
        {"Accept": "application/vnd.github+json", "Content-Type": "application/json"},
    )
    now = int(time.time())
    # GitHub allows ten minutes. The margins are for a clock that is off.
    claims = {"iss": client_id, "iat": now - 60, "exp": now + 300}
    proof = jwt.encode(claims, jwt.Key.load(key, "RS256"))
    request.add_unredirected_header("Authorization", f"Bearer {proof}")
    try:
        with urllib.request.urlopen(request, timeout=30) as response:
            return str(json.load(response)["token"])
    except urllib.error.HTTPError as error:
        with error:
            sys.exit(f"GitHub answered {error.code}: {error.read(300).decode(errors='replace')}")


def main() -> None:
    """Checks the mirror, gets a token, and stores it."""
    parser = argparse.ArgumentParser(description="Gives a mirror a new token of a GitHub App.")
    parser.add_argument("path")
    parser.add_argument("url")
    parser.add_argument("client_id")
    parser.add_argument("installation_id", type=int)
    parser.add_argument("key_file", type=Path)
    given = parser.parse_args()
    key = given.key_file.read_bytes()
    with quorepo.Client() as client:
        mirror = checked_mirror(client, given.path, given.url)
        token = installation_token(mirror, given.client_id, given.installation_id, key)
        header = "Basic " + base64.b64encode(f"x-access-token:{token}".encode()).decode()
        checked_mirror(client, given.path, given.url)  # it may have changed while GitHub answered
        client.mirrors.resume(mirror.path, mirror.url, authorization=header)
    print(f"{mirror.path} has a new token")


if __name__ == "__main__":
    try:
        main()
    except (errors.ApiError, jwt.PyJWTError, OSError, ValueError) as error:
        sys.exit(f"cannot refresh the token: {error}")
