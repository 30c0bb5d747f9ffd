"""Work trees of a user who has the real git-lfs, and no setting but those of `git lfs install`.

`make clients` gets the programs, and `make test` does not wait for it. So no test of the selection
`first` uses them.
"""

from __future__ import annotations

import subprocess
from collections.abc import Mapping
from pathlib import Path

from support.git import ENVIRONMENT, WorkTree, git
from support.other_clients import installed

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
