"""Fetches that nobody has asked for before, beside git with bitmaps."""

import statistics

from bench.histories import behind
from bench.raw_fetch import fetch_request
from bench.suite import packs
from bench.suite.costs import Side

_TIPS = {10: 4, 100: 2, 1000: 1}  # by the commits of a fetch; short fetches are noisy
_FETCHES = 8  # for each tip


def run(site, recorder):
    node, nginx = site.node, site.nginx
    ours = node.side(lambda request: site.post(node.url("app"), request))
    theirs = Side(nginx.name, lambda request: site.post(nginx.url("source"), request), nginx.busy_s)
    measure(recorder, site.git, ours, theirs)


def measure(recorder, git, ours, theirs, suffix=""):
    """Adds the rows of the history in `git`. The sides take a request, and return its answer."""
    line = git.lines("rev-list", "--first-parent", "main")
    for commits, tips in _TIPS.items():
        name = f"uncached fetch of {commits:,} commits{suffix}"
        pairs = []
        for tip in range(tips):
            first = tip + behind(git.folder, line[tip:], commits, spare=_FETCHES)
            pairs += [(line[tip], have) for have in line[first : first + _FETCHES]]

        requests = [fetch_request([want], [have]) for want, have in pairs]
        if not (costs := recorder.compare(name, requests, ours, theirs, packs.are_intact)):
            continue

        with recorder.attempt(f"{name}, bytes"):
            packs.check_fetch(git, costs[0].answers[-1], *pairs[-1])
            our_kb, their_kb = (statistics.fmean(map(len, one.answers)) / 1000 for one in costs)
            recorder.add(f"{name}, bytes", our_kb, theirs.name, their_kb, "kB")
