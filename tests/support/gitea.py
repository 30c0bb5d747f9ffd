"""One Gitea on loopback with SQLite and its defaults, which keep LFS files in a folder.

Nothing of Gitea is in this repository: `micromamba` gets it from conda-forge, once.
"""

import base64
import getpass
import json
import secrets
import ssl
import subprocess
import urllib.request
from pathlib import Path
from typing import Any

from support.demo import free_base_port
from support.git import ENVIRONMENT
from support.program_cache import cache_folder
from support.waiting import eventually

VERSION = "1.25.5"
_USER = "bench"
_PASSWORD = secrets.token_hex()
_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))
_SETTINGS = """\
RUN_USER = {user}
I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
[server]
HTTP_ADDR = 127.0.0.1
HTTP_PORT = {port}
ROOT_URL = {origin}/
DISABLE_SSH = true
LFS_START_SERVER = true
[database]
DB_TYPE = sqlite3
[security]
INSTALL_LOCK = true
[repository]
ENABLE_PUSH_CREATE_USER = true
DEFAULT_PUSH_CREATE_PRIVATE = false
[cron.update_checker]
ENABLED = false
"""
_TLS = "[server]\nPROTOCOL = https\nCERT_FILE = {}\nKEY_FILE = {}\n"


def _trusting(certificate: Path) -> urllib.request.OpenerDirector:
    https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=certificate))
    return urllib.request.build_opener(urllib.request.ProxyHandler({}), https)


def program() -> Path:
    prefix = cache_folder() / f"gitea-{VERSION}"
    if not (prefix / "bin/gitea").exists():
        channel = "--override-channels", "--channel", "conda-forge"
        create = "micromamba", "create", "--yes", "--no-deps", "--prefix", str(prefix)
        subprocess.run([*create, *channel, f"gitea=={VERSION}"], check=True)
    return prefix / "bin/gitea"


class Gitea:
    """A context manager. It continues with the data that `directory` has.

    `settings` are more lines of app.ini. With `tls`, a certificate and its key, it serves HTTPS.
    """

    def __init__(
        self, directory: Path, settings: str = "", tls: tuple[Path, Path] | None = None
    ) -> None:
        self._directory = directory
        self._port = free_base_port(1)
        self._token = ""
        self._scheme = "https" if tls else "http"
        self._settings = settings + (_TLS.format(*tls) if tls else "")
        self._opener = _trusting(tls[0]) if tls else _DIRECT

    def __enter__(self) -> Gitea:
        is_new = not self._directory.exists()
        self._directory.mkdir(exist_ok=True)
        settings = self._directory / "app.ini"
        common = _SETTINGS.format(user=getpass.getuser(), port=self._port, origin=self.origin)
        settings.write_text(common + self._settings)
        gitea = [str(program()), "--work-path", str(self._directory), "--config", str(settings)]
        environment = {"PATH": ENVIRONMENT["PATH"], "HOME": str(self._directory)}
        environment["USER"] = getpass.getuser()

        def run(*arguments: str) -> str:
            return subprocess.check_output([*gitea, *arguments], env=environment, text=True)

        run("migrate")
        user = "--username", _USER
        account = "--email", "bench@example.org", "--password", _PASSWORD, "--admin"
        if is_new:
            run("admin", "user", "create", *user, *account, "--must-change-password=false")
        # A password would cost Gitea a slow hash in each request.
        token = "--raw", "--token-name", secrets.token_hex(8)
        self._token = run("admin", "user", "generate-access-token", *user, *token).split()[-1]
        with (self._directory / "log").open("wb") as log:
            self._process = subprocess.Popen(
                [*gitea, "web"], env=environment, stdout=log, stderr=subprocess.STDOUT
            )
        try:
            eventually(self._serves, what="Gitea serves")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def token(self) -> str:
        return self._token

    @property
    def origin(self) -> str:
        return f"{self._scheme}://127.0.0.1:{self._port}"

    def api(self, method: str, path: str, **body: object) -> Any:
        """Calls the API as the admin. Only a password may manage tokens."""
        secret = _PASSWORD if "/tokens" in path else self._token
        account = base64.b64encode(f"{_USER}:{secret}".encode()).decode()
        headers = {"Authorization": f"Basic {account}", "Content-Type": "application/json"}
        request = urllib.request.Request(
            f"{self.origin}/api/v1/{path}", json.dumps(body).encode(), headers, method=method
        )
        with self._opener.open(request) as answer:
            return json.loads(answer.read() or "null")

    def new_token(self, name: str, user: str = _USER) -> str:
        """Returns a token for the user's repositories."""
        made = self.api("POST", f"users/{user}/tokens", name=name, scopes=["write:repository"])
        return str(made["sha1"])

    def url(self, name: str, owner: str = _USER) -> str:
        """The first push creates the repository."""
        return f"{self._scheme}://{_USER}:{self._token}@127.0.0.1:{self._port}/{owner}/{name}.git"

    def page(self, name: str) -> str:
        """The front page of a repository."""
        return f"{self.origin}/{_USER}/{name}"

    def folder(self, name: str) -> Path:
        """The bare repository."""
        return self._directory / f"data/gitea-repositories/{_USER}/{name}.git"

    def _serves(self) -> bool:
        with self._opener.open(f"{self.origin}/api/healthz") as answer:
            return bool(answer.status == 200)
