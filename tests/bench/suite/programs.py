"""Finds the programs that the benchmark runs, and their versions."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from support import gitea
from support.git import ENVIRONMENT
from support.other_clients import INSTALLED, ROOT

QUOREPO = Path(sys.executable).with_name("quorepo")
NEW_GIT = INSTALLED / "git-2.56.0/bin/git"
OLD_GIT = Path("/usr/bin/git")  # the distribution's
_GIT_LFS = INSTALLED / "git-lfs-3.7.1/bin/git-lfs"
_NGINX = INSTALLED / "nginx-1.22.1/usr/sbin/nginx"
_ETCD = ROOT / "build/etcd/bin/etcd"

_MAKE_TARGETS = {NEW_GIT: "clients", _GIT_LFS: "clients", _NGINX: "clients", _ETCD: "etcd"}
_DEBIAN_PACKAGES = {
    str(OLD_GIT): "git",
    "fcgiwrap": "fcgiwrap",
    "gh": "gh",
    "go": "golang",
    "openssl": "openssl",
    "ssh": "openssh-client",
    "sshd": "openssh-server",
}


def put_on_path():
    """Makes the pinned programs those of this process, of its children and of `support.git`."""
    pinned = [str(program.parent) for program in (NEW_GIT, _GIT_LFS, _ETCD)]
    path = os.pathsep.join([*pinned, os.environ["PATH"], "/usr/sbin"])
    os.environ["PATH"] = ENVIRONMENT["PATH"] = path


def missing():
    """Returns a line for each missing program, with the command that installs it."""
    commands = {str(program): f"make {target}" for program, target in _MAKE_TARGETS.items()}
    commands |= {name: f"apt-get install {package}" for name, package in _DEBIAN_PACKAGES.items()}
    return [f"{name} is missing: {how}" for name, how in commands.items() if not shutil.which(name)]


def version_of(*command):
    """Returns the first version number that the command prints."""
    output = subprocess.check_output(command, stderr=subprocess.STDOUT, text=True)
    return re.search(r"\d+\.\d+[\w.]*", output)[0]


def versions():
    """Returns the versions of all peers. Installs Gitea, if this is its first use."""
    return {
        "git": " and ".join(version_of(git, "--version") for git in (NEW_GIT, OLD_GIT)),
        "git-lfs": version_of(_GIT_LFS, "--version"),
        "nginx": version_of(_NGINX, "-v"),
        "OpenSSH": version_of("ssh", "-V"),
        "Gitea": version_of(gitea.program(), "--version"),
        "etcd": version_of(_ETCD, "--version"),
        "gh": version_of("gh", "--version"),
    }


def name_of_git(program):
    """Returns a name such as "git 2.39"."""
    major, minor, *_ = version_of(program, "--version").split(".")
    return f"git {major}.{minor}"
