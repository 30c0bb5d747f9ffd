"""Which of a cache's repositories are deleted, and what saves one at the last moment.

No job runs and no reader fetches: the tests create the copies, and take each step themselves.
"""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec.structs import replace
from support.access import add_user
from support.grpc_api import serving_api
from support.http_backend import backend
from support.state.lfs_files import adding
from support.state.state_log import transaction, update

import quorepo
from quorepo.cluster.state.machine.schema.policy_kinds import MIRROR_ASKED, WEBHOOK_STATE
from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.core_pb2 import CoreCondition
from quorepo.internal.v1.webhook_pb2 import WebhookState
from quorepo.rpc.features.mirrors import forge_sessions, runner
from quorepo.storage.objectformat import ObjectFormat
from quorepo.types import MirrorFolder

MINUTE_MS, DAY_S = 60_000, 86_400


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    imports = {"allow_http": True, "allow_private": True}
    with serving_api(tmp_path_factory.mktemp("node") / "data", imports=imports) as api:
        yield api


@pytest.fixture(scope="module")
def forge(tmp_path_factory):
    """It has no repositories."""
    with backend(tmp_path_factory.mktemp("forge")) as served:
        yield served


class Cache:
    def __init__(self, node, client, forge, folder):
        self.node, self.client, self.forge, self.folder = node, client, forge, folder
        self.eviction = node.edge.mirrors.cache_space.eviction
        self.folders = node.edge.mirrors.folders
        self.now_ms = node.edge.base.clock.now_ms()

    def follow(self, owner=None, **changes):
        options = {"on_demand": True, "forge_decides": True, "evict": True, **changes}
        folder = MirrorFolder(("*",), **options)
        (owner or self.client).mirrors.add(self.folder, self.forge.url(""), "pull", folder=folder)

    def mirror(self, name):
        async def find():
            return self.folders.mirror_at(self.folder + name)

        return self.node.do(find())

    def add(self, name, size=0, **state):
        """Creates a copy that was read now, and lets two minutes pass."""
        self.node.do(self.folders.create(self.folder + name, ObjectFormat.SHA1))
        self.note(name, read_ms=self.now_ms, **state)
        if size:
            key = self.mirror(name).repository_id
            self.propose(1, add_lfs_files=adding(name.encode() * size, repository_id=key))
        self.now_ms += 2 * MINUTE_MS

    def note(self, name, **changes):
        self.node.do(self.folders.note(self.mirror(name), lambda state: replace(state, **changes)))

    def add_ref(self, name):
        key = self.mirror(name).repository_id
        self.propose(1, transaction=transaction(update("refs/heads/main", 1), repository_id=key))

    def propose(self, group, **body):
        command = self.node.edge.base.origins.new("admin").command()
        command.MergeFrom(log_pb2.Command(**body))
        self.node.do(self.node.core.propose(group, command, 10))

    def free(self, for_name, size_bytes=0):
        return self.node.do(self.eviction.free(self.mirror(for_name), self.folder, size_bytes))

    def read(self, name):
        """Returns how many log entries the read has cost."""
        before = len(self.node.core.commands)
        self.node.do(self.eviction.hold(self.folder + name))
        return len(self.node.core.commands) - before

    def stored(self):
        return "".join(one.path[-1] for one in self.client.repositories.list(self.folder))


@pytest.fixture
def cache(api, client, forge, team, monkeypatch):
    cache = Cache(api.under_test, client, forge, f"{team}/cache/")
    for part in cache.eviction, api.under_test.edge.mirrors.runner:
        monkeypatch.setattr(part, "clock", SimpleNamespace(now_ms=lambda: cache.now_ms))
    monkeypatch.setattr(forge_sessions, "_PAUSE_S", 0)
    forge.seen.clear()
    return cache


def once_after(monkeypatch, part, name, action):
    """Runs an action in a thread when the next call of a part's coroutine has returned."""
    real = getattr(part, name)

    async def followed(*arguments):
        monkeypatch.setattr(part, name, real)
        result = await real(*arguments)
        await asyncio.to_thread(action)
        return result

    monkeypatch.setattr(part, name, followed)


@pytest.mark.parametrize(
    ("size_bytes", "left"),
    [(0, "bcde"), (100, "acde"), (101, "ade"), (301, "abcde")],
    ids=["a place", "exactly one", "more than one", "more than all others"],
)
def test_oldest_copies_are_evicted_only_until_enough_space_is_free(cache, size_bytes, left):
    cache.follow()
    for name, size in zip("eabcd", (100, 0, 100, 100, 100), strict=True):
        cache.add(name, size)
    assert cache.free("e", size_bytes) == (300 if left == "abcde" else None)
    assert (cache.stored(), cache.forge.seen) == (left, [])


def test_cache_with_its_own_credential_asks_the_forge_before_evicting_a_non_empty_copy(cache):
    cache.follow(forge_decides=False)
    for name, size in ("a", 0), ("b", 100), ("c", 0):
        cache.add(name, size)
    cache.free("c")
    assert (cache.stored(), cache.forge.seen) == ("bc", [])

    cache.free("c")
    assert cache.stored() == "bc"
    assert cache.forge.seen


def test_copy_that_no_longer_exists_upstream_is_not_evicted(cache, monkeypatch):
    cache.follow(forge_decides=False)
    for name in "ab":
        cache.add(name, 100)
    monkeypatch.setattr(cache.eviction, "exists_upstream", mock.AsyncMock(return_value=False))
    cache.free("b")
    assert cache.stored() == "ab"


def test_eviction_does_not_repeat_an_existence_check_that_the_forge_just_refused(
    cache, monkeypatch
):
    monkeypatch.setattr(forge_sessions, "monotonic", lambda: 1000.0)
    cache.follow(forge_decides=False)
    cache.add("a")
    for is_asked in True, False:
        cache.forge.seen.clear()
        assert not cache.node.do(cache.eviction.exists_upstream(cache.mirror("a")))
        assert bool(cache.forge.seen) == is_asked


@pytest.mark.parametrize(("kept", "left"), [((), "bc"), (None, "ac")])
def test_copy_that_may_have_local_refs_is_not_evicted(cache, kept, left):
    cache.follow()
    for name in "abc":
        cache.add(name, kept=kept)
    cache.add_ref("a")
    cache.free("c")
    assert cache.stored() == left


def test_no_delete_rule_on_the_cache_owner_prevents_eviction(api, client, endpoint, cache, team):
    with quorepo.Client(endpoint, token=add_user(api, "admin", cache.folder).token) as owner:
        cache.follow(owner, forge_decides=False)
    for name in "ab":
        cache.add(name)
    client.rules.set(f"{team}/", "main", no_delete=True)
    cache.free("b")
    assert cache.stored() == "ab"


@pytest.mark.parametrize(("after_ms", "left"), [(0, "ab"), (2 * MINUTE_MS, "b"), (None, "b")])
def test_webhook_prevents_eviction_only_if_its_pending_events_may_need_the_copy(
    cache, after_ms, left
):
    cache.follow()
    since_ms = 0 if after_ms is None else cache.now_ms + after_ms
    state = WebhookState(is_routine=True, waiting_since_ms=since_ms).SerializeToString()
    policy = {"kind": WEBHOOK_STATE, "scope": cache.folder, "name": "hook", "record": state}
    cache.propose(0, change_access={"set_policy": policy})
    for name in "ab":
        cache.add(name)
    cache.free("b")
    assert cache.stored() == left


def test_reads_write_at_most_one_log_entry_per_30_seconds(cache):
    cache.follow()
    cache.add("a")
    entries = []
    for _ in range(4):
        entries.append(cache.read("a"))
        cache.now_ms += 15_000
    assert entries == [1, 0, 0, 1]


def test_read_writes_no_log_entry_if_eviction_is_off_or_there_is_no_quorum(cache, monkeypatch):
    cache.follow(evict=False)
    cache.add("a")
    assert cache.read("a") == 0

    with monkeypatch.context() as patch:
        patch.setattr(cache.node.core, "has_leader", False)
        patch.setattr(cache.folders.directory, "is_cut_off", True)
        patch.setattr(cache.node.core, "propose", propose := mock.AsyncMock())
        cache.node.do(cache.eviction.renew(cache.mirror("a")))
    propose.assert_not_called()


def test_lease_of_a_cached_repository_marked_for_eviction_is_not_renewed(cache):
    cache.follow()
    cache.add("a", is_evicted=True)
    marked = cache.mirror("a")
    cache.node.do(cache.eviction.renew(marked))
    assert cache.mirror("a").state == marked.state


def test_copy_marked_for_eviction_stays_if_eviction_was_turned_off(cache):
    cache.follow()
    cache.add("a", is_evicted=True)
    cache.client.mirrors.remove(cache.folder)
    cache.follow(evict=False)
    cache.read("a")
    assert not cache.mirror("a").state.is_evicted


def test_eviction_succeeds_if_a_concurrent_reader_finishes_it_first(cache, monkeypatch):
    cache.follow()
    for name in "ab":
        cache.add(name)
    once_after(monkeypatch, cache.folders, "note", lambda: cache.read("a"))
    assert cache.free("b") is None
    assert cache.stored() == "b"


@pytest.mark.parametrize("has_successor", [False, True])
def test_reader_racing_an_eviction_neither_fails_nor_evicts_the_replacement_copy(
    cache, monkeypatch, has_successor
):
    def evicted_elsewhere():
        cache.read("a")
        if has_successor:
            cache.add("a")
            cache.add_ref("a")

    cache.follow()
    cache.add("a", is_evicted=True)
    once_after(monkeypatch, cache.folders.authorizer, "identity", evicted_elsewhere)
    cache.read("a")
    assert cache.stored() == "a" * has_successor


@pytest.mark.parametrize("hold", ["none", "recent read", "pause", "requested run"])
def test_copy_expires_unless_it_was_read_recently_a_sync_is_pending_or_deletion_is_paused(
    cache, monkeypatch, hold
):
    cache.follow(forge_decides=False, expire_s=DAY_S)
    cache.add("a")
    mirror = cache.mirror("a")
    if hold != "recent read":
        cache.now_ms += 2 * DAY_S * 1000
    if hold == "pause":
        monkeypatch.setattr(cache.node.core, "condition", CoreCondition(deletion_pause_s=60))
    if hold == "requested run":
        ask = {"kind": MIRROR_ASKED, "scope": mirror.repository_id, "name": mirror.name}
        cache.propose(0, change_access={"set_policy": {**ask, "mirror_digest": mirror.digest}})

    async def expire():
        async with cache.folders.authorizer.as_owner(mirror):
            await cache.node.edge.mirrors.runner._expire_if_unread(mirror)

    cache.node.do(expire())
    assert cache.stored() == ("" if hold == "none" else "a")


def test_the_mirrors_of_deleted_repositories_are_not_checked_at_every_tick(cache, monkeypatch):
    mirrors, clock = cache.node.edge.mirrors.runner, mock.Mock()
    cache.follow(forge_decides=False)  # a sealed mirror would stay anyway
    cache.add("a")
    cache.client.repositories.delete(f"{cache.folder}a")
    cache.node.do(mirrors._catalog.update())
    monkeypatch.setattr(runner, "time", clock)
    monkeypatch.setattr(runner, "permanently_deleted", lookup := mock.Mock(return_value=[]))
    for now_s in range(15):
        clock.monotonic.return_value = now_s
        cache.node.do(mirrors._sweep())
    assert lookup.call_count == 2
