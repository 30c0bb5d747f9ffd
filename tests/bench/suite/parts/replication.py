"""Large writes to a follower of three nodes, beside three git servers and beside the floor."""

import hashlib
import json
import os
import random
from urllib.parse import urlsplit

from support.demo import Demo
from support.large_pushes import MIB, Sending, random_push

from bench.push_wait import accepted_push, history_push, waited_ms
from bench.raw_fetch import WrongAnswer
from bench.suite.costs import usage
from bench.suite.floor import FLOOR, floor_ms
from bench.suite.processes import Process

_STORAGE_GROUP = 1
# The files of a push, their size, and the number of pushes.
_PUSHES = {
    "100 KiB": (10, 10 * 1024, 40),
    "2 MiB": (32, 64 * 1024, 12),
    "32 MiB": (32, MIB, 3),
    "256 MiB": (256, MIB, 1),
}
_LFS_TYPE = "application/vnd.git-lfs+json"


def run(site, recorder):
    folder = site.workspace.cleared("replication")
    with Demo(folder, "--set=storage.consolidate=false") as demo:
        demo.wait_until_whole()
        follower = demo.follower(_STORAGE_GROUP)
        url, nodes = demo.url(follower, "app.git"), Process(demo.process.pid, nodes=3)
        accepted_push(url, random_push(1))  # starts a worker, and opens the connections
        nodes.calibrate()

        for size, (files, file_bytes, count) in _PUSHES.items():
            pushes = [random_push(files, file_bytes) for _ in range(count)]
            _compare(site, recorder, nodes, f"a push of {size}", url, pushes)
        history = demo.url(follower, "history.git"), [history_push(site.git.folder, "main")]
        _compare(site, recorder, nodes, "a push of the small history", *history)
        _lfs(site, recorder, nodes, url)

        name = "three nodes: a thin push of 256 MiB at 20 MB/s, time after its last byte"
        if recorder.wants(name):
            recorder.add(name, waited_ms(url, random_push(256, is_thin=True), 20e6))
    site.workspace.cleared("replication")


def _compare(site, recorder, nodes, what, url, pushes):
    def push_all():
        for push in pushes:
            accepted_push(url, push)

    count, name = len(pushes), f"three nodes: {what}"
    ours_ms = _nodes_ms(nodes, push_all) / count
    recorder.add(name, ours_ms, f"three of {site.old_git.name}", _gits_ms(site, pushes) / count)
    least_ms = _floor_ms(site, [body for body, _ in pushes]) / count
    recorder.add(f"{name}, beside {FLOOR}", ours_ms, FLOOR, least_ms)


def _lfs(site, recorder, nodes, url):
    content = b"".join(random.randbytes(MIB) for _ in range(256))
    file = {"oid": hashlib.sha256(content).hexdigest(), "size": len(content)}
    batch = json.dumps({"operation": "upload", "objects": [file]}).encode()
    headers = {"Content-Type": _LFS_TYPE, "Accept": _LFS_TYPE}
    with Sending(f"{url}/info/lfs/objects/batch", batch, headers=headers) as sending:
        action = json.loads(sending.finish().body)["objects"][0]["actions"]["upload"]

    def upload():
        target = urlsplit(url)._replace(path=urlsplit(action["href"]).path).geturl()
        with Sending(target, content, "PUT", action.get("header")) as sending:
            if (answer := sending.finish()).status != 200:
                raise WrongAnswer(f"the upload failed: {answer.body!r}")

    name = f"three nodes: an LFS upload of 256 MiB, beside {FLOOR}"
    recorder.add(name, _nodes_ms(nodes, upload), FLOOR, _floor_ms(site, [content]))


def _nodes_ms(nodes, work):
    os.sync()  # earlier writes must not fall into this measurement
    with usage(nodes.busy_s) as used:
        work()
        nodes.settle()
    return used.ms


def _gits_ms(site, pushes):
    """Returns the CPU time of three servers that each get all pushes, without HTTP or TLS."""
    total_ms = 0
    for _ in range(3):
        git = site.old_git.init("replica.git", "--bare")
        with usage() as used:
            for body, accepted in pushes:
                report = git("receive-pack", "--stateless-rpc", ".", stdin=body)
                if accepted.encode() not in report:
                    raise WrongAnswer(f"git refused a push: {report[-300:]!r}")
        total_ms += used.ms
    site.workspace.cleared("replica.git")
    return total_ms


def _floor_ms(site, contents):
    folder = site.workspace.cleared("contents")
    folder.mkdir()
    for number, content in enumerate(contents):
        (folder / str(number)).write_bytes(content)
    least_ms = floor_ms(site, list(folder.iterdir()), remote_copies=2)
    site.workspace.cleared("contents")
    return least_ms
