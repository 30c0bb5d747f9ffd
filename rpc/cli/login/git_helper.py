"""git's credential helper for one saved login; see gitcredentials(7).

Users' git configuration names this module and its arguments, so neither may change. It is no
subcommand, because loading the command line would delay every fetch.
"""

import sys
import time
from pathlib import Path

from quorepo.rpc.cli.common.saved_login import (
    LoginError,
    current_token,
    load_login,
    make_refresh_due,
)
from quorepo.storage.processes.core_dumps import forbid_core_dumps

REFUSALS_FILE = "refusals"  # beside the login; it has one byte for each
_STATE = "state[]=quorepo:"
# git-lfs asks again after every refusal, without end. So many in quick succession stop it.
_REFUSALS_MAX, _SUCCESSION_S = 4, 5


def main(login_file: str, action: str) -> None:
    """Answers one `get`, `store` or `erase` request of git's credential helper protocol.

    `erase` deletes nothing, because a refusal must not end a login.
    """
    request = sys.stdin.buffer.read().decode(errors="replace").splitlines()
    path = Path(login_file)
    refusals = path.with_name(REFUSALS_FILE)
    answer = []
    try:
        if action == "get":
            _stop_a_loop(path, refusals)
            answer = _credential(path, request)
        elif action == "erase":
            make_refresh_due(path, lambda token: f"password={token}" in request)
            with refusals.open("ab") as file:
                file.write(b".")
        elif refusals.exists():  # `store` follows a success
            refusals.unlink(missing_ok=True)
    except (LoginError, OSError) as error:
        print(f"quorepo: {error}", file=sys.stderr)
        answer = ["quit=1"]  # or git would prompt for a password
    sys.stdout.buffer.write("\n".join([*answer, ""]).encode())


def _credential(path: Path, request: list[str]) -> list[str]:
    """Returns the answer to `get`. git may ask once more, in case a hook outlasts the token."""
    is_retry = any(line.startswith(_STATE) for line in request)
    if is_retry:
        make_refresh_due(path, lambda token: _state(token) in request)
    token = current_token(path)
    answer = ["username=quorepo", f"password={token}"]
    # After `continue`, git-lfs 3.7 would resend an expired token from its cache forever. It passes
    # on either none or both of a node's two challenges for LFS, whereas git passes on one.
    is_git = sum(line.startswith("wwwauth[]=") for line in request) == 1
    may_continue = is_git and "capability[]=state" in request and not is_retry
    if may_continue and load_login(path).refresh_token:
        return ["capability[]=state", *answer, _state(token), "continue=1"]
    return answer


def _state(token: str) -> str:
    import hashlib  # here, because only single sign-on needs it

    return _STATE + hashlib.sha256(token.encode()).hexdigest()


def _stop_a_loop(path: Path, refusals: Path) -> None:
    """Raises LoginError if the token was rejected too often in a row, and resets the count, so that
    the next command starts again.
    """
    try:
        noted = refusals.stat()
    except FileNotFoundError:
        return
    if time.time() - noted.st_mtime > _SUCCESSION_S:
        refusals.unlink(missing_ok=True)
    elif noted.st_size >= _REFUSALS_MAX:
        refusals.unlink(missing_ok=True)
        raise LoginError(f"the token keeps being refused; run quorepo login {load_login(path).url}")


if __name__ == "__main__":
    forbid_core_dumps()
    main(*sys.argv[1:])
