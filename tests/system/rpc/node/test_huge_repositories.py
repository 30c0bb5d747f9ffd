"""No repository makes the edge or a front large, or keeps it from serving another repository."""

import collections
import contextlib
import functools
import operator
import os
import re
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import urllib3
from support.api.repository_calls import PageRefused, reads, steps
from support.demo import Demo, kill_node
from support.git import WorkTree, git, refs_of
from support.pages import Browser
from support.raw_http import FETCH_TYPE, clone_request
from support.repositories.huge_shapes import HUGE_SHAPES, Shape, build_huge, push_huge
from support.waiting import eventually
from support.webhook_receiver import SECRET, receiving

import quorepo
from quorepo import errors
from quorepo.storage.packs.object_cache import CACHE_BYTES_MAX

pytestmark = [pytest.mark.system, pytest.mark.slow]

CALLERS = 8
LS_REFS = "0014command=ls-refs\n0000"
ADDED_MIB_MAX = 250
REF_CACHES_MIB = 350
WAITED_CPU_S_MAX = 1.0
KILLED_AT_MIB = 1500  # to protect the machine
# A download that fails after its start is reset.
REFUSALS = errors.LimitExceeded, errors.Unavailable, PageRefused, ConnectionResetError
SETTINGS = {
    "QUOREPO_PUSH__LAND_PREFIX": "refs/land",
    **{f"QUOREPO_{section}__ALLOW_{what}": "true"
       for section in ("IMPORTS", "CALLBACKS") for what in ("HTTP", "PRIVATE")},
}  # fmt: skip
# Some listings of a hostile shape would never end.
SHORT_TIMEOUTS = {"QUOREPO_API__READ_TIMEOUT_S": "2", "QUOREPO_LIMITS__WORKER_TIMEOUT_S": "10"}
# Documented limits refuse these, as they did before the gate existed.
OVER_A_LIMIT = {
    "wide": {"/commit/main.patch"},
    "files": {"/blame/main/new/file", "/commit/main.patch", "/compare/main~1...main.diff", "Blame"},
    "just below": {"/commit/main.patch", "/compare/main~1...main.diff", "Blame", "GetSignedBytes"},
    "messages": {"GetSignedBytes"},
}


class Watch:
    """Samples the memory of the serving processes, and how long another repository waits."""

    def __init__(self, demo):
        self._demo = demo
        self._serving = [demo.child_pid("n1", "edge"), *demo.child_pids("n1", "front")]
        self._all = [*self._serving, demo.child_pid("n1", "core")]
        self._before = self._idle = self._sizes()
        self._stop = threading.Event()
        self._name = "start"
        self._began_s = time.monotonic()
        self.added_mib = collections.Counter()
        self.waited_s = collections.Counter()
        self.total_mib = 0  # above the idle node, with what its caches have kept

    @contextlib.contextmanager
    def running(self):
        with ThreadPoolExecutor(2) as threads:
            loops = threads.submit(self._sample), threads.submit(self._probe)
            try:
                yield self
            finally:
                self._stop.set()
            for loop in loops:
                loop.result()

    def begin(self, name):
        """Ends the measurement of one call, which `pytest -s` shows, and begins the next."""
        last, took_s = self._name, time.monotonic() - self._began_s
        print(last, self.added_mib[last], self.waited_s[last], f"{took_s:.1f}")
        self._before = self._sizes()
        self._name = name
        self._began_s = time.monotonic()

    def _sizes(self):
        return list(map(private_mib, self._serving))

    def _sample(self):
        while not self._stop.wait(0.01):
            name, before, sizes = self._name, self._before, self._sizes()
            self.added_mib[name] = max(
                self.added_mib[name], *map(operator.sub, sizes, before, strict=True)
            )
            self.total_mib = max(self.total_mib, *map(operator.sub, sizes, self._idle, strict=True))
            if self.total_mib > KILLED_AT_MIB:
                kill_node(self._demo.nodes["n1"].pid)

    def _probe(self):
        """Makes the requests of `git ls-remote`. On a busy machine git itself would take longer."""
        browser = Browser(address_of(self._demo))
        headers = {"Authorization": f"Bearer {self._demo.token}", "Git-Protocol": "version=2"}
        posted = headers | {"Content-Type": "application/x-git-upload-pack-request"}
        while not self._stop.wait(0.1):
            name, before = self._name, list(map(own_cpu_s, self._all))
            browser.get("/other.git/info/refs?service=git-upload-pack", headers)
            refs = browser.get("/other.git/git-upload-pack", posted, "POST", LS_REFS)
            assert b"refs/heads/main" in refs.body
            used_s = max(own_cpu_s(pid) - at for pid, at in zip(self._all, before, strict=True))
            self.waited_s[name] = max(self.waited_s[name], round(used_s, 2))


def address_of(demo):
    return urlsplit(demo.url("n1", "")).netloc.rpartition("@")[2]


def private_mib(pid):
    """The memory that the kernel cannot reclaim; mapped packs are page cache."""
    return int(re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) // 1024


def own_cpu_s(pid):
    ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def drain(items):
    collections.deque(islice(items, 1100), 0)


@pytest.mark.parametrize("name", HUGE_SHAPES)
def test_eight_callers_of_a_huge_repository_use_little_memory_and_delay_no_other_call(
    tmp_path, name
):
    shape, work = HUGE_SHAPES[name], WorkTree(tmp_path / "work")
    pack, refs = build_huge(work, shape)
    demo = Demo(tmp_path / "demo", nodes=1)
    demo.environment = SETTINGS | (SHORT_TIMEOUTS if shape.is_hostile else {})
    refused = {}

    def attempt(call_name, call, allowed=REFUSALS):
        try:
            return call()
        except allowed as error:
            refused.setdefault(call_name, repr(error)[:200])

    with (
        demo,
        quorepo.Client(demo.nodes["n1"].grpc, token=demo.token, timeout_s=600) as client,
        receiving() as receiver,
    ):
        other = WorkTree(tmp_path / "other")
        other.commit("first", {"file": "text\n"})
        other.git("push", demo.url("n1", "other"), "main")
        url = demo.url("n1", "huge")
        browser = Browser(address_of(demo)).sign_in(demo.token)
        calls = reads(client, browser, "huge", drain) | {
            "git ls-remote": functools.partial(git, "ls-remote", url),
            "git fetch": lambda: shallow_clone(url, tmp_path),
        }

        with Watch(demo).running() as watch:
            watch.begin("push")
            push_huge(client, "huge", pack, refs)
            for call_name, call in calls.items():
                watch.begin(call_name)
                with ThreadPoolExecutor(CALLERS) as threads:  # these may find the workers busy
                    list(threads.map(lambda _, c=call: attempt("", c), range(CALLERS)))
                attempt(call_name, call)

            watch.begin("ForkRepository")
            forks = [client.repositories.fork("huge", f"fork-{n}").path for n in range(CALLERS)]
            watch.begin("first reads of forks")
            with ThreadPoolExecutor(CALLERS) as threads:
                list(threads.map(lambda fork: git("ls-remote", demo.url("n1", fork)), forks))

            watch.begin("webhooks")
            client.refs.update("huge", [moved("hooked", client, "main~1", "")])
            hooks = [
                client.webhooks.add("huge", f"{receiver.url}/{n}", secret=SECRET) for n in range(4)
            ]
            before = client.commits.get("huge", "main~1").oid
            client.refs.update("huge", [moved("hooked", client, "main", before)])
            eventually(lambda: len(receiver.requests) >= len(hooks), what="the webhooks")
            assert [each.body["forced"] for each in receiver.requests] == [False] * len(hooks)
            for hook in hooks:
                client.webhooks.remove("huge", hook.id)

            done = {"GetRepository": client.repositories.get("huge")}
            sent = ("refs/heads/main", "refs/heads/pull/9*") if shape.refs else ()
            for call_name, call in steps(client, work, url, "huge", done, demo.token, sent).items():
                watch.begin(call_name)
                # A hostile shape's later steps lack what the refused ones would have made.
                done[call_name] = attempt(call_name, call, Exception if shape.is_hostile else ())

    print("MiB added:", watch.added_mib.most_common(3), "waits:", watch.waited_s.most_common(3))
    print("MiB in total:", watch.total_mib)
    # Earlier calls fill the cache of objects, or that of views with the refs of the forks, imports
    # and mirrors.
    cached_mib = REF_CACHES_MIB if shape.refs else CACHE_BYTES_MAX // 2**20
    assert watch.total_mib <= ADDED_MIB_MAX + cached_mib
    assert {call: mib for call, mib in watch.added_mib.items() if mib > ADDED_MIB_MAX} == {}
    if shape.refs:  # a fork is one log entry; docs/sizing.md gives its time
        del watch.waited_s["ForkRepository"]
    assert {call: s for call, s in watch.waited_s.items() if s > WAITED_CPU_S_MAX} == {}
    if not shape.is_hostile:
        allowed = {"", *OVER_A_LIMIT.get(name, ())}
        assert {call: why for call, why in refused.items() if call not in allowed} == {}


def test_all_of_300_000_refs_are_cloned_and_mirrored_with_the_default_limits(tmp_path):
    pack, refs = build_huge(WorkTree(tmp_path / "work"), Shape(refs=300_000))
    demo = Demo(tmp_path / "demo", nodes=1)
    demo.environment = SETTINGS

    with demo, quorepo.Client(demo.nodes["n1"].grpc, token=demo.token, timeout_s=600) as client:
        other = WorkTree(tmp_path / "other")
        other.commit("first", {"file": "text\n"})
        other.git("push", demo.url("n1", "other"), "main")
        push_huge(client, "huge", pack, refs)
        tips = [oid.hex() for oid in refs.values()]
        headers = {"Authorization": f"Bearer {demo.token}", "Git-Protocol": "version=2"}

        def cloned_bytes(left_out):
            body = clone_request(tips[left_out:])
            url = f"http://{address_of(demo)}/huge.git/git-upload-pack"
            posted = headers | {"Content-Type": FETCH_TYPE}
            return len(urllib3.request("POST", url, body=body, headers=posted, timeout=900).data)

        with Watch(demo).running() as watch, ThreadPoolExecutor(CALLERS) as threads:
            watch.begin("clones")
            sizes = list(threads.map(cloned_bytes, [0, 1] * (CALLERS // 2)))
            watch.begin("mirror")
            source, login = f"http://{address_of(demo)}/huge.git", headers["Authorization"]
            client.mirrors.add("copy", source, "pull", refs=["refs/**"], authorization=login)
            assert not client.mirrors.sync("copy")[0].status.is_failing
            watch.begin("end")

        assert refs_of(demo.url("n1", "copy")) == refs_of(demo.url("n1", "huge"))

    assert min(sizes) > len(pack) // 2
    assert max(watch.added_mib.values()) <= ADDED_MIB_MAX
    assert max(watch.waited_s.values()) <= WAITED_CPU_S_MAX


def moved(branch, client, revision, old):
    oid = client.commits.get("huge", revision).oid
    return quorepo.types.RefUpdate(f"refs/heads/{branch}", oid, old)


def shallow_clone(url, folder):
    options = "--bare", "--depth=1", "--no-tags", "--filter=blob:none"
    git("clone", *options, url, str(folder / uuid.uuid4().hex))
