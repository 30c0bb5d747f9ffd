"""Every call with a request id is applied once, and none of its retries says "nothing happened"."""

import asyncio
import copy
import itertools
import os
import re
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import AsyncMock

import grpc
import pytest
from support.access import add_user, revoke, unique
from support.api import once
from support.api.api_calls import METHODS, Call, invoke, takes_request_id
from support.edge import TOKEN
from support.grpc_api import Refused, serving_api
from support.load.operators import ADA

import quorepo
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.rpc.edge.members.member_changes import Members
from quorepo.rpc.edge.reads.reads import Reads
from quorepo.rpc.edge.reads.states import States
from quorepo.rpc.edge.request.record import current_change
from quorepo.rpc.features.mirrors import runner
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.errors import OutcomeUnknown, Unavailable
from quorepo.types import FileAction, RefUpdate
from quorepo.v1 import cluster_pb2

CASES = once.CASES | once.ACCESS | once.MEMBERS
LEFT_OUT = {
    "TransferService/UploadPack": "it shares the header of a push, and refuses an id",
    "WebhookService/SendDelivery": "it stores nothing",
    "WebhookService/SkipDelivery": "it needs a failing receiver; see test_deliveries.py",
}
APPLIED = "APPLIED_BEFORE"
# These wait in a queue or for a background task, so their two attempts just start together.
QUEUED = (
    "OperationService",
    "Refs",
    "ReceivePack",
    "Optimize",
    "Prune",
    "ImportRepository",
    "Sync",
)
# Streams, batches and maintenance have code of their own for retries.
OWN_WAYS = re.compile("CommitFiles|ReceivePack|Bundle|UpdateRefs|Optimize|Prune")
PAUSES = (
    (States, "confirm"),
    (States, "confirm_directory"),
    (Reads, "find"),
    (Members, "_confirm"),
)


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    imports = {"allow_http": True, "allow_private": True}
    with serving_api(tmp_path_factory.mktemp("retries"), imports=imports) as api:
        yield api


@pytest.fixture(scope="module")
def client(api):
    with quorepo.Client(api.under_test.edge.config.listen.grpc, token=TOKEN) as client:
        client.repositories.create("template", default_branch="main")
        files = [FileAction("create", "file", b"content")]
        client.operations.commit_files("template", "main", files, message="m", author=ADA)
        yield client


@pytest.fixture
def prepare(api, client, monkeypatch, request):
    """Returns a function that gives a new repository's path, and a call that is ready."""
    address = api.under_test.edge.config.listen.grpc
    node = SimpleNamespace(
        http=f"http://{api.under_test.address}", grpc=address, alive=lambda: True
    )
    demo = SimpleNamespace(nodes={"n1": node, "n2": node}, token=TOKEN)

    def prepared(name):
        path = client.repositories.fork("template", unique("app")).path
        if name.startswith("ClusterService"):
            return path, Call(name, cluster_request(api, name.partition("/")[2], monkeypatch))
        return path, once.request_of(name, client, path, demo)

    for tick in ("_TICK_S", "_IDLE_TICK_S"):
        monkeypatch.setattr(runner, tick, 0.03)
    jobs = [api.under_test.edge.mirrors.runner.job()] if "SyncMirrors" in request.node.name else []
    with api.under_test.running(*jobs):
        yield prepared


def apply(api, **kind):
    command = api.under_test.edge.base.origins.new("admin").command()
    command.MergeFrom(log_pb2.Command(**kind))
    result = api.under_test.core.apply(0, command)
    assert not result.HasField("rejection"), result


def cluster_request(api, name, monkeypatch):
    """Gives the fake core three voters, and a node n4 to which the call can be applied."""
    core, n4 = api.under_test.core, {"node": "n4", "replica_id": "n4@1"}
    if running := api.under_test.do(api.under_test.edge.health.members.desired_members()).running:
        apply(
            api,
            end_membership_change={"change_id": running.change_id, "end": "MEMBERSHIP_END_DONE"},
        )
    status = api.under_test.do(core.status())
    for group in status.groups:
        del group.replicas[:]
        roles = ["leader", "voter", "voter", "learner" if name == "PromoteNode" else "voter"]
        for n, role in enumerate(roles[:3] if name == "AddNode" else roles, 1):
            replica = group.replicas.add(node=f"n{n}", replica_id=f"n{n}@1", role=role)
            replica.votes = replica.may_lead = role != "learner"
            replica.reachable = not (n == 4 and name == "ReplaceNode")
    monkeypatch.setattr(core, "status", AsyncMock(return_value=status))
    found = core_pb2.IdentifyNodeResponse(
        node="n4", replica_id="n4@2", peer_address="n4:1", level=99
    )
    monkeypatch.setitem(core.newcomers, "n4", found)
    request = getattr(cluster_pb2, f"{name}Request")(request_id=new_request_uuid().bytes)
    if name == "RevokeJoinToken":
        request.id = os.urandom(32).hex()
        apply(api, add_join_token={"token_digest": bytes.fromhex(request.id), "expires_ms": 2**42})
    elif name == "CancelMembershipChange":
        apply(api, begin_membership_change={"kind": "MEMBERSHIP_KIND_PROMOTE", **n4})
    else:
        request.node = "n4"
        apply(api, register_node={"name": "n4", "replica_id": "n4@1", "version": "9+level.99"})
    return request


def answer_to(api, call, token=TOKEN):
    """Returns what must be the same in each answer to a call, or `APPLIED`."""
    try:
        answer = invoke(api.channel, token, call)
    except grpc.RpcError as error:
        reason = Refused(error).info.reason
        return reason if reason == APPLIED else pytest.fail(f"{reason}: {error.details()}")
    if call.method.endswith("BatchUpdateRefs") and all(
        APPLIED in str(i.error) for i in answer.items
    ):
        return APPLIED
    return once.lasting_part(call, answer)


def raced(api, call, pause, monkeypatch):
    """Makes a call, and makes it again while the first attempt stands still at one of its waits.

    Returns both answers, or only one if the call has fewer waits.
    """
    if any(word in call.method for word in QUEUED):
        with ThreadPoolExecutor() as pool:
            return list(pool.map(answer_to, [api] * (1 if pause else 2), itertools.repeat(call)))
    waits, answers = itertools.count(), []

    def pausing(real):
        async def paused(*arguments, **named):
            if (change := current_change()) and change.via == "grpc" and next(waits) == pause:
                answers.append(pool.submit(answer_to, api, call))
                await asyncio.to_thread(answers[0].exception)
            return await real(*arguments, **named)

        return paused

    with ThreadPoolExecutor() as pool, monkeypatch.context() as patch:
        for part, name in (*PAUSES, (api.under_test.core, "propose")):
            patch.setattr(part, name, pausing(getattr(part, name)))
        return [answer_to(api, call), *(answer.result() for answer in answers)]


def history_size(api):
    """Counts the rows of the history in both groups, without the node's own."""

    def count(state):
        tables = {name for (name,) in state.execute("SELECT name FROM sqlite_schema")}
        return sum(
            state.execute(f"SELECT count(*) FROM {table} WHERE actor NOT LIKE '%:%'").fetchone()[0]
            for table in tables & {"transactions", "access_history", "membership_changes"}
        )

    return sum(reader.read(count) for reader in api.under_test.edge.replica.states.readers.values())


def test_every_method_with_a_request_id_has_a_retry_case_or_an_exemption():
    with_id = {name for name, method in METHODS.items() if takes_request_id(method)}
    assert with_id - CASES.keys() == LEFT_OUT.keys()


@pytest.mark.parametrize("name", CASES)
def test_call_is_applied_once_if_retried_concurrently_or_after_a_rename_or_deletion(
    api, client, prepare, monkeypatch, name
):
    growths = set()
    for pause in itertools.count():
        path, call = prepare(name)
        before = history_size(api)
        first, *second = raced(api, call, pause, monkeypatch)
        growths.add(history_size(api) - before)
        assert first != APPLIED
        if not second:
            break
        assert second == [first], pause
    assert pause > 0
    assert len(growths) == 1, "two attempts changed more than one attempt"

    def check_retry(call, *expected):
        before = history_size(api)
        assert answer_to(api, call) in expected
        assert history_size(api) == before

    check_retry(call, first)
    paths = [one.path for one in client.repositories.list(path_prefix=path)]  # and new ones
    for one in paths:
        client.repositories.rename(one, f"moved/{one}", keep_expiry=True)
    check_retry(call, first, APPLIED)
    if hasattr(call.request, "repository"):
        moved = copy.deepcopy(call)
        moved.request.repository = f"moved/{path}"
        check_retry(moved, first)
    for one in paths:
        client.repositories.delete(f"moved/{one}")
    check_retry(call, first, APPLIED)


def fill_the_disk(api, _client, _path, patch):
    disk = api.under_test.edge.replica.disk
    full = os.statvfs_result((4096, 4096, 10**6, 0, 0, 10**6, 10**6, 10**6, 0, 255))
    patch.setattr(disk, "_statvfs", lambda _path: full)
    disk.drop_measurement()


def fill_the_logs_disk(api, _client, _path, patch):
    patch.setattr(api.under_test.core, "propose", AsyncMock(side_effect=Unavailable("disk-full")))


def replace_the_history(_api, client, path, _patch):
    """Deletes a new branch and all other refs, and rewrites main."""

    def commit(branch, **start):
        files = [FileAction("create", unique("file"), os.urandom(8))]
        client.operations.commit_files(path, branch, files, message="m", author=ADA, **start)

    if list(client.refs.list(path)):
        commit("lost", start="main")
        root = client.refs.get("template", "refs/heads/main").oid
        changes = {ref.name: "" for ref in client.refs.list(path)} | {b"refs/heads/main": root}
        client.refs.update(path, [RefUpdate(name, new, None) for name, new in changes.items()])
    commit("main")


def prune_and_protect(_api, client, path, _patch):
    client.repositories.prune(path, grace_s=0)
    client.rules.set(path, "refs/*", pushers="@nobody", max_repository_bytes=1)


def make_read_only(_api, client, path, _patch):
    client.repositories.update(path, read_only=True)


def conclusions(api, call):
    """Makes a call, and returns what it, or each item of a batch, says has happened."""
    try:
        answer = invoke(api.channel, TOKEN, call)
    except grpc.RpcError as error:
        return {Refused(error).info.metadata["conclusion"]}
    if call.method.endswith("BatchUpdateRefs"):
        found = (re.search(r"conclusion.*?(rejected|unknown)", str(i.error)) for i in answer.items)
        return {match[1] if match else "applied" for match in found}
    if call.method.endswith("ReceivePack"):
        statuses = set(re.findall("(ok|ng) refs/", str(answer)))
        return {"applied" if one == "ok" else "rejected" for one in statuses} or {"unknown"}
    return {"applied"}


@pytest.mark.parametrize(
    "name",
    [
        name if OWN_WAYS.search(name) else pytest.param(name, marks=pytest.mark.slow)
        for name in CASES
    ],
)
def test_retry_of_an_applied_call_stays_a_no_op_after_a_full_disk_prune_or_new_rule(
    api, client, prepare, monkeypatch, name
):
    path, call = prepare(name)
    invoke(api.channel, TOKEN, call)
    paths = [one.path for one in client.repositories.list(path_prefix=path)]
    changes = [fill_the_disk, fill_the_logs_disk]
    if name in once.CASES and not name.startswith(("Cluster", "User")):
        changes += [replace_the_history, prune_and_protect, make_read_only]

    def state():
        return history_size(api), [client.repositories.size(one) for one in paths]

    for change in changes:
        with monkeypatch.context() as patch:
            for one in paths or [None] * (change in changes[:2]):
                change(api, client, one, patch)
            before = state()
            told = conclusions(api, call)
        api.under_test.edge.replica.disk.drop_measurement()
        # Without its log a node may not be able to tell whether all steps were made.
        allowed = {"applied", "unknown"} if change is fill_the_logs_disk else {"applied"}
        assert told <= allowed, change.__name__
        assert state() == before, change.__name__


@pytest.mark.parametrize("erase", [False, True])
@pytest.mark.parametrize("first", ["finds nothing", "is cut off before", "is cut off after"])
def test_a_retried_prune_keeps_what_was_deleted_after_its_first_attempt(
    api, client, prepare, monkeypatch, first, erase
):
    path, call = prepare("RepositoryService/PruneRepository")
    call.request.erase = erase
    work = client.operations.commit_files(
        path, "work", [FileAction("create", "work", b"")], message=path, author=ADA, start="main"
    )
    core, kinds = api.under_test.core, []
    real = core.propose

    async def propose(group, command, timeout_s):
        kinds.append(command.WhichOneof("kind"))
        if "prune" in (kinds if first == "is cut off before" else kinds[:-1]):
            raise OutcomeUnknown("leader-changed")
        return await real(group, command, timeout_s)

    with monkeypatch.context() as patch:
        if first == "finds nothing":
            client.repositories.prune(path, grace_s=0)
        else:
            patch.setattr(core, "propose", propose)
        conclusions(api, call)
    client.operations.delete_branch(path, "work")
    client.repositories.update(path, description="log time passes the deletion")
    client.repositories.update(path, description="by more than a millisecond")
    dropped = invoke(api.channel, TOKEN, call).change.objects_dropped
    assert bool(dropped) == (first == "is cut off before")
    client.operations.create_branch(path, "work", work.commit_oid)


def test_retried_ref_batch_gets_its_original_results_after_its_objects_were_pruned(
    api, client, prepare
):
    path, call = prepare("RefService/BatchUpdateRefs")
    files = [FileAction("create", "gone", path.encode())]
    made = client.operations.commit_files(
        path, "gone", files, message="m", author=ADA, start="main"
    )
    for item in call.request.requests:
        item.updates[0].new_oid = made.commit_oid
    first = invoke(api.channel, TOKEN, call)
    replace_the_history(api, client, path, None)
    assert client.repositories.prune(path, grace_s=0).objects_dropped
    assert invoke(api.channel, TOKEN, call) == first


@pytest.mark.parametrize("name", ["ResumeMirror", "SyncMirrors"])
def test_retried_mirror_call_is_reported_as_already_applied_after_the_mirror_is_removed(
    api, client, prepare, name
):
    path, call = prepare(f"MirrorService/{name}")
    answer_to(api, call)
    client.mirrors.remove(path)
    assert answer_to(api, call) == APPLIED


def test_retried_node_drain_returns_its_original_plan(api, prepare):
    _, call = prepare("ClusterService/DrainNode")
    first = invoke(api.channel, TOKEN, call).plan
    assert first.steps
    assert invoke(api.channel, TOKEN, call).plan == first


@pytest.mark.parametrize(
    "name",
    [
        "OperationService/CommitFiles",
        "RepositoryService/PurgeRepository",
        "ClusterService/DrainNode",
    ],
)
def test_retry_without_access_is_reported_as_already_applied_only_to_the_first_caller(
    api, prepare, name
):
    _, call = prepare(name)
    user, other = add_user(api, "admin", "/"), add_user(api)
    answer_to(api, call, user.token)
    revoke(api, user.user, "/")
    assert answer_to(api, call, user.token) == APPLIED
    with pytest.raises(grpc.RpcError) as refusal:
        invoke(api.channel, other.token, call)
    assert Refused(refusal.value).info.reason in ("NOT_FOUND", "PERMISSION_DENIED")


def test_retry_against_a_recreated_repository_gets_not_found(api, client, prepare):
    path, call = prepare("OperationService/CreateBranch")
    answer_to(api, call)
    client.repositories.delete(path)
    client.repositories.create(path)
    assert api.refused(api.operations.CreateBranch, call.request).info.reason == "NOT_FOUND"


def test_lfs_unlock_refused_for_permission_is_refused_again_on_retry(api, client, prepare):
    path, call = prepare("LfsService/DeleteLfsLock")
    user = add_user(api, "write", path)
    for _ in range(2):
        with pytest.raises(grpc.RpcError) as refusal:
            invoke(api.channel, user.token, call)
        assert Refused(refusal.value).info.reason == "PERMISSION_DENIED"


def test_expired_retry_has_an_unknown_outcome_after_log_time_was_rewound(api, client, prepare):
    needs_more = ("ClusterService", "MirrorService", "ImportService")
    calls = []
    for name in (name for name in CASES if not name.startswith(needs_more)):
        calls.append(prepare(name)[1])
        answer_to(api, calls[-1])
    core, no_cut = api.under_test.core, api.under_test.edge.base.origins.new("admin").command()
    no_cut.cut_history.SetInParent()
    core.ahead_ms = 10**10
    for group, reader in api.under_test.edge.replica.states.readers.items():
        while reader.read(lambda state: state.execute("SELECT 1 FROM requests").fetchall()):
            core.apply(group, no_cut)
    core.ahead_ms = 0
    client.call(cluster_pb2.RewindTimeRequest(now={"seconds": int(time.time())}))
    reasons = {}
    for call in calls:
        try:
            reasons[call.method] = str(invoke(api.channel, TOKEN, call))
        except grpc.RpcError as error:
            reasons[call.method] = Refused(error).info.reason
    assert not {name: text for name, text in reasons.items() if "OUTCOME_UNKNOWN" not in text}
