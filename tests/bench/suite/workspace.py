"""A temporary folder in which commands run, with its own HOME and git configuration."""

import dataclasses
import os
import shutil
import subprocess
from pathlib import Path

from support.ssh import make_key, with_key

_PATIENCE_S = 1800
# git syncs and checks as a node does. Its maintenance runs only where a row counts it.
_GIT_CONFIG = """\
[user]
name = a
email = a@example.com
[core]
fsync = all
quotePath = false
[gc]
auto = 0
[maintenance]
auto = false
[safe]
directory = *
[receive]
unpackLimit = 1
fsckObjects = true
autogc = false
[http]
receivepack = true
[uploadpack]
allowFilter = true
[log]
mailmap = false
[lfs]
locksverify = false
"""
# Old commits and tags of real projects have these flaws.
_HARMLESS_FLAWS = (
    "badDate badEmail badFilemode badName badTimezone missingEmail missingNameBeforeEmail "
    "missingSpaceBeforeDate missingSpaceBeforeEmail missingTaggerEntry zeroPaddedDate "
    "zeroPaddedFilemode"
)


class Workspace:
    """`environment` is that of all commands and servers."""

    def __init__(self, folder):
        self.folder, self.ssh_key = folder, folder / "id"
        self.public_ssh_key = make_key(self.ssh_key)

        ignored = "".join(f"{flaw} = ignore\n" for flaw in _HARMLESS_FLAWS.split())
        sections = "[fsck]\n", '[receive "fsck"]\n', '[fetch "fsck"]\n'
        config = folder / "gitconfig"
        config.write_text(_GIT_CONFIG + "".join(section + ignored for section in sections))

        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),
            "LC_ALL": "C.UTF-8",
            "GIT_CONFIG_GLOBAL": str(config),
            "GIT_CONFIG_NOSYSTEM": "1",
            "GIT_TERMINAL_PROMPT": "0",
            "GH_NO_UPDATE_NOTIFIER": "1",
            **with_key(self.ssh_key),
        }

    def run(self, *command, stdin=b"", statuses=(0,), **variables):
        """Returns the command's output. Raises RuntimeError unless it exits with `statuses`."""
        done = subprocess.run(
            command,
            input=stdin,
            capture_output=True,
            cwd=self.folder,
            env=self.environment | variables,
            timeout=_PATIENCE_S,
            check=False,
        )
        if done.returncode not in statuses:
            said = (done.stderr or done.stdout)[-600:].decode(errors="replace")
            raise RuntimeError(f"{Path(command[0]).name} exited with {done.returncode}: {said}")
        return done.stdout

    def cleared(self, name):
        """Deletes a folder of the workspace if it exists, and returns its path."""
        path = self.folder / name
        if path.exists():
            shutil.rmtree(path)
        return path


@dataclasses.dataclass(frozen=True)
class Git:
    """One release of git in one repository. Calling it runs a command, and returns the output."""

    workspace: Workspace
    program: Path
    name: str
    folder: Path

    def __call__(self, *arguments, **options):
        return self.workspace.run(self.program, "-C", self.folder, *arguments, **options)

    def lines(self, *arguments, **options):
        return self(*arguments, **options).decode(errors="replace").splitlines()

    def line(self, *arguments, **options):
        return self.lines(*arguments, **options)[0]

    def has_command(self, name):
        return name in self.lines("--list-cmds=builtins")

    def at(self, folder):
        return dataclasses.replace(self, folder=folder)

    def init(self, name, *options):
        """Creates an empty repository in the workspace, and returns this git in it."""
        folder = self.workspace.cleared(name)
        self.workspace.run(self.program, "init", "-q", "-b", "main", *options, folder)
        return self.at(folder)

    def shared_clone(self, name):
        """Creates a bare clone that borrows the objects, and returns this git in it."""
        folder = self.workspace.cleared(name)
        self("clone", "-q", "--bare", "--shared", self.folder, folder)
        return self.at(folder)
