"""Users of plain git who often hang up in the middle of a request, and then try again.

They use no clock, so they also work while that of the cluster is wrong.
"""

import collections
import contextlib
import itertools
import os
import random
import re
import shutil
import signal
import subprocess
import threading
import time

from support.git import ENVIRONMENT, WorkTree, clone, git, refs_in
from support.lfs_http import lfs_at
from support.load.hoarder import WrongAnswer
from support.waiting import PATIENCE_S

_LOST = re.compile(r"not found|damaged|corrupt|not our ref|error: 40[14]|error: 500", re.I)
_PAUSE_S = 1.5  # before each attempt, so that the others get the machine too


class Impatient:
    """Repeats `_step` in a thread until `finish`."""

    def __init__(self, demo, name, seed, folder):
        self.failure = None
        self.steps = 0
        self.hang_ups = 0
        self.refusals = collections.Counter()
        self._demo = demo
        self._chance = random.Random(f"{seed} {name}")
        self._folder = folder / name
        self._usual_s = 0.3  # of a command that succeeds
        self._stop_requested = threading.Event()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def _run(self):
        try:
            while not self._stop_requested.is_set():
                self._step()
                self.steps += 1
        except BaseException as error:
            self.failure = error

    def finish(self):
        self._stop_requested.set()
        self._thread.join()
        if self.failure:
            raise self.failure
        print(f"{self._thread.name}: {self.steps} steps, {self.hang_ups} hang-ups", flush=True)

    def _node(self):
        return self._chance.choice(list(self._demo.nodes))

    def _insist(self, command):
        """Runs git with the words of `command()` until it succeeds. False if `finish` is first."""
        deadline = time.monotonic() + 2 * PATIENCE_S
        while not self._stop_requested.wait(_PAUSE_S):
            self._hang_up(command())
            began = time.monotonic()
            done = git(*command(), check=False)
            if done.returncode == 0:
                self._usual_s = time.monotonic() - began
                return True
            if _LOST.search(done.stderr) or began > deadline:
                raise WrongAnswer(done.stderr)
            self.refusals[re.sub(r"\S*[\d/]\S*", "_", " ".join(done.stderr.split()))[:200]] += 1
        return False

    def _hang_up(self, words):
        with subprocess.Popen(
            ["git", *words], env=ENVIRONMENT, stderr=subprocess.PIPE, process_group=0
        ) as process:
            try:
                process.communicate(timeout=self._chance.uniform(0, 2 * self._usual_s))
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGKILL)
                process.communicate()  # until its helpers have ended too
                self.hang_ups += 1

    def _empty_folder(self):
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(self._folder)
        return self._folder


class Developer(Impatient):
    """Pushes each commit to a new branch."""

    PATH = "developer/app"

    def __init__(self, demo, seed, folder):
        self.refs = {}
        self._lfs_files = []
        self._work = WorkTree(folder / "developer-work")
        super().__init__(demo, "developer", seed, folder)

    def _step(self):
        ref = f"refs/heads/d{self.steps}"
        content = self._chance.randbytes(self._chance.choice([10, 3000, 3000, 150_000]))
        oid = self._work.commit(ref, {"file": content})
        push = "-C", str(self._work.path), "push", "-q"
        if self._insist(lambda: [*push, self._demo.url(self._node(), self.PATH), f"{oid}:{ref}"]):
            self.refs[ref] = oid

    def upload(self):
        """Uploads an LFS file at once, and returns it."""
        content = os.urandom(200_000)
        lfs_at(self._demo, "n1", self.PATH).upload(content)
        self._lfs_files.append(content)
        return content

    def check_in(self, cluster):
        for name in cluster.nodes:
            copy = clone(cluster.url(name, self.PATH), self._empty_folder(), "--mirror")
            assert refs_in(copy).items() >= self.refs.items()
            for content in self._lfs_files:
                assert lfs_at(cluster, name, self.PATH).download(content) == content


class CacheJobs(Impatient):
    """Clones a forge's repositories in turn, through a cache that holds half of them."""

    CACHED = 3

    def __init__(self, demo, seed, folder, forge):
        names = [f"r{number}" for number in range(2 * self.CACHED)]
        self._sources = {
            f"forge/acme/{name}": WorkTree(forge.root / "acme" / name) for name in names
        }
        for path, source in self._sources.items():
            source.commit(path)
            source.path.with_suffix(".git").symlink_to(source.path / ".git")
        self._paths = itertools.cycle(self._sources)
        self._set_quota(demo, self.CACHED)
        options = "--pull", "--on-demand", "--evict", "--refuse-stale", "--only=acme/*", "--wait=1m"
        demo.cli("mirror", "add", "forge/", forge.url(""), *options)
        super().__init__(demo, "jobs", seed, folder)

    def _set_quota(self, demo, count):
        demo.cli("access", "rule", "set", "forge/", "*", f"--max-repositories={count}")

    def _step(self):
        path = next(self._paths)
        self._sources[path].commit("more", {"file": self._chance.randbytes(150_000)})

        def command():
            url = self._demo.url(self._node(), path)
            return ["clone", "-q", "--mirror", url, str(self._empty_folder())]

        if self._insist(command):
            self._compare(path)

    def _compare(self, path):
        assert refs_in(self._folder) == refs_in(self._sources[path].path), path

    def check_in(self, cluster):
        """Reads all paths within one reader's lease, so the quota must hold them all."""
        self._set_quota(cluster, len(self._sources))
        for path in self._sources:
            clone(cluster.url(self._node(), path), self._empty_folder(), "--mirror")
            self._compare(path)
