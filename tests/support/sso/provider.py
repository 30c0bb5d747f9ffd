"""A real OpenID Connect provider on loopback: npm's oidc-provider, which `make clients` installs.

Its refresh tokens rotate, and using one twice revokes the whole login.
"""

import contextlib
import json
import re
import subprocess
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urlencode, urljoin
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

from support.other_clients import installed

_TIMEOUT_S = 60


class Provider:
    """Acts as the provider's admin, as a person's browser, and as a minimal OAuth client."""

    client_id = "quorepo"

    def __init__(self, url):
        self.url = url

    def set_person(self, sub, **claims):
        """Adds or replaces a person. The claims are `name`, `email` and `groups`."""
        self._post("/control/set", json.dumps({"sub": sub, **claims}))

    def remove_person(self, sub):
        assert self._post("/control/remove", json.dumps({"sub": sub}))

    def refreshes(self):
        """Counts the successful uses of refresh tokens."""
        return self._post("/control/refreshes", "{}")

    def approve(self, user_code, sub):
        """Enters the code, confirms it, signs in and consents."""
        page = self._browse({"user_code": user_code}, {}, {"login": sub, "password": "any"}, {})
        assert "Sign-in Success" in page, page

    def deny(self, user_code):
        self._browse({"user_code": user_code}, {"abort": "yes"})

    def log_in(self, sub, scopes="openid profile email offline_access"):
        """Runs the device flow, and returns the token response."""
        started = self._oauth("/device/auth", scope=scopes)
        self.approve(started["user_code"], sub)
        grant = "urn:ietf:params:oauth:grant-type:device_code"
        return self._oauth("/token", grant_type=grant, device_code=started["device_code"])

    def refresh(self, refresh_token):
        """Returns the token response, or the provider's error."""
        return self._oauth("/token", grant_type="refresh_token", refresh_token=refresh_token)

    def _oauth(self, path, **fields):
        return self._post(path, urlencode({"client_id": self.client_id, **fields}))

    def _post(self, path, body):
        try:
            return json.loads(self._open(build_opener(ProxyHandler({})), path, body.encode()))
        except HTTPError as error:
            with error:
                return json.load(error)

    def _browse(self, *inputs):
        """Submits one form after the other in a new browser session, and returns the last page."""
        browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())
        page = self._open(browser, "/device", None)
        for typed in inputs:
            hidden = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', page))
            action = re.search(r'action="([^"]+)"', page)[1]
            page = self._open(browser, action, urlencode(hidden | typed).encode())
        return page

    def _open(self, opener, path, body):
        with opener.open(urljoin(self.url, path), body, _TIMEOUT_S) as response:
            return response.read().decode()


@contextlib.contextmanager
def running_provider(token_life_s=300):
    modules = installed("oidc-provider/.complete").parent / "node_modules"
    script, library = Path(__file__).with_suffix(".mjs"), modules / "oidc-provider/lib/index.js"
    command = ["node", script, library.as_uri(), Provider.client_id, str(token_life_s)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        url = process.stdout.readline().decode().strip()
        assert url.startswith("http://"), "the provider did not start; see its stderr"
        yield Provider(url)
