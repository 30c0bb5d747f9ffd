"""CI jobs that fetch one commit each, time out and retry: a steady load, and a burst on top.

A sleep in the workers stands for a pack's build, so that the load needs little CPU.
"""

import contextlib
import http.client
import os
import random
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit

from dulwich.protocol import pkt_line

from support.demo import Demo
from support.git import WorkTree
from support.raw_http import FETCH_TYPE
from support.repositories.packing import git_bytes

_WORKERS = 2
_BUILD_S = 1.0
_GAP_S = _BUILD_S / (_WORKERS + 1) / 0.6  # a load of 60 % for the workers and a spare one
_TIMEOUT_S, _ATTEMPTS = 8.0, 3
_BURST_JOBS, _BURST_S = 150, 8.0
_MEASURED_S = 15.0
_CALM_S = _ATTEMPTS * _TIMEOUT_S + 15  # from the end of a burst
_COMMITS = 600  # more than jobs, which so share no build
_SITE = """
import os, sys, time

def slow_build(event, arguments):
    is_pack = event == "open" and "/fetch-" in str(arguments[0]) and "x" in str(arguments[1])
    if is_pack and os.path.exists({flag!r}):
        time.sleep({seconds})

sys.addaudithook(slow_build)
"""


class Bursts:
    """Overloads the fetches of a node that started with `environment`."""

    def __init__(self, folder: Path, seed: int) -> None:
        self._folder, self._flag = folder, folder / "slow"
        self._chance = random.Random(seed)
        self._commits: list[str] = []

        site = folder / "site"
        site.mkdir(parents=True)
        (site / "sitecustomize.py").write_text(_SITE.format(flag=str(self._flag), seconds=_BUILD_S))
        paths = filter(None, [str(site), os.environ.get("PYTHONPATH")])
        self.environment = {
            "PYTHONPATH": os.pathsep.join(paths),
            "QUOREPO_WORKERS__COUNT": str(_WORKERS),
        }

    def check(self, demo: Demo) -> str:
        """Causes a burst, and asserts that the former load works again. Returns a description."""
        name, path = self._chance.choice(list(demo.nodes)), "bursts/app"
        self._push_commits(demo.url(name, path))
        url = urlsplit(f"{demo.nodes[name].http}/{path}.git/git-upload-pack")

        def start() -> Future[bool]:
            commit = self._commits.pop()
            attempts = (_fetch(url.netloc, url.path, demo.token, commit) for _ in range(_ATTEMPTS))
            return threads.submit(any, attempts)

        def load(seconds: float, gap_s: float = _GAP_S) -> list[Future[bool]]:
            jobs, ends_at = [], time.monotonic() + seconds
            while time.monotonic() < ends_at:
                jobs.append(start())
                time.sleep(gap_s * self._chance.uniform(0.5, 1.5))  # the pace is the load
            return jobs

        with self._slow_builds(), ThreadPoolExecutor(_COMMITS) as threads:
            before = _succeeded(load(_MEASURED_S))
            burst = load(_BURST_S, _BURST_S / _BURST_JOBS)
            load(_CALM_S)
            measured = load(_MEASURED_S)
            while not all(job.done() for job in measured):
                load(1)

        during, after = _succeeded(burst), _succeeded(measured)
        what = f"of the fetches at {name}, {before:.0%} succeeded before a burst, "
        what += f"{during:.0%} in it, and {after:.0%} after it"
        assert before > 0.8, f"this machine does not carry the steady load: {what}"
        assert during < 1, f"the burst was no overload: {what}"
        assert after >= 0.8 * before, what
        return what

    def _push_commits(self, url: str) -> None:
        tree = WorkTree(self._folder / "work")
        stream = "".join(
            f"commit refs/heads/b{number}\ncommitter a <a@example.com> 1 +0000\ndata 0\n"
            f"M 644 inline file\ndata 4\n{number:04}\n"
            for number in range(_COMMITS)
        )
        git_bytes("fast-import", "--quiet", cwd=tree.path, stdin=stream.encode())
        tree.git("push", url, "--all")
        self._commits = tree.git("for-each-ref", "--format=%(objectname)").stdout.split()

    @contextlib.contextmanager
    def _slow_builds(self) -> Iterator[None]:
        self._flag.touch()
        try:
            yield
        finally:
            self._flag.unlink()


def _succeeded(jobs: list[Future[bool]]) -> float:
    return sum(job.result() for job in jobs) / len(jobs)


def _fetch(address: str, path: str, token: str, commit: str) -> bool:
    """Makes one attempt of `git fetch --depth 1 URL COMMIT`. Returns whether a pack came."""
    lines = (f"want {commit}\n", "deepen 1\n", "done\n")
    body = pkt_line(b"command=fetch\n") + b"0001"
    body += b"".join(pkt_line(line.encode()) for line in lines) + b"0000"
    headers = {
        "Authorization": f"Bearer {token}",
        "Content-Type": FETCH_TYPE,
        "Git-Protocol": "version=2",
    }

    def hang_up(stream: socket.socket) -> None:
        with contextlib.suppress(OSError):  # the answer has just come
            stream.shutdown(socket.SHUT_RDWR)

    with contextlib.closing(http.client.HTTPConnection(address)) as connection:
        connection.request("POST", path, body, headers)
        # Keepalives would renew a timeout of the socket.
        timer = threading.Timer(_TIMEOUT_S, hang_up, [connection.sock])
        timer.start()
        try:
            return b"\x01PACK" in connection.getresponse().read()
        except OSError, http.client.HTTPException:
            return False
        finally:
            timer.cancel()
