"""Work trees of a user who has the real git-lfs, and no setting but those of `git lfs install`.

`make clients` gets the programs, and `make test` does not wait for it. So no test of the selection
`first` uses them.
"""

import contextlib
import shlex
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from urllib.parse import urlsplit

from support.access import unique
from support.demo import Demo
from support.git import ENVIRONMENT, WorkTree, git
from support.other_clients import installed
from support.ssh import make_key, ssh_command

OLD, NEW = VERSIONS = "3.3.0", "3.7.1"  # of Debian 12 and of conda-forge
ATTRIBUTES = "*.bin filter=lfs diff=lfs merge=lfs -text\n"
_FILTER = {
    "clean": "git-lfs clean -- %f",
    "smudge": "git-lfs smudge -- %f",
    "process": "git-lfs filter-process",
    "required": "true",
}


def with_git_lfs(version: str = NEW) -> dict[str, str]:
    """The environment that gives a git this git-lfs. Skips the test where it is missing."""
    programs = installed(f"git-lfs-{version}/.complete").parent / "bin"
    environment = {
        "PATH": f"{programs}:{ENVIRONMENT['PATH']}",
        "GIT_CONFIG_COUNT": str(len(_FILTER)),
    }
    for number, (name, value) in enumerate(_FILTER.items()):
        environment[f"GIT_CONFIG_KEY_{number}"] = f"filter.lfs.{name}"
        environment[f"GIT_CONFIG_VALUE_{number}"] = value
    return environment


class LfsTree(WorkTree):
    """A new repository that keeps `*.bin` in LFS, or a clone of `url`.

    `environment` is for all its commands, such as `with_key(key)` for SSH.
    """

    def __init__(
        self,
        path: Path,
        version: str = NEW,
        *,
        url: str | None = None,
        object_format: str = "sha1",
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self.environment = {**with_git_lfs(version), **(environment or {})}
        if url is None:
            super().__init__(path, object_format=object_format)
            (path / ".gitattributes").write_text(ATTRIBUTES)
        else:
            self.path = path
            git("clone", "--quiet", url, str(path), environment=self.environment)
        self.git("lfs", "update")  # writes the hook that uploads before a push

    def git(
        self,
        *arguments: str,
        check: bool = True,
        timeout_s: float = 60.0,
        environment: Mapping[str, str] | None = None,
    ) -> subprocess.CompletedProcess[str]:
        environment = {**self.environment, **(environment or {})}
        return super().git(*arguments, check=check, timeout_s=timeout_s, environment=environment)


@contextlib.contextmanager
def lfs_demo(folder: Path) -> Iterator[Demo]:
    """A demo that offers git-lfs each of its ways."""
    make_key(folder / "key")
    with Demo(folder / "demo", "--ssh-key", f"{folder / 'key'}.pub").with_lfs_over_ssh() as demo:
        yield demo


def ssh_address(demo: Demo, name: str) -> str:
    return next(node["ssh"] for node in demo.status()["nodes"] if node["name"] == name)


class LfsUser:
    """A demo's new user with a token and a key. Over SSH, only one command of git-lfs gets through,
    so that git-lfs cannot fall back on the other."""

    def __init__(self, demo, client, way, folder, role="write"):
        self._demo, self._way, self.key = demo, way, folder / "key"
        folder.mkdir()
        self.name = unique("user")
        self.token = client.users.add(self.name, role=role).token
        self.key_id = client.users.add_key(self.name, make_key(self.key)).id
        other = "transfer" if way == "authenticate" else "authenticate"
        ssh = folder / "ssh"
        ssh.write_text(
            f'#!/bin/sh\ncase "$*" in *git-lfs-{other}*) exit 127;; esac\n'
            f'exec {shlex.join(ssh_command(self.key))} "$@"\n'
        )
        ssh.chmod(0o700)
        self.environment = {"GIT_SSH_COMMAND": str(ssh), "GIT_SSH_VARIANT": "ssh"}

    def url(self, node, path):
        if self._way != "http":
            return f"ssh://git@{ssh_address(self._demo, node)}/{path}.git"
        address = urlsplit(self._demo.nodes[node].http).netloc
        return f"http://{self.name}:{self.token}@{address}/{path}.git"


def held(git_dir: Path) -> set[bytes]:
    """The contents of the LFS files in a repository on this machine."""
    return {file.read_bytes() for file in git_dir.glob("lfs/objects/*/*/*")}
