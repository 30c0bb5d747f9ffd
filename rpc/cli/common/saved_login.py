"""The credential that `quorepo login` saves, and its refresh. A context names it as its token file.

git starts a process for each use, so reading a fresh token imports only the standard library.
"""

import contextlib
import json
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

FILE_NAME = "quorepo-login.json"
_LOCK_WAIT_S = 60
_RETRY_S = 30


class LoginError(Exception):
    """Raised when a saved login cannot be used. The message is for the user."""


class SavedLogin:
    """The token that `quorepo login` saved for one cluster, with the data to refresh it.

    The fields from `client_id` on are for single sign-on. It is no dataclass, because importing
    that module would delay every git command by a fifth.
    """

    def __init__(
        self,
        url: str,
        token: str = "",
        *,
        endpoints: Sequence[str] = (),
        client_id: str = "",
        token_endpoint: str = "",
        revocation_endpoint: str = "",
        refresh_token: str = "",
        issued_s: float = 0,
        refresh_s: float = 0,
        expires_s: float = 0,
    ) -> None:
        self.url = url
        self.token = token
        self.endpoints = endpoints  # of --endpoint, for the next login
        self.client_id = client_id
        self.token_endpoint = token_endpoint
        self.revocation_endpoint = revocation_endpoint
        self.refresh_token = refresh_token
        self.issued_s = issued_s  # all three by this machine's clock
        self.refresh_s = refresh_s
        self.expires_s = expires_s

    def is_fresh(self) -> bool:
        """Returns whether the token needs no refresh. After a clock was set back, it needs one."""
        return not self.client_id or self.issued_s <= time.time() < self.refresh_s

    def accept(self, tokens: dict[str, Any]) -> None:
        """Stores the tokens from an OpenID Connect provider's response.

        Raises Failure if it has no ID token.
        """
        from quorepo.rpc.cli.common.oidc import lifetime_s

        # First, because the old refresh token may be spent even if the rest is unusable.
        self.refresh_token = tokens.get("refresh_token") or self.refresh_token
        life_s = lifetime_s(tokens)
        self.token, self.issued_s = tokens["id_token"], time.time()
        # git before 2.46 uses one token for all requests of a push, so it needs some time left.
        self.refresh_s, self.expires_s = self.issued_s + life_s / 2, self.issued_s + life_s

    def save(self, path: Path) -> None:
        """Writes the login to `path`, which it replaces atomically. The caller holds the lock."""
        from quorepo.storage.disk.layout import write_durably

        # On several lines, so that a copy under another name is refused as a token, and not sent.
        write_durably(path, json.dumps(vars(self), indent=2).encode(), 0o600)


def is_login(token_file: str | None) -> bool:
    """Returns whether a token file has the name under which `quorepo login` saves tokens."""
    return token_file is not None and Path(token_file).name == FILE_NAME


def load_login(path: Path) -> SavedLogin:
    """Reads a saved login. Raises LoginError."""
    try:
        return SavedLogin(**json.loads(path.read_bytes()))
    except (OSError, ValueError, TypeError) as error:
        raise LoginError(f"cannot read {str(path)!r} ({error}); run quorepo login") from error


@contextlib.contextmanager
def locked(path: Path) -> Iterator[None]:
    """Locks the file of a saved login against other processes and threads.

    Raises OSError, also after a timeout.
    """
    from filelock import FileLock

    with FileLock(path.with_name("lock"), timeout=_LOCK_WAIT_S, mode=0o600):
        yield


def current_token(path: Path) -> str:
    """Returns a login's token, and refreshes it first if that is due. Raises LoginError."""
    login = load_login(path)
    if login.is_fresh():
        return login.token
    try:
        # A provider that rotates refresh tokens ends the session if one is used twice.
        with locked(path):
            login = load_login(path)
            if not login.is_fresh():
                try:
                    _refresh(login)
                finally:
                    login.save(path)
    except OSError as error:
        raise LoginError(f"cannot refresh the login to {login.url}: {error}") from error
    return login.token


def make_refresh_due(path: Path, is_refused: Callable[[str], bool]) -> None:
    """Forces a refresh of the token that `quorepo login` saved at `path` on its next use, if
    `is_refused` says that a server has rejected this token.

    Raises LoginError or OSError.
    """
    if load_login(path).refresh_token:
        with locked(path):
            login = load_login(path)
            if is_refused(login.token):
                login.refresh_s = 0
                login.save(path)


def _refresh(login: SavedLogin) -> None:
    """Gets new tokens. If that fails, the old token serves until it expires."""
    from quorepo.rpc.cli.common import oidc
    from quorepo.rpc.cli.common.failures import EXIT_FAILED, Failure
    from quorepo.rpc.cli.common.output import note, visible

    try:
        if not login.refresh_token:
            raise Failure("the identity provider gave no refresh token")
        form = {"grant_type": "refresh_token", "refresh_token": login.refresh_token}
        login.accept(oidc.post(login.token_endpoint, login.client_id, **form))
    except Failure as error:
        message = visible(f"cannot refresh the login: {error.message}")
        if error.exit_code == EXIT_FAILED:
            message += f"; run quorepo login {login.url}"
        if time.time() >= login.expires_s:
            raise LoginError(message) from error
        note(f"warning: {message}")
        login.refresh_s = min(time.time() + _RETRY_S, login.expires_s)
