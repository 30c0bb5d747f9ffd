"""A reader of docs/kubernetes.md, who types its commands beside a running cluster."""

import contextlib
import itertools
import json
import re
import threading
import time

import yaml
from support.nodes.manual_pages import is_as_shown, page
from support.waiting import eventually

from kubernetes.cluster import running_cluster
from kubernetes.control_plane import ROOT

_COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*)\n", re.MULTILINE)
_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
# Each command has a shell of its own, and gets the variables and functions of the one before.
_SHELL = """\
exec 2>&1; cd; . ./.shell; set -a -e -o pipefail
trap '{{ declare -px; declare -f; }} >~/.shell' EXIT
{}"""


def sections():
    """{heading: [(language, text) of each block]}"""
    _, *parts = re.split(r"^##+ (.*)\n", page("kubernetes.md"), flags=re.MULTILINE)
    return {name: _BLOCK.findall(text) for name, text in zip(parts[::2], parts[1::2], strict=True)}


@contextlib.contextmanager
def reader_with_cluster(folder):
    """The namespace `git` is there, and of the Pod Security level `restricted`."""
    with running_cluster(folder) as plane:
        plane.make_namespace("git")
        yield Reader(plane)


class Reader:
    def __init__(self, plane):
        self.plane = plane
        self.home = plane.folder / "home"
        self.pushed = {}  # the refs of team/hello whose push was acknowledged
        self._branches = itertools.count()
        (self.home / "deploy").symlink_to(ROOT / "deploy")
        (self.home / ".shell").touch()

    def type(self, command, quiet=False):
        """Returns all that the command printed. It must succeed."""
        began = time.monotonic()
        printed = self.plane.run("bash", "-c", _SHELL.format(command)).stdout
        if not quiet:
            print(f"$ {command}  # {time.monotonic() - began:.0f} s\n{printed}", end="", flush=True)
        return printed

    def status(self):
        """Without the notes on standard error, such as that a node has not been heard yet."""
        command = "quorepo status -o json 2>notes || { cat notes; false; }"
        return json.loads(self.type(command, quiet=True))

    def steps(self, heading, instead=()):
        """Yields each command of a section before it is typed, and writes the section's files.

        `instead` has pairs of a text on the page and what this reader types in its place.
        """
        for language, text in sections()[heading]:
            for shown, own in instead:
                text = text.replace(shown, own)
            if language == "yaml" and (named := re.match(r"# (\S+\.yaml)\n", text)):
                (self.home / named[1]).write_text(text)
            elif language == "console":
                before, *parts = _COMMAND.split(text)
                assert not before, f"a command without a prompt: {before}"
                for command, shown in zip(parts[::2], parts[1::2], strict=True):
                    yield command
                    printed = self.type(command)
                    assert not shown or is_as_shown(printed, shown), f"{command}\n{printed}"

    def follow(self, *headings, instead=()):
        for heading in headings:
            for _ in self.steps(heading, instead):
                pass

    def give_a_backup(self):
        """Adds a backup to git.yaml, in a folder that all pods share, and the claim `spare`."""
        for name, mode in (("backup", "ReadWriteMany"), ("spare", "ReadWriteOnce")):
            claim = {
                "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
                "spec": {"accessModes": [mode], "resources": {"requests": {"storage": "1Gi"}}},
            }  # fmt: skip
            self.plane.kubectl("-n", "git", "apply", "-f", "-", stdin=json.dumps(claim))
        values = yaml.safe_load((self.home / "git.yaml").read_text())
        backup = {"url": "file:///backup/git", "allow_unencrypted": True}
        values.setdefault("config", {})["backup"] = backup
        values["extraVolumes"] = [
            {"name": "backup", "persistentVolumeClaim": {"claimName": "backup"}}
        ]
        values["extraVolumeMounts"] = [{"name": "backup", "mountPath": "/backup"}]
        (self.home / "git.yaml").write_text(yaml.safe_dump(values))

    def git(self, *arguments, check=True):
        """In the repository of the first push, which has the CA and the token."""
        return self.plane.run("git", "-C", self.home / "hello", *arguments, check=check)

    @contextlib.contextmanager
    def pushing(self, url):
        """Pushes one new branch after another while the body runs. Yields the list of failures."""
        failures, done = [], threading.Event()

        def push():
            while not done.wait(0.3):
                ref = f"refs/heads/b{next(self._branches)}"
                oid = self.git("commit-tree", "-m", ref, "-p", "main", "main:").stdout.strip()
                pushed = self.git("push", url, f"{oid}:{ref}", check=False)
                if pushed.returncode:
                    failures.append(f"{time.strftime('%T', time.gmtime())} {pushed.stderr}")
                else:
                    self.pushed[ref] = oid

        def wait_for_a_push():
            count = len(self.pushed) + len(failures)
            eventually(lambda: len(self.pushed) + len(failures) > count, what="a push")

        pusher = threading.Thread(target=push)
        pusher.start()
        try:
            wait_for_a_push()
            yield failures
            wait_for_a_push()
        finally:
            done.set()
            pusher.join()
