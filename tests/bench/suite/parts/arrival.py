"""A whole history arrives by a push or an import, and the first requests follow at once."""

import time

from bench.raw_fetch import WrongAnswer, fetch_request
from bench.suite import packs
from bench.suite.costs import usage

_FETCH = "fetch of 300 commits"


def run(site, recorder):
    with usage() as bitmaps:
        site.optimize_git()
    site.node.start()
    site.node.calibrate()

    _push_and_ask(site, recorder, bitmaps)
    if recorder.wants("import, with tables"):
        _import(site, recorder, bitmaps)


def _push_and_ask(site, recorder, bitmaps):
    """A node builds its tables during the first requests, and git has no bitmaps yet. So a single
    request has only a time, and the CPU is that of all requests with the later work."""
    node, nginx = site.node, site.nginx
    line = site.git.lines("rev-list", "--first-parent", "-300", "main")
    requests = {
        "clone": fetch_request(site.tips),
        "clone of depth 1": fetch_request(line[:1], (), "deepen 1"),
        "blobless clone": fetch_request(site.tips, (), "filter blob:none"),
        _FETCH: fetch_request(line[:1], line[-1:]),
    }

    node.client.repositories.create("app", default_branch="main")
    with usage(node.process.busy_s, node.process.pid) as our_push:
        site.push(node.url("app"))
    with usage(node.process.busy_s) as our_requests:
        our_ms, our_answers = _ask(site, node.url("app"), requests)
        site.wait_for_tables("app")
        node.process.settle()

    site.git.init("git/app.git", "--bare")
    with usage(nginx.busy_s, nginx.pid) as their_push:
        site.push(nginx.url("app"))
    with usage(nginx.busy_s) as their_requests:
        their_ms, their_answers = _ask(site, nginx.url("app"), requests)

    packs.check_fetch(site.git, our_answers.pop(_FETCH), line[0], line[-1])
    for name, answer in our_answers.items():
        if not packs.have_as_many_objects(answer, their_answers[name]):
            raise WrongAnswer(f"the {name} has other objects than git's")

    recorder.add("first push", our_push.ms, nginx.name, their_push.ms)
    recorder.add("first push, peak memory", our_push.mib, nginx.name, their_push.mib, "MiB")
    for name in requests:
        recorder.add(f"{name} after a first push, time", our_ms[name], nginx.name, their_ms[name])
    recorder.add(
        "those four first requests, with tables",
        our_requests.ms,
        f"{nginx.name}, with bitmaps",
        their_requests.ms + bitmaps.ms,
    )


def _ask(site, url, requests):
    """Returns the elapsed ms and the answer of each request."""
    elapsed_ms, answers = {}, {}
    for name, request in requests.items():
        began = time.monotonic()
        answers[name] = site.post(url, request)
        elapsed_ms[name] = 1000 * (time.monotonic() - began)
    return elapsed_ms, answers


def _import(site, recorder, bitmaps):
    node, git, url = site.node, site.git, site.nginx.url("source")
    with usage(node.process.busy_s) as ours:
        node.client.imports.wait(node.client.imports.start("imported", url, lfs="skip").name)
        site.wait_for_tables("imported")
        node.process.settle()
    if git("ls-remote", "--refs", node.url("imported")) != git("ls-remote", "--refs", url):
        raise WrongAnswer("the import has other refs than its source")
    node.drop("imported")

    copy = site.workspace.cleared("git/app.git")
    with usage() as theirs:
        git("-c", "fetch.fsckObjects", "clone", "-q", "--bare", url, copy)
    peer = f"{git.name} clone, with bitmaps"
    recorder.add("import, with tables", ours.ms, peer, theirs.ms + bitmaps.ms)
