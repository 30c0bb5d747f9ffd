"""git's own tests of fetching and pushing, with quorepo in the place of git's server.

    PYTHONPATH=tests .venv/bin/python -m clients.git_suite GIT [TEST …]

GIT is a folder where git's sources were built, with libcurl; nothing is changed there. Tests over
HTTP need Apache too (Debian's apache2-bin, or LIB_HTTPD_PATH and LIB_HTTPD_MODULE_PATH). What is
known to differ, and why, is in known.toml. Prints each test that fails and is not known to, or the
other way round, and exits with 1 then; build/git-suite/test-results has what it said. All of it
takes half an hour.

Each repository that a test fetches from or pushes to is mirrored to a node, served by another one,
and mirrored back. The client reaches that node by SSH where the test names a folder or git's
daemon, and by HTTP through the test's web server. Left to git: what tests its server's hooks,
settings and shallow repositories, which quorepo has not.
"""

import argparse
import base64
import itertools
import json
import os
import re
import shlex
import socketserver
import subprocess
import sys
import tempfile
import threading
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from urllib.parse import urlsplit

from support.demo import Demo
from support.git import git
from support.ssh import make_key, ssh_command

from quorepo import Client

_HERE = Path(__file__).parent
_RESULTS = _HERE.parents[2] / "build" / "git-suite"
_SERVICES = ("upload-pack", "receive-pack")
_ALL_REFS = "+refs/*:refs/*"
_SETTINGS = r"^(receive|uploadpack|uploadpackfilter|transfer|lsrefs|bundle|core\.worktree)"
# Those that say what quorepo does anyway.
_OURS = {
    "receive.denycurrentbranch warn",
    "transfer.advertiseobjectinfo true",
    "uploadpack.advertisebundleuris true",
    "uploadpack.allowanysha1inwant 1",
    "uploadpack.allowanysha1inwant true",
    "uploadpack.allowfilter 1",
    "uploadpack.allowfilter true",
}
_TEST_S_MAX = 900


def replace_servers(folder: Path, built: Path, runner: Path) -> dict[str, str]:
    """Installs git there, as links, with the stand-in in the place of its servers. Gives what
    git's tests have to know in their environment."""

    def script(path: Path, *lines: str) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        path.write_text("\n".join(["#!/bin/sh", *lines, ""]))
        path.chmod(0o755)

    programs, daemon = folder / "programs", folder / "daemon"
    programs.mkdir()
    for program in built.glob("git*"):
        if program.is_file():
            (programs / program.name).symlink_to(program)
    git = built / "git"
    start = shlex.join([sys.executable, "-I", str(_HERE / "stand_in.py"), str(runner), str(git)])
    for service in (*_SERVICES, "http-backend"):
        script(programs / f"git-{service}", f'exec {start} {service} "$@"')
    # The daemon starts `git upload-pack`, where the others start `git-upload-pack`.
    cases = f'case $1 in {"|".join(_SERVICES)}) exec {start} "$@" ;; esac'
    script(daemon / "git", cases, f'exec {git} "$@"')
    script(daemon / "start", f'PATH={daemon}:$PATH exec {built / "git-daemon"} "$@"')
    return {
        "GIT_TEST_INSTALLED": str(programs),
        "GIT_TEST_EXEC_PATH": str(programs),
        "LIB_GIT_DAEMON_COMMAND": str(daemon / "start"),
        # Asked for, they fail where they can't run; else they would be skipped in silence.
        "GIT_TEST_GIT_DAEMON": "true",
        "GIT_TEST_HTTPD": "true",
        "TEST_OUTPUT_DIRECTORY": str(_RESULTS),
    }


class Mirror:
    """Brings repositories to the cluster and back."""

    def __init__(self, demo: Demo, key: Path, client: Client) -> None:
        self._demo = demo
        self._client = client
        served = {node["name"]: node["ssh"] for node in demo.status()["nodes"]}
        ssh = ssh_command(key, "SendEnv=GIT_PROTOCOL")
        self._ssh = [*ssh, f"ssh://git@{served['n2']}"]
        self._numbers = itertools.count()
        self._pushed: dict[str, tuple[Path, str]] = {}  # the last mirror, of each directory
        self._sites: dict[str, str | None] = {}  # where what a web server has was brought
        self.served = 0

    def serve(self, service: str, directory: str) -> list[str] | None:
        """The command that serves the repository there; None: git has to."""
        path = self._place(service, directory)
        return None if path is None else [*self._ssh, f"git-{service} '{path}'"]

    def pass_on(self, site: str, question: str) -> dict[str, str] | None:
        """Where the repository in the directory `site` answers; None: git has to. A client begins
        with info/refs, and what it asks then is about the same mirror."""
        if question.startswith("/info/refs"):
            self._sites[site] = self._place(question.partition("service=git-")[2], site)
        path = self._sites.get(site)
        if path is None:
            return None
        url = urlsplit(self._demo.url("n2", path))
        user = base64.b64encode(f"{url.username}:{url.password}".encode()).decode()
        return {
            "address": f"{url.hostname}:{url.port}",
            "target": url.path + question.removesuffix("?"),
            "authorization": f"Basic {user}",
        }

    def _place(self, service: str, directory: str) -> str | None:
        """Brings the repository there to the cluster; None: it has no place for it."""
        found = git("-C", directory, "rev-parse", "--absolute-git-dir", check=False)
        home = Path(found.stdout.rstrip("\n"))
        if found.returncode or not self._has_place_for(home):
            return None
        path = self._bring(home, service)
        if path is not None:
            if service == "receive-pack":
                self._pushed[directory] = home, path
            self.served += 1
        return path

    def _has_place_for(self, home: Path) -> bool:
        hooks = [hook for hook in home.glob("hooks/*") if hook.suffix != ".sample"]
        listed = git("config", "--local", "--get-regexp", _SETTINGS, cwd=home, check=False)
        settings = set(listed.stdout.splitlines()) - _OURS
        return not (hooks or settings or (home / "shallow").exists())

    def _bring(self, home: Path, service: str) -> str | None:
        path = f"suite/{next(self._numbers)}"
        head = git("symbolic-ref", "--quiet", "HEAD", cwd=home, check=False).stdout.strip()
        object_format = git("rev-parse", "--show-object-format", cwd=home).stdout.strip()
        self._client.repositories.create(
            path, default_branch=head or "main", object_format=object_format
        )
        if git("for-each-ref", "--count=1", cwd=home, check=False).stdout:
            url = self._demo.url("n1", path)
            pushed = git("push", "--quiet", url, _ALL_REFS, cwd=home, check=False)
            if pushed.returncode:
                return None  # such as refs that only a file system can have
            if not head:
                oid = git("rev-parse", "HEAD", cwd=home).stdout.strip()
                self._client.refs.set_head(path, oid=oid)
        elif service == "upload-pack":
            self._bring_objects(home, path)
        return path

    def _bring_objects(self, home: Path, path: str) -> None:
        """Of a repository without refs: a test may ask for its objects by their ids, and quorepo
        gives only what a ref reaches."""
        listed = git(
            "cat-file", "--batch-all-objects", "--batch-check=%(objectname)", cwd=home
        ).stdout.split()
        if listed:
            specifications = [f"{oid}:refs/suite/{oid}" for oid in listed]
            git("push", "--quiet", self._demo.url("n1", path), *specifications, cwd=home)

    def take_back(self, pushed: str) -> None:
        """Brings what was pushed to the repository in that directory."""
        home, path = self._pushed[pushed]
        url = self._demo.url("n3", path)
        fetch = ("fetch", "--quiet", "--prune", "--update-head-ok")
        git(*fetch, url, _ALL_REFS, cwd=home, check=False)


def answer_stand_ins(mirror: Mirror, address: Path) -> None:
    """Answers them as long as this process lives."""

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            question = json.loads(self.rfile.readline())
            acts = {"pushed": mirror.take_back, "site": mirror.pass_on, "service": mirror.serve}
            act = next(act for name, act in acts.items() if name in question)
            self.wfile.write(json.dumps(act(**question)).encode() + b"\n")

    server = socketserver.ThreadingUnixStreamServer(str(address), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()


def failures(built: Path, test: str, environment: Mapping[str, str]) -> Iterator[str]:
    """Runs one file of git's tests; gives the titles of those that fail."""
    # Apache and some of the tests want to be started by somebody else than root.
    somebody = ["unshare", "--user", "--map-user=1000", "--map-group=1000"]
    ran = subprocess.run(
        [*(somebody if os.geteuid() == 0 else []), f"./{test}.sh", "--verbose-log"],
        cwd=built / "t", env={**os.environ, **environment}, stdout=subprocess.PIPE,
        text=True, errors="replace", timeout=_TEST_S_MAX, check=False,
    )  # fmt: skip
    for line in ran.stdout.splitlines():
        found = re.fullmatch(r"not ok \d+ - (.*?)(# TODO known breakage)?", line)
        if found and not found[2]:
            yield found[1].strip()
    if not re.search(r"^1\.\.[1-9]", ran.stdout, re.MULTILINE):
        yield "it did not run to its end"


def main() -> int:
    known: dict[str, dict[str, str]] = tomllib.loads((_HERE / "known.toml").read_text())
    parser = argparse.ArgumentParser(prog="python -m clients.git_suite")
    parser.add_argument("git", type=Path, help="a folder where git was built")
    parser.add_argument("tests", nargs="*", default=list(known), help="default: all of known.toml")
    arguments = parser.parse_args()
    built = arguments.git.resolve()
    _RESULTS.mkdir(parents=True, exist_ok=True)
    news = 0
    with tempfile.TemporaryDirectory() as folder:
        directory = Path(folder)
        key = directory / "key"
        make_key(key)
        with (
            Demo(directory / "demo", "--ssh-key", f"{key}.pub") as demo,
            Client([node.grpc for node in demo.nodes.values()], token=demo.token) as client,
        ):
            mirror = Mirror(demo, key, client)
            answer_stand_ins(mirror, directory / "runner")
            environment = replace_servers(directory, built, directory / "runner")
            for test in arguments.tests:
                before = mirror.served
                found = set(failures(built, test, environment))
                expected = set(known.get(test, {}))
                news += len(found ^ expected)
                print(f"{test}: {mirror.served - before} served, {len(found)} differ", flush=True)
                for title in sorted(found - expected):
                    print(f"  new: {title}", flush=True)
                for title in sorted(expected - found):
                    print(f"  known to differ, and does not: {title}", flush=True)
    return 1 if news else 0


if __name__ == "__main__":
    sys.exit(main())
