"""A history's first commits arrive one by one: the node's maintenance, and fetches after it."""

import contextlib
import functools
from concurrent.futures import ThreadPoolExecutor

from released.program import OURS

from bench.growth import Git, KeptUpGit, Quorepo, clone_mb, disk_mb, replay
from bench.raw_fetch import WrongAnswer
from bench.suite.costs import Side
from bench.suite.parts import fetches
from bench.suite.processes import Process

_PUSHES = 1000


def run(site, recorder):
    site.optimize_git()
    source, folder = site.git.folder, site.workspace.folder
    commits = site.git.lines("rev-list", "--first-parent", "--reverse", "main")[: _PUSHES + 1]

    with contextlib.ExitStack() as stack:
        ours = Quorepo(stack, folder / "grown", OURS, ())
        plain, kept_up = Git(stack, folder / "plain"), KeptUpGit(stack, folder / "kept-up")
        ours.warm_up(source, commits[0])
        push_all = functools.partial(replay, source=source, commits=commits, days=0)
        with ThreadPoolExecutor() as threads:
            list(threads.map(push_all, (ours, plain, kept_up)))
        if site.git.line("ls-remote", ours.url, "main").split()[0] != commits[-1]:
            raise WrongAnswer("the node lacks the last push")

        name, peer = f"maintenance for {_PUSHES:,} pushes", f"{site.git.name} gc --auto"
        our_ms = 1000 * ours.maintenance_s
        recorder.add(name, our_ms, peer, 1000 * plain.maintenance_s)
        kept_up_ms = 1000 * kept_up.maintenance_s
        recorder.add(f"{name}, beside equal care", our_ms, f"{site.git.name} repack", kept_up_ms)
        for what, mb in (("disk", lambda one: disk_mb(one.folder)), ("a clone", clone_mb)):
            recorder.add(f"{what} after them, bytes", 1000 * mb(ours), peer, 1000 * mb(plain), "kB")

        _fetches(site, recorder, ours, site.git.at(plain.folder))


def _fetches(site, recorder, ours, git):
    git("repack", "-adbq")
    git("commit-graph", "write", "--reachable")
    node = Process(ours.pid)
    node.calibrate()

    def upload_pack(request):
        return git("upload-pack", "--stateless-rpc", ".", stdin=request, GIT_PROTOCOL="version=2")

    our_side = Side("quorepo", lambda request: site.post(ours.url, request), node.busy_s)
    fetches.measure(recorder, git, our_side, Side(git.name, upload_pack), " that came one by one")
