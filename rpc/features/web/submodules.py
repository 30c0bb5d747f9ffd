"""Where a browser finds the repositories that `.gitmodules` names."""

import contextlib
import posixpath
import re
from typing import NamedTuple
from urllib.parse import quote, unquote

from quorepo.rpc.features.web.page import RepositoryPage
from quorepo.storage.git.objects.tree_modes import REGULAR
from quorepo.storage.history.history_source import History
from quorepo.storage.verify.fsck_blobs import ConfigSyntaxError, parse_config

_MODULES_BYTES_MAX = 256 * 1024
_URL = re.compile(r"(https?|git|ssh|git\+ssh)://(?:[^/]*@)?([\w.-]+|\[[\w:.]+\])(:[0-9]+)?/(.*)")
_SCP_ADDRESS = re.compile(r"(?:[^/@:]+@)?([\w.-]{2,}):(?!//|:)/?(.+)")


class Submodule(NamedTuple):
    """A link to the front page of a submodule's repository."""

    url: str
    is_here: bool  # in this cluster

    def below(self, route: str, commit: bytes, path: bytes) -> str:
        """Returns the URL of the web page for a path at a commit in the submodule's repository. For
        another server it has GitHub's form.
        """
        root = self.url.rstrip("/").removesuffix("" if self.is_here else ".git")
        return f"{root}/{route}/{commit.hex()}/{quote(path)}".rstrip("/")


def submodules(history: History, page: RepositoryPage, root: bytes) -> dict[bytes, Submodule]:
    """Returns the submodules of a commit's tree that a browser can reach, by their paths."""
    mode, oid = history.child(root, b".gitmodules") or (0, b"")
    if mode not in REGULAR or (size := history.size(oid)) > _MODULES_BYTES_MAX:
        return {}
    history.spend(size // 100)
    settings: dict[bytes, bytes] = {}
    left = 4 * _MODULES_BYTES_MAX
    with contextlib.suppress(ConfigSyntaxError):
        for key, value in parse_config(history.blob(oid)):
            if (left := left - len(key)) < 0:  # each key repeats its section, which may be long
                break
            settings[key] = value or b""
    found = {}
    for key, path in settings.items():
        if key.startswith(b"submodule.") and key.endswith(b".path"):
            url = settings.get(key.removesuffix(b"path") + b"url", b"")
            if module := _located(page, url.decode(errors="replace")):
                found[path.rstrip(b"/")] = module
    return found


def _located(page: RepositoryPage, url: str) -> Submodule | None:
    """Maps a submodule's clone URL to its web page, without user and password; else None."""
    if url.startswith(("./", "../")):
        return _here(page, f"{page.path}/{url}")
    if scp := _SCP_ADDRESS.fullmatch(url):
        url = f"ssh://{scp[1]}/{scp[2]}"
    if (found := _URL.fullmatch(url)) is None:
        return None
    scheme, host, port, path = found.groups("")
    if page.ssh_url.startswith(f"{scheme}://git@{host}{port or ':22'}/"):
        return _here(page, unquote(path))
    server = f"{scheme}://{host}{port}" if scheme.startswith("http") else f"https://{host}"
    url = f"{server}/{path}"
    if url.startswith(f"{page.urls.base}/"):
        return _here(page, unquote(url.removeprefix(page.urls.base)))
    return Submodule(url, is_here=False)


def _here(page: RepositoryPage, path: str) -> Submodule | None:
    path = posixpath.normpath(f"/{path}").strip("/").removesuffix(".git")
    return Submodule(page.urls.repository(path), is_here=True) if path else None
