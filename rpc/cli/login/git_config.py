"""Writes and removes git's credential helper and CA settings for one cluster's URLs.

They are in a file that the global configuration includes, so no setting of the user is overwritten.
"""

import contextlib
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from quorepo.rpc.cli.common.failures import Failure
from quorepo.rpc.cli.common.output import note
from quorepo.rpc.cli.login import git_helper
from quorepo.storage.common_bytes import common_prefix_length

_NO_SUCH_KEY = 1  # an exit code of git config --get
_HEADER = b"[include]\n"


def settings_file(login_file: Path) -> Path:
    """Returns the path of the gitconfig file that `quorepo login` writes beside `login_file`.

    The file exists if the user has consented.
    """
    return login_file.with_name("gitconfig")


def is_configured(login_file: Path, url: str) -> bool:
    """Returns whether the gitconfig file of a saved login sets a credential helper for `url`."""
    path = settings_file(login_file)
    return path.exists() and f"[credential {_quoted(url)}]".encode() in path.read_bytes()


def configure(login_file: Path, url: str, ca_file: Path | None, others: Sequence[str] = ()) -> None:
    """Configures git and git-lfs to use a saved login and `ca_file` for `url`, and for those URLs
    in `others` that have no credential helper yet.

    Raises Failure or OSError.
    """
    from quorepo.storage.disk.layout import write_durably

    path = settings_file(login_file)
    _remove_include(path)
    lines = []
    for one in (url, *_unclaimed(others)):
        lines += [
            f"[credential {_quoted(one)}]",
            "\thelper =",  # drops the user's other helpers, which would store and replay the token
            f"\thelper = {_quoted(_helper_command(login_file))}",
            "\tuseHttpPath = true",  # or git-lfs would not match a URL with a path
        ]
        if ca_file:
            lines += [f"[http {_quoted(one)}]", f"\tsslCAInfo = {_quoted(ca_file.as_posix())}"]
            if sys.platform == "win32":
                lines.append("\tsslBackend = openssl")  # the default, Schannel, ignores sslCAInfo
    # The include must follow the user's helpers, but --add would put it into an earlier [include].
    _git_config("quorepo-login.path", path.as_posix())
    _git_config("--rename-section", "quorepo-login", "include")
    write_durably(path, "\n".join([*lines, ""]).encode())


def _helper_command(login_file: Path) -> str:
    """Returns the value of `credential.helper`. git runs it with `sh`, also on Windows.

    git calls `store` after every success. Starting Python for that would take longer than a small
    fetch, so the shell does it only if there are refusals to forget.
    """
    # -E and -P: git runs the helper in a work tree, whose Python files must not be imported.
    helper = [Path(sys.executable).as_posix(), "-EPm", git_helper.__name__, login_file.as_posix()]
    refusals = login_file.with_name(git_helper.REFUSALS_FILE).as_posix()
    is_needless = f'[ "$1" = store ] && [ ! -e {shlex.quote(refusals)} ]'
    read_request = "while read -r _; do :; done"  # or an old git could die of SIGPIPE
    body = f'if {is_needless}; then {read_request}; else exec {shlex.join(helper)} "$1"; fi'
    return f"!f() {{ {body}; }}; f"


def _unclaimed(urls: Sequence[str]) -> Iterator[str]:
    """Yields the URLs for which neither another login nor the user has set a credential helper."""
    query = "--includes", "--name-only", "--get-regexp", r"^credential\..+\.helper$"
    keys = _git_config(*query, allowed=_NO_SUCH_KEY).lower().splitlines() if urls else []
    taken = [key.removeprefix("credential.").removesuffix(".helper").rstrip("/") for key in keys]
    for url in urls:
        own = f"{url.lower()}/"
        if any(own.startswith(f"{one}/") or one.startswith(own) for one in taken):
            note(f"git keeps its existing settings for {url}")
        else:
            yield url


def unconfigure(login_file: Path) -> None:
    """Deletes a saved login's gitconfig file, if it exists, and git's include of that file.

    Raises Failure or OSError.
    """
    path = settings_file(login_file)
    if path.exists():
        path.unlink()  # first, because git ignores an include whose file is missing
        _remove_include(path)


def _remove_include(path: Path) -> None:
    pattern = re.sub(r"[\\.^$*+?(){|\[]", r"\\\g<0>", path.as_posix())  # --fixed-value needs 2.30
    setting = "include.path", f"^{pattern}$"
    origin = _git_config("--show-origin", "--null", "--get", *setting, allowed=_NO_SUCH_KEY)
    if origin:
        file = Path(origin.removeprefix("file:").partition("\0")[0]).resolve()
        before = file.read_bytes()
        _git_config("--unset-all", *setting)
        _remove_empty_header(file, before)


def _remove_empty_header(file: Path, before: bytes) -> None:
    """Removes the header above the line that was just unset. git keeps it next to a comment."""
    from dulwich.file import FileLocked, GitFile

    after = file.read_bytes()
    start = after[: common_prefix_length(before, after)]
    rest = after[len(start) :]
    if start.endswith(b"\n" + _HEADER) and re.match(rb"(\s|[#;].*\n)*(\[|\Z)", rest):
        # If another program is writing the file, the harmless header stays.
        with contextlib.suppress(FileLocked), GitFile(file, "wb", mask=file.stat().st_mode) as new:
            now = file.read_bytes()
            new.write(start.removesuffix(_HEADER) + rest if now == after else now)


def _quoted(value: str) -> str:
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n") + '"'


def _git_config(*arguments: str, allowed: int = 0) -> str:
    argv = ["git", "config", "--global", *arguments]
    try:
        done = subprocess.run(
            argv, capture_output=True, encoding="utf-8", errors="surrogateescape", check=False
        )
    except OSError as error:
        raise Failure(f"cannot run git: {error.strerror}") from error
    if done.returncode not in (0, allowed):
        raise Failure(f"cannot change git's global configuration: {done.stderr.strip()}")
    return done.stdout
