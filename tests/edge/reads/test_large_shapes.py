"""Calls on large trees, files and lists of refs cost in proportion, and never hold the loop."""

import asyncio
import gc
import re
import time
from collections import Counter
from threading import get_ident

import pytest
from support.api.repository_calls import all_pages, reads, steps
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import serving_api
from support.levels import raise_level
from support.pages import Browser
from support.repositories.large_shapes import (
    HELD_S_MAX,
    SHAPES,
    SIZES,
    add_tags,
    build,
    cpu_s,
)

from quorepo.cluster.state.store import StateStore
from quorepo.rpc.common.methods import all_services

# Services, calls and pages whose cost does not depend on a repository's trees or refs.
INDEPENDENT = {
    "AccessService", "AuditService", "CallbackService", "ObservationService", "RuleService",
    "UserService", "WebhookService", "GetStatus", "CreateJoinToken", "ListJoinTokens",
    "RevokeJoinToken", "ListNodes", "GetNode", "PromoteNode", "DemoteNode", "RemoveNode",
    "GetMembershipChange", "ListMembershipChanges", "CancelMembershipChange", "DrainNode",
    "UndrainNode", "TransferLeader", "FinishUpgrade",
    "RewindTime", "GetBackupStatus", "GetOperation",
    "ListOperations", "WaitOperation", "CancelOperation", "UploadLfsFile", "ListLfsLocks",
    "DeleteLfsLock", "RemoveMirror", "ListMirrors", "CreateRepository", "ListRepositories",
    "UpdateRepository", "ExpireRepository", "ListDeletedRepositories", "CheckRepositoryExists",
    "GetTierStatus", "EnableTier", "ListTierFiles", "ReleaseTierFiles", "/cluster",
}  # fmt: skip
# These need real processes: see tests/system/rpc/node/test_large_shapes_on_nodes.py.
MEASURED_ON_NODES = {"AddNode", "ReplaceNode", "Verify", "BackupNow", "EvictRepository"}


def test_every_call_and_page_is_measured_or_listed(client):
    names = reads(client, None, "") | steps(client, None, "", "", {})
    known = {re.match(r"/?[\w-]*", name)[0] for name in names} | INDEPENDENT | MEASURED_ON_NODES
    services = all_services()
    calls = {call.name for s in services if s.name not in known for call in s.methods}
    assert calls | all_pages() == known - {"git", *(service.name for service in services)}


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    push = {"create_on_push": True, "land_prefix": "refs/land"}
    imports = {"allow_http": True, "allow_private": True}
    with serving_api(tmp_path_factory.mktemp("node") / "data", push=push, imports=imports) as api:
        raise_level(api.under_test)
        with api.under_test.running(api.under_test.edge.mirror_runner.job()):
            yield api


@pytest.fixture
def turns(monkeypatch):
    """The CPU seconds of each callback that an event loop runs."""
    found, run, apply = [], asyncio.Handle._run, StateStore.apply_batch
    excluded_s = Counter()  # by thread

    def now_s():
        return time.thread_time() - excluded_s[get_ident()]

    def timed(handle):
        start_s = now_s()
        run(handle)
        found.append(now_s() - start_s)

    def untimed(*arguments):
        """Only the fake core applies entries on the edge's loop."""
        start_s = now_s()
        results = apply(*arguments)
        excluded_s[get_ident()] += now_s() - start_s
        return results

    monkeypatch.setattr(StateStore, "apply_batch", untimed)
    monkeypatch.setattr(asyncio.Handle, "_run", timed)
    gc.disable()  # it would charge the objects of pytest and the client to the edge
    yield found
    gc.enable()


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
def test_calls_grow_linearly_and_leave_the_loop_free(api, client, tmp_path, turns, shape):
    browser = Browser(api.under_test.address).sign_in(TOKEN)
    costs, held, done = {}, {}, {}

    def measure(name, call, *arguments, again=False):
        turns.clear()
        start_s = cpu_s()
        done[name] = call(*arguments)
        costs.setdefault(name, []).append(round(cpu_s() - start_s, 2))
        if again:  # full caches let more work start on the loop
            call(*arguments)
        held[name] = max(turns)  # the small size also compiles templates

    for size in SIZES:
        path = f"{shape}-{size}"
        work, url = WorkTree(tmp_path / path), api.under_test.url(path)
        build(work, *SHAPES[shape](size))
        measure("git push", work.git, "push", url, "main")
        if shape == "tags":
            add_tags(client, path, size)
        for name, read in reads(client, browser, path).items():
            measure(name, read, again=True)
        for name, step in steps(client, work, url, path, done).items():
            measure(name, step)
    assert {name: held_s for name, held_s in held.items() if held_s > HELD_S_MAX} == {}
    # The constant leaves room for the start of a worker.
    assert {name: cost for name, cost in costs.items() if cost[1] > 20 * cost[0] + 1.5} == {}
