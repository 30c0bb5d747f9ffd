"""A cache at its quota: it evicts, passes reads to the forge, and says that it is full."""

import asyncio
import contextlib
import dataclasses
import http.client
import json
import random

import pytest
from cachetools import TTLCache
from msgspec.structs import replace
from support.callbacks import SECRET
from support.edge import TOKEN
from support.git import WorkTree, git
from support.grpc_api import serving_api
from support.http_backend import bare_clone
from support.importing import answer
from support.interruptions import at_every_step
from support.lfs_http import named
from support.raw_http import packet, request
from support.waiting import PATIENCE_S, eventually

from quorepo import errors
from quorepo.cluster.state.lookups.eviction import least_recently_read
from quorepo.internal.v1.core_pb2 import CoreCondition
from quorepo.rpc.edge.events.webhook_records import waiting_since
from quorepo.rpc.features.mirrors import cache_space, eviction, forge_sessions
from quorepo.storage.errors import PermissionDenied, Unavailable
from quorepo.types import MirrorFolder

JOB = "Bearer the-token-of-a-job"
LATER = dict.fromkeys(("GIT_AUTHOR_DATE", "GIT_COMMITTER_DATE"), "@4000000000 +0000")
LARGE = b"a large file"


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    """Unlike the folder's edge, it hides no refs."""
    imports = {"allow_http": True, "allow_private": True}
    with serving_api(
        tmp_path_factory.mktemp("node") / "data", imports=imports, callbacks=imports
    ) as api:
        yield api


class Cache:
    def __init__(self, node, old, team):
        self.node, self.old, self.client, self.folder = node, old, old.client, f"{team}/"
        self.bodies, self.speaks_v2, self.header = [], True, JOB
        old.served.authorization, old.served.instead = JOB, self._serve

    def _serve(self, handler):
        self.bodies.append(handler.body)
        if not self.speaks_v2:
            del handler.headers["Git-Protocol"]
        if is_batch := handler.path.endswith("/batch"):
            found = named(LARGE) | {"actions": {"download": {"href": self.old.served.url("file")}}}
            answer(handler, 200, json.dumps({"objects": [found]}).encode())
        return is_batch

    def add(self, *, evict=False, decides=True, refs=(), **quota):
        self.client.rules.set(self.folder, "*", **quota)
        options = {"on_demand": True, "forge_decides": decides, "evict": evict}
        self.header = JOB if decides else f"Bearer {TOKEN}"
        return self.client.mirrors.add(
            self.folder, self.old.served.url(""), "pull", authorization="" if decides else JOB,
            refs=refs, folder=MirrorFolder(("?", "sha1"), wait_s=PATIENCE_S, **options),
        )  # fmt: skip

    def post(self, name, target, body, kind):
        if not (bare := self.old.served.root / f"{name}.git").exists():
            bare_clone(self.old.bare, bare)
        headers = {"Authorization": self.header, "Git-Protocol": "version=2", "Content-Type": kind}
        path = f"/{self.folder}{name}.git/{target}"
        return request(self.node, "POST", path, body, headers, authorized=False).body

    def fetch(self, name):
        """Returns whether the forge's last commit came."""
        lines = packet(f"want {self.old.work.head()}".encode()) + packet(b"done")
        body = packet(b"command=fetch") + b"0001" + lines + b"0000"
        kind = "application/x-git-upload-pack-request"
        return b"PACK" in self.post(name, "git-upload-pack", body, kind)

    def commit(self, size=10):
        content = random.Random(self.old.work.head()).randbytes(size).hex()
        self.old.work.commit("more", {"a": content})
        self.old.push("main")

    def stored(self):
        return "".join(
            each.path[len(self.folder) :] for each in self.client.mirrors.list(self.folder)
        )

    def warning(self):
        return next(iter(self.client.mirrors.list(self.folder))).status.warning


@pytest.fixture
def cache(api, old, team, monkeypatch):
    monkeypatch.setattr(forge_sessions, "_PAUSE_S", 0)
    monkeypatch.setattr(api.under_test.edge.mirrors.cache_space, "_evictable", TTLCache(10, 1e-9))
    return Cache(api.under_test, old, team)


@pytest.fixture
def a_minute_passes(api, monkeypatch):
    class Clock:
        ahead_ms = 0

        def now_ms(self):
            return api.under_test.edge.base.clock.now_ms() + self.ahead_ms

        def advance(self):
            self.ahead_ms += 61_000

    edge, clock = api.under_test.edge, Clock()
    for part in edge.mirrors.cache_space.eviction, edge.mirrors.caches, edge.mirrors.caches.fills:
        monkeypatch.setattr(part, "clock", clock)
    return clock.advance


def test_least_recently_read_copy_is_evicted_unless_in_use_or_protected_by_a_rule(
    cache, a_minute_passes
):
    cache.add(evict=True, max_repositories=3)
    assert all(map(cache.fetch, "abcd"))
    assert cache.stored() == "abc"
    cache.client.rules.set(f"{cache.folder}b", "main", no_delete=True)
    a_minute_passes()
    assert cache.fetch("a")
    a_minute_passes()
    assert cache.fetch("d")
    assert cache.stored() == "abd"
    assert cache.fetch("c")
    assert cache.stored() == "bcd"


def test_repository_too_large_for_the_quota_causes_no_eviction_or_repeated_download(
    cache, a_minute_passes
):
    cache.add(evict=True, max_total_bytes=5000)
    assert cache.fetch("a")
    a_minute_passes()
    for downloads in 2, 1:
        cache.commit(10_000)
        cache.bodies.clear()
        assert cache.fetch("sha1")
        assert sum(b"want " in body for body in cache.bodies) == downloads
    assert cache.stored() == "asha1"


def test_full_cache_with_its_own_credential_evicts_only_copies_that_the_forge_still_has(
    cache, old, a_minute_passes
):
    cache.add(evict=True, decides=False, max_repositories=2)
    assert list(map(cache.fetch, "abc")) == [True, True, False]
    assert "fetches fail" in cache.warning()
    (old.served.root / "a.git").rename(old.served.root / "gone")
    a_minute_passes()
    assert cache.fetch("c")
    assert cache.stored() == "ac"


def test_a_copy_stays_if_the_forge_has_only_an_empty_repository(cache, old, a_minute_passes):
    cache.add(evict=True, decides=False, max_repositories=1)
    assert cache.fetch("a")
    (old.served.root / "a.git").rename(old.served.root / "gone")
    git("init", "--bare", str(old.served.root / "a.git"))
    a_minute_passes()
    assert not cache.fetch("b")
    assert cache.stored() == "a"


def test_cache_does_not_evict_repositories_of_a_nested_cache(cache, old, team, a_minute_passes):
    cache.add(evict=True, max_repositories=1)
    inner = Cache(cache.node, old, f"{team}/inner")
    inner.add(evict=True, max_repositories=1)
    assert inner.fetch("a")
    a_minute_passes()
    assert cache.fetch("b")
    assert cache.client.repositories.exists(f"{inner.folder}a")


@pytest.mark.parametrize("step", ["search", "choice"])
def test_a_read_during_an_eviction_keeps_its_repository(cache, a_minute_passes, monkeypatch, step):
    evictor = cache.node.edge.mirrors.cache_space.eviction
    part, name = (
        (cache.node.edge.replica.directory, "many_rows") if step == "search" else (evictor, "_size")
    )
    real = getattr(part, name)

    async def and_read(first, *rest):
        result = await real(first, *rest)
        if step == "choice" or first is least_recently_read:
            await evictor.hold(f"{cache.folder}a")
        return result

    cache.add(evict=True, max_repositories=1)
    assert cache.fetch("a")
    a_minute_passes()
    monkeypatch.setattr(part, name, and_read)
    assert cache.fetch("b")
    assert cache.stored() == "a"


def test_rule_set_just_before_an_eviction_keeps_its_repository(cache, a_minute_passes, monkeypatch):
    evict = eviction.Eviction._evict

    async def after_a_rule(*arguments):
        await asyncio.to_thread(cache.client.rules.set, f"{cache.folder}a", "x", no_force=True)
        await evict(*arguments)

    cache.add(evict=True, max_repositories=1)
    assert cache.fetch("a")
    a_minute_passes()
    monkeypatch.setattr(eviction.Eviction, "_evict", after_a_rule)
    assert cache.fetch("b")
    assert cache.stored() == "a"


def test_local_refs_or_a_requested_sync_prevent_eviction(cache):
    cache.add(evict=True, max_repositories=1)
    assert cache.fetch("a")
    evictor = cache.node.edge.mirrors.cache_space.eviction

    async def may_evict(**changes):
        mirror = evictor.folders.mirror_at(f"{cache.folder}a")
        mirror = dataclasses.replace(mirror, state=replace(mirror.state, **changes))
        async with evictor.folders.authorizer.as_owner(mirror):
            return await evictor._may_evict(mirror)

    assert cache.node.do(may_evict())
    for changes in {"kept": (b"refs/heads/own",)}, {"kept": None}, {"answered": -1}:
        assert not cache.node.do(may_evict(**changes)), changes


def test_reader_cannot_read_a_repository_that_replaced_the_cached_copy(cache, monkeypatch):
    create = cache_space.CacheSpace.create

    async def then_replaced(*arguments):
        await create(*arguments)
        await asyncio.to_thread(cache.client.mirrors.remove, cache.folder)
        await asyncio.to_thread(cache.client.repositories.delete, f"{cache.folder}a")
        await asyncio.to_thread(
            cache.old.work.git, "push", cache.node.url(f"{cache.folder}a"), "main"
        )

    cache.add(max_repositories=1)
    monkeypatch.setattr(cache_space.CacheSpace, "create", then_replaced)
    kind = "application/x-git-upload-pack-request"
    assert b"was changed meanwhile" in cache.post("a", "git-upload-pack", b"0000", kind)


def test_suspended_mirror_cannot_act_as_its_owner(cache, monkeypatch):
    cache.add(max_repositories=1)
    assert cache.fetch("a")
    edge = cache.node.edge

    async def owner():
        return await edge.mirrors.authorizer.identity(
            edge.mirrors.folders.mirror_at(f"{cache.folder}a")
        )

    assert cache.node.do(owner()).user == "admin"
    monkeypatch.setattr(
        edge.mirrors.authorizer, "suspension_reason", lambda _: "the cluster was restored"
    )
    with pytest.raises(PermissionDenied):
        cache.node.do(owner())


def test_full_cache_does_not_proxy_to_the_forge_if_a_callback_is_set(cache, old):
    cache.add(max_repositories=1)
    assert all(map(cache.fetch, "ab"))
    cache.client.callbacks.set(cache.folder, old.served.url("hook"), secret=SECRET)
    assert not cache.fetch("b")


def test_eviction_pauses_for_one_minute_after_a_clock_jump(cache, a_minute_passes, monkeypatch):
    cache.add(evict=True, decides=False, max_repositories=1)
    assert cache.fetch("a")
    a_minute_passes()
    condition = CoreCondition(deletion_pause_s=3540, deletion_paused_for_s=59)
    monkeypatch.setattr(cache.node.core, "condition", condition)
    assert (
        "eviction pauses"
        in git("ls-remote", cache.node.url(f"{cache.folder}sha1"), check=False).stderr
    )
    assert (cache.stored(), cache.warning()) == ("a", "")
    condition.deletion_paused_for_s = 60
    assert cache.fetch("b")
    assert cache.stored() == "b"


def test_pending_webhook_event_prevents_eviction(cache, old, a_minute_passes):
    cache.add(evict=True, max_repositories=1)
    cache.client.webhooks.add(cache.folder, old.served.url("refuses"), secret=SECRET)
    with cache.node.running(cache.node.edge.webhooks.dispatch.job()):
        assert cache.fetch("a")
        eventually(lambda: cache.node.edge.replica.states.reader(0).read(waiting_since))
    a_minute_passes()
    assert cache.fetch("b")
    assert cache.stored() == "a"


def test_the_search_for_idle_repositories_scans_no_table(cache):
    def plan(state):
        state.set_trace_callback((statements := []).append)
        least_recently_read(state, cache.folder, 0, 0)
        state.set_trace_callback(None)
        return str(state.execute(f"EXPLAIN QUERY PLAN {statements[0]}").fetchall())

    cache.add(max_repositories=1)
    found = cache.node.edge.replica.states.reader(0).read(plan)
    assert "(path>? AND path<?)" in found
    assert "(kind=? AND scope=? AND name=?)" in found


def test_the_next_reader_finishes_an_interrupted_eviction(cache, a_minute_passes, monkeypatch):
    async def crash(*_arguments):
        raise Unavailable("the node has died")

    cache.add(evict=True, max_repositories=1)
    assert cache.fetch("a")
    a_minute_passes()
    with monkeypatch.context() as patch:
        patch.setattr(eviction.Eviction, "_finish", crash)
        cache.fetch("b")
    with pytest.raises(errors.NotFound, match="is evicting"):
        cache.client.rules.set(f"{cache.folder}a", "main", no_delete=True)
    assert cache.fetch("a")
    cache.client.rules.set(f"{cache.folder}a", "main", no_delete=True)


@pytest.mark.parametrize("how", ["cancel", pytest.param("crash", marks=pytest.mark.slow)])
@pytest.mark.parametrize("decides", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_interrupted_eviction_or_creation_never_blocks_a_path(cache, a_minute_passes, decides, how):
    cache.add(evict=True, decides=decides, max_repositories=1)
    assert cache.fetch("a")
    for interruption in at_every_step(cache.node, how):
        a_minute_passes()
        with interruption, contextlib.suppress(http.client.HTTPException, OSError):
            cache.fetch("b")
        cache.client.rules.set(cache.folder, "*", max_repositories=2)
        assert all(map(cache.fetch, "ab"))
        cache.client.repositories.delete(f"{cache.folder}b")
        cache.client.rules.set(cache.folder, "*", max_repositories=1)


def test_without_eviction_a_full_cache_serves_and_warns(cache, old, a_minute_passes, monkeypatch):
    edge = cache.node.edge
    cache.add(max_repositories=1, max_total_bytes=1)
    batch = json.dumps({"operation": "download", "objects": [named(LARGE)]}).encode()
    for name in "ab":
        assert cache.fetch(name)
        files = cache.post(name, "info/lfs/objects/batch", batch, "application/vnd.git-lfs+json")
        link = json.loads(files)["objects"][0]["actions"]["download"]
        assert link == {"href": old.served.url("file"), "header": {"Authorization": JOB}}
        a_minute_passes()
    assert cache.stored() == "a"
    assert not cache.fetch("not-among-only")
    assert "passed to the forge" in cache.warning()
    eventually(lambda: cache.folder in edge.mirrors.runner.troubled_paths)
    for rule in {"max_file_bytes": 10**6}, {"require_signatures": True}:
        cache.client.rules.set(cache.folder, "release", **rule, replace=True)
        assert not any(map(cache.fetch, "ab"))
    cache.client.rules.set(cache.folder, "*", max_repositories=9, replace=True)
    monkeypatch.setattr(cache_space, "_TICK_S", 0.02)
    with cache.node.running(
        edge.mirrors.cache_space.job(lambda: edge.mirrors.runner.troubled_paths)
    ):
        eventually(lambda: not cache.warning())


def test_proxied_fetch_is_retried_after_a_forge_error(cache, old):
    cache.add(max_total_bytes=1)
    assert cache.fetch("a")
    faults, serve = [500], old.served.instead
    old.served.instead = lambda it: (
        not answer(it, faults.pop()) if faults and b"want " in it.body else serve(it)
    )
    assert (cache.fetch("a"), faults) == (True, [])


def test_cache_with_ref_patterns_does_not_proxy_and_warns_of_inherited_rules(cache):
    warning, narrowed = cache.add(refs=["main"], max_total_bytes=1, no_force=True).warnings
    assert "--no-force" in warning
    assert "matches main will look empty" in narrowed
    assert not cache.fetch("a")


def test_proxied_fetch_leaves_no_pack_and_clears_an_earlier_refusal(cache):
    def refused():
        return [
            mirror.status.left_alone_count for mirror in cache.client.mirrors.list(cache.folder)
        ]

    cache.add(max_total_bytes=5000, max_file_bytes=10**6)
    cache.commit(200_000)
    assert not cache.fetch("a")
    assert any(refused())
    cache.client.rules.set(cache.folder, "*", max_total_bytes=5000, replace=True)
    assert cache.fetch("a")
    assert not any(refused())
    files = cache.node.edge.replica.states.layout(1).quarantine.iterdir()
    assert sum(file.stat().st_size for file in files) < 200_000


@pytest.mark.parametrize(
    ("version", "speaks_v2", "quota"),
    [
        (2, True, "max_repositories"),
        pytest.param(0, True, "max_repositories", marks=pytest.mark.slow),
        pytest.param(2, False, "max_total_bytes", marks=pytest.mark.slow),
        pytest.param(0, False, "max_total_bytes", marks=pytest.mark.slow),
    ],
)
def test_proxied_fetch_matches_a_direct_fetch_from_the_forge(
    cache, old, tmp_path, version, speaks_v2, quota
):
    cache.speaks_v2 = speaks_v2
    cache.add(**{quota: 1})
    assert cache.fetch("a")
    old.git("config", "uploadpack.allowFilter", "true")
    old.git("config", "uploadpack.allowAnySHA1InWant", "true")
    urls = old.url, f"http://{cache.node.address}/{cache.folder}sha1.git"
    jobs = [WorkTree(tmp_path / name) for name in ("direct", "cached")]
    config = "-c", f"protocol.version={version}", "-c", f"http.extraHeader=Authorization: {JOB}"
    for job in jobs * (0 if version and speaks_v2 else 20):  # for several rounds of haves
        job.git("commit", "--allow-empty", "--message=own", environment=LATER)
    cache.commit()
    for option in "--depth=1", "--deepen=1", "--unshallow", "--tags", "--filter=blob:none":
        cache.commit()
        found = []
        for job, url in zip(jobs, urls, strict=True):
            job.git(*config, "-c", f"remote.o.url={url}", "fetch", option, "o", "+main:theirs")
            objects = job.git("cat-file", "--batch-all-objects", "--batch-check").stdout
            found.append((objects, job.git("rev-list", "--parents", "theirs").stdout))
        assert found[0] == found[1], option
