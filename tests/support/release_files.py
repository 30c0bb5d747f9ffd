"""Runs `make dist`, which needs the package index."""

import os
import shutil
import subprocess
import sys

import pytest

from support.git import git
from support.suites import ROOT

PATH = f"{ROOT}/build/kubernetes/bin:{os.environ['PATH']}"
IMAGE = "registry.example.com:5000/team/quorepo"
UNTRACKED = (
    "demo-data/secrets/left-over",
    "deploy/shared/secrets/left-over",
    "deploy/helm/quorepo/left-over.yaml",
    "rpc/left-over.py",
    "build/lib/quorepo/left-over.py",
    "dist/left-over.whl",
)


def run(*command, cwd):
    variables = os.environ | {"PATH": PATH, "PYTHONPATH": "", "MAKEFLAGS": ""}
    done = subprocess.run(command, cwd=cwd, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def commit_tracked_files(checkout):
    """Makes a new repository with our tracked files as they are now."""
    for name in run("git", "ls-files", "-z", cwd=ROOT).split("\0")[:-1]:
        if (ROOT / name).exists():
            (checkout / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, checkout / name, follow_symlinks=False)
    git("init", cwd=checkout)
    git("add", "--force", ".", cwd=checkout)
    git("commit", "--quiet", "--message=release", cwd=checkout)


def make_dist(folder):
    """Builds in a new repository with our tracked files, and then deletes it."""
    if not shutil.which("helm", path=PATH):
        pytest.skip("run `make kubernetes`")
    checkout = folder / "checkout"
    commit_tracked_files(checkout)
    for name in UNTRACKED:
        (checkout / name).parent.mkdir(parents=True, exist_ok=True)
        (checkout / name).write_text("secret")
    run("make", "dist", f"PYTHON={sys.executable}", f"CHART_IMAGE={IMAGE}", cwd=checkout)
    (checkout / "dist").rename(folder / "dist")
    shutil.rmtree(checkout)
    return folder / "dist"
