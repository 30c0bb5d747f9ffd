"""Calls on large trees, files and lists of refs cost in proportion, and never hold the loop.

The quick tests lower the edge's bounds. tests/system/rpc/node/test_huge_repositories.py has the
real sizes.
"""

import asyncio
import contextlib
import gc
import hashlib
import re
import time
import tracemalloc
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from threading import get_ident

import grpc
import pytest
from support.api.repository_calls import PageRefused, all_pages, reads, steps
from support.edge import TOKEN
from support.git import WorkTree, git, refs_of
from support.grpc_api import serving_api
from support.pages import Browser
from support.raw_http import FETCH_TYPE, clone_request, request
from support.repositories.huge_shapes import MB, Shape, build_huge, push_huge
from support.repositories.large_shapes import (
    HELD_S_MAX,
    SHAPES,
    SIZES,
    add_tags,
    build,
    cpu_s,
)
from support.waiting import eventually
from support.webhook_receiver import SECRET, receiving

from quorepo import errors
from quorepo.cluster.state.store import StateStore
from quorepo.rpc.common.methods import all_services
from quorepo.rpc.edge.grpc.services.common import read_messages
from quorepo.rpc.edge.http import smart_http
from quorepo.rpc.edge.reads import blob_chunks
from quorepo.rpc.edge.request import reply
from quorepo.rpc.features.web import commit_summaries, file_texts, folder_pages
from quorepo.storage.history import history_source
from quorepo.storage.history.outbound import pushed_commits
from quorepo.storage.packs import pack_set, packfile, read_budget
from quorepo.storage.packs.read_budget import BudgetLimits
from quorepo.types import RefUpdate
from quorepo.v1 import commit_pb2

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
LOWERED_BYTES = 64 * 1024


def test_every_api_call_and_web_page_is_covered_by_the_cost_tests_or_listed_as_exempt(client):
    names = reads(client, None, "") | steps(client, None, "", "", {})
    known = {re.match(r"/?[\w-]*", name)[0] for name in names} | INDEPENDENT | MEASURED_ON_NODES
    services = all_services()
    calls = {call.name for s in services if s.name not in known for call in s.methods}
    assert calls | all_pages() == known - {"git", *(service.name for service in services)}


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    push = {"create_on_push": True, "land_prefix": "refs/land"}
    imports = {"allow_http": True, "allow_private": True}
    sections = {"push": push, "imports": imports, "callbacks": imports}
    sections["api"] = {"unary_bytes_max": LOWERED_BYTES}
    with (
        serving_api(tmp_path_factory.mktemp("node") / "data", **sections) as api,
        api.under_test.running(*api.under_test.edge.jobs()),
    ):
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
def test_call_cost_grows_linearly_with_repository_size_and_never_blocks_the_event_loop(
    api, client, tmp_path, turns, shape
):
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


# Everything at once, and each part many times as large as the lowered bounds allow.
EVERYTHING = Shape(
    files=20_000, file_bytes=3 * MB, message_bytes=3 * MB, commits=3, depth=10, parents=150
)
PEAK_BYTES_MAX = 2.5 * MB
# The client is in this process too, and it keeps the whole content of these.
KEPT_BY_THE_CLIENT = {
    "/raw/main/new/file", "/commit/main?format=raw", "/archive/main.zip",
    "GetBlob", "BatchGetBlobs",
}  # fmt: skip


def lower_bounds(patch):
    patch.setattr(read_budget, "OBJECT_BYTES_MAX", LOWERED_BYTES)
    patch.setattr(read_budget, "SHORT_READ", BudgetLimits(1000, 8 * LOWERED_BYTES, 1000))
    patch.setattr(history_source, "_WIDE_BYTES", LOWERED_BYTES // 4)


@pytest.fixture
def short_answers(monkeypatch):
    """Keeps the responses, which the client holds in this process too, below the measured peaks."""
    monkeypatch.setattr(read_messages, "COMMIT_MESSAGE_BYTES_MAX", LOWERED_BYTES // 2)
    monkeypatch.setattr(file_texts, "_SHOWN_BYTES_MAX", LOWERED_BYTES // 8)
    monkeypatch.setattr(commit_summaries, "_READ_BYTES_MAX", LOWERED_BYTES // 8)
    monkeypatch.setattr(pushed_commits, "_COMMIT_BYTES_MAX", LOWERED_BYTES // 8)
    monkeypatch.setattr(folder_pages, "_PAGE_ENTRIES", 50)
    monkeypatch.setattr(blob_chunks, "_INFLATED_BYTES", LOWERED_BYTES)


def digest(items):
    """Returns what identifies the first items of a result, without keeping them."""
    found = hashlib.sha256()
    for item in islice(items, 120):
        found.update(item if isinstance(item, bytes) else repr(item).encode())
    return found.hexdigest()


def outcome(call):
    try:
        return call()
    except (errors.LimitExceeded, PageRefused) as error:
        return f"refused: {error}"


@pytest.fixture
def inflated(monkeypatch):
    """The sizes of the objects that this process makes from entries and deltas."""
    sizes = []

    def counted(function):
        def call(*arguments):
            result = function(*arguments)
            sizes.append(len(result if isinstance(result, bytes) else result[0]))
            return result

        return call

    monkeypatch.setattr(packfile, "inflate", counted(packfile.inflate))
    monkeypatch.setattr(pack_set, "apply_delta_bytes", counted(pack_set.apply_delta_bytes))
    return sizes


@pytest.fixture
def measure(turns, inflated):
    """Returns a function that runs a call, and notes which bounds it breaks in `.broken`."""

    def measured(name, call):
        turns.clear()
        inflated.clear()
        tracemalloc.start()
        try:
            result = outcome(call)
            peak_bytes = 0 if name in KEPT_BY_THE_CLIENT else tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

        costs = peak_bytes, max(inflated, default=0), max(turns)
        limits = PEAK_BYTES_MAX, LOWERED_BYTES, 5 * HELD_S_MAX  # tracing takes time
        if any(cost > limit for cost, limit in zip(costs, limits, strict=True)):
            measured.broken[name] = costs
        return result

    measured.broken = {}
    return measured


def pushed(client, folder, path, shape):
    work = WorkTree(folder / path)
    push_huge(client, path, *build_huge(work, shape))
    return work


def test_reads_of_large_objects_use_bounded_memory_and_give_the_same_results(
    api, client, tmp_path, monkeypatch, measure, short_answers
):
    browser = Browser(api.under_test.address).sign_in(TOKEN)
    pushed(client, tmp_path, "small", Shape())
    for call in reads(client, browser, "small").values():
        call()  # imports and templates take memory once

    pushed(client, tmp_path, "huge", EVERYTHING)
    calls = reads(client, browser, "huge", digest)
    with monkeypatch.context() as patch:
        lower_bounds(patch)
        bounded = {name: measure(name, call) for name, call in calls.items()}

    assert measure.broken == {}
    api.under_test.do(erased(api.under_test.edge))
    assert bounded == {name: outcome(call) for name, call in calls.items()}


async def erased(edge):
    edge.base.memory.erase()


def test_write_calls_and_background_jobs_never_inflate_a_large_object_in_full(
    api, client, tmp_path, monkeypatch, inflated, short_answers
):
    lower_bounds(monkeypatch)
    work, done = pushed(client, tmp_path, "busy", EVERYTHING), {}
    done["GetRepository"] = client.repositories.get("busy")
    old, new = (client.commits.get("busy", name).oid for name in ("main~1", "main"))

    with receiving() as receiver:
        client.refs.update("busy", [RefUpdate("refs/heads/hooked", old, "")])
        hook = client.webhooks.add("busy", receiver.url, secret=SECRET)
        client.refs.update("busy", [RefUpdate("refs/heads/hooked", new, old)])
        client.refs.update("busy", [RefUpdate("refs/heads/hooked", old, new)])
        forward, back = (request.body for request in receiver.wait(2))
        client.webhooks.remove("busy", hook.id)
    assert (forward["forced"], back["forced"]) == (False, True)
    assert forward["commits"][0]["modified"] == ["new/file"]

    for name, step in steps(client, work, api.under_test.url("busy"), "busy", done).items():
        done[name] = step()
        assert max(inflated) <= LOWERED_BYTES, name


@pytest.mark.parametrize("shape", [Shape(repeats=10), Shape(depth=1000)], ids=["repeated", "deep"])
def test_listing_files_of_a_git_bomb_or_deep_tree_bounds_memory_and_event_loop_time(
    api, client, tmp_path, measure, shape
):
    path = f"folders-{shape.depth}"
    pushed(client, tmp_path, path, shape)
    client.blobs.file(path, "new/file")  # with open packs, a read begins on the event loop
    request = commit_pb2.ListFilesRequest(repository=path, commit=b"main", page_size=1000)

    def first_page():
        metadata, timeout_s = [("authorization", f"Bearer {TOKEN}")], 1 if shape.repeats else 60
        try:
            return api.commits.ListFiles(request, timeout=timeout_s, metadata=metadata)
        except grpc.RpcError as error:
            return error.code()

    found = measure("ListFiles", first_page)

    peak_bytes, _, held_s = measure.broken.get("ListFiles", (0, 0, 0))
    assert peak_bytes < 60 * MB
    assert held_s < 5 * HELD_S_MAX
    if shape.repeats:
        assert found == grpc.StatusCode.DEADLINE_EXCEEDED
    else:  # the page ends early, and its token continues it
        request.page_token = found.next_page_token
        depths = [path.count(b"/") for page in (found, first_page()) for path in page.paths]
        assert depths == list(range(1001, 1001 - len(depths), -1))
        assert len(depths) > len(found.paths) > 1


def test_batch_read_in_a_wide_folder_needs_one_worker_job(api, client, tmp_path, monkeypatch):
    lower_bounds(monkeypatch)
    pushed(client, tmp_path, "batch", Shape(files=3000))
    jobs = api.under_test.edge.base.metrics.queries.labels("excerpt", "worker")._value
    before, paths = jobs.get(), [b"new/sample-%08d.json" % n for n in range(2800, 3100)]

    blobs = list(client.blobs.batch("batch", paths, "main"))

    assert [blob.data for blob in blobs] == [b"small\n"] * 200 + [None] * 100
    assert jobs.get() == before + 1

    list(client.blobs.batch("batch", [path + b"/below" for path in paths], "main"))
    assert jobs.get() == before + 2


def test_a_batch_does_not_search_a_wide_folder_for_each_path(client, tmp_path, monkeypatch):
    monkeypatch.setattr(history_source, "_WIDE_BYTES", LOWERED_BYTES)  # the edge may read it
    pushed(client, tmp_path, "searched", Shape(files=3000))
    searches, search = [], history_source.named_entry
    monkeypatch.setattr(history_source, "named_entry", lambda *a: searches.append(1) or search(*a))
    paths = [b"new/sample-%08d.json" % n for n in range(2000, 3100)]

    blobs = list(client.blobs.batch("searched", paths, "main"))

    assert [blob.data for blob in blobs] == [b"small\n"] * 1000 + [None] * 100
    assert 0 < len(searches) < 200


def test_commit_list_page_with_long_messages_inflates_little_more_than_it_returns(
    client, tmp_path, inflated
):
    pushed(client, tmp_path, "squashes", Shape(message_bytes=MB, commits=80))
    inflated.clear()

    pages = client.commits.list("squashes").pages()
    first = next(pages)

    assert sum(inflated) <= 40 * MB  # with the bases of their deltas, and one restart
    commits = [commit for page in (first, *pages) for commit in page.items]
    assert len({commit.oid for commit in commits}) == 80


def test_webhook_is_delivered_without_commits_if_listing_them_takes_too_long(api, client, tmp_path):
    pushed(client, tmp_path, "endless", Shape(repeats=10))
    old, new = (client.commits.get("endless", name).oid for name in ("main~1", "main"))
    client.refs.update("endless", [RefUpdate("refs/heads/hooked", old, "")])

    with receiving() as receiver:
        hook = client.webhooks.add("endless", receiver.url, secret=SECRET)
        client.refs.update("endless", [RefUpdate("refs/heads/hooked", new, old)])
        (request,) = receiver.wait(1)
        client.webhooks.remove("endless", hook.id)

    body = request.body
    assert (body["forced"], body["commits"], body["head_commit"]["id"]) == (False, [], new)


def test_huge_ref_advertisement_is_loaded_as_a_long_running_read_and_sent_in_parts(
    api, client, tmp_path, monkeypatch
):
    node = api.under_test
    pushed(client, tmp_path, "mirror", Shape(refs=300))
    expected = refs_of(node.url("mirror"))
    monkeypatch.setattr("quorepo.rpc.edge.reads.reads._SHORT_REFS_MAX", 100)
    monkeypatch.setattr("quorepo.rpc.edge.reads.reads._RENEWED_AT_ONCE_MAX", 100)
    monkeypatch.setattr(reply, "_PART_BYTES", 1000)
    for module in (reply, smart_http):
        monkeypatch.setattr(module, "SINGLE_WRITE_BYTES_MAX", 1000)
    long_reads = node.edge.base.metrics.queries.labels("long_read", "edge")._value
    before = long_reads.get()

    client.repositories.fork("mirror", "mirror-fork")

    for version in (0, 2):
        listed = git("-c", f"protocol.version={version}", "ls-remote", node.url("mirror-fork"))
        assert dict(line.split()[::-1] for line in listed.stdout.splitlines()) == expected
    assert long_reads.get() > before


def test_clone_with_300_000_wants_succeeds_and_is_scheduled_as_a_long_running_read(
    api, client, tmp_path
):
    node = api.under_test
    pushed(client, tmp_path, "gerrit", Shape(refs=300))
    refs = refs_of(node.url("gerrit"))
    tips = [oid for name, oid in refs.items() if name.startswith("refs/heads/pull/")]
    long_reads = node.edge.base.metrics.queries.labels("long_read", "edge")._value
    before = long_reads.get()

    def cloned(wants):
        headers = {"Content-Type": FETCH_TYPE, "Git-Protocol": "version=2"}
        return request(node, "POST", "/gerrit/git-upload-pack", clone_request(wants), headers).body

    assert cloned(tips * 1000) == cloned(tips)
    assert long_reads.get() > before


def test_pushes_of_very_many_refs_run_one_at_a_time(api, client, tmp_path, monkeypatch):
    node = api.under_test
    monkeypatch.setattr("quorepo.rpc.edge.writes.push._REFS_WITHOUT_TURN_MAX", 100)
    made = build_huge(WorkTree(tmp_path / "work"), Shape(refs=5000))
    turn = contextlib.AsyncExitStack()

    with ThreadPoolExecutor(1) as threads:
        node.do(turn.enter_async_context(node.edge.pools.push_slots.turn_for_many_refs()))
        try:
            large = threads.submit(push_huge, client, "turns", *made)
            line = node.edge.pools.push_slots._turns._line
            eventually(lambda: line.length or large.done(), what="the large push waits")
            pushed(client, tmp_path, "no-turn", Shape(refs=50))
            assert not large.done()
        finally:
            node.do(turn.aclose())
        large.result()
