"""Pushes of more refs than one log entry takes: every ref is told truly, whatever comes between."""

import asyncio
import hashlib
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import grpc
import pytest
from support.edge import TOKEN
from support.git import WorkTree, git, refs_of
from support.grpc_api import Api, Refused, serving_api
from support.maintenance import run_maintenance
from support.raw_http import CAPABILITIES, ZERO, blob_entry, blob_id, commands, pack, packets

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.core_client.rejections import RequestExpired
from quorepo.rpc.edge.writes.transactions import Transactions
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.certainty import NOTHING_CHANGED
from quorepo.storage.errors import StorageFull, Unavailable
from quorepo.v1 import repository_pb2, transfer_pb2, transfer_pb2_grpc

BLOB = b"content\n"
OID = blob_id(BLOB)
TAGS = [f"refs/tags/t{number}" for number in range(8)]
CREATE_ALL = [f"{ZERO} {OID} {name}" for name in TAGS]
PACK = pack(blob_entry(BLOB))
REVERIFY = log_pb2.Rejection(reason=log_pb2.REJECTION_REASON_REVERIFY)


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    narrow = {"refs_per_transaction_max": 3}
    with serving_api(tmp_path_factory.mktemp("node") / "data", limits=narrow) as api:
        yield api


@pytest.fixture(autouse=True)
def _leaves_nothing_behind(api: Api) -> Iterator[None]:
    yield
    api.under_test.settle()
    assert api.under_test.uploads() == []


@pytest.fixture
def before(api: Api, monkeypatch: pytest.MonkeyPatch) -> Callable[[int, Callable[[], Any]], None]:
    """`before(n, do)`: does something right before the nth transaction from now is proposed."""

    def arrange(number: int, do: Callable[[], Any]) -> None:
        core, seen = api.under_test.core, 0
        propose = type(core).propose

        async def watched(group: int, command: log_pb2.Command, timeout_s: float) -> Any:
            nonlocal seen
            if command.WhichOneof("kind") == "transaction":
                seen += 1
                if seen == number and (doing := do()) is not None:
                    await doing
            return await propose(core, group, command, timeout_s)

        monkeypatch.setattr(core, "propose", watched)

    return arrange


def push(api: Api, path: str, body: bytes, request_id: str = "") -> dict[str, str]:
    """What the report says of each ref; the request is that of a client that may repeat it."""
    return dict(parted(line) for line in report(api, path, body, request_id)[1:])


def report(api: Api, path: str, body: bytes, request_id: str = "") -> list[str]:
    kind = transfer_pb2.ReceivePackRequest
    first = transfer_pb2.TransferHeader(repository=path, request_id=request_id)
    digest = hashlib.sha256(body).digest()
    stub = transfer_pb2_grpc.TransferServiceStub(api.channel)
    requests = iter([kind(header=first), kind(chunk=body), kind(sha256=digest)])
    answers = stub.ReceivePack(
        requests, metadata=(("authorization", f"Bearer {TOKEN}"),), timeout=60
    )
    received = b""
    try:
        for answer in answers:
            received += answer.chunk
    except grpc.RpcError as error:
        if Refused(error).info.reason != "OUTCOME_UNKNOWN":
            raise
    frames = packets(received)
    banded = b"".join(frame[1:] for frame in frames if frame is not None and frame[:1] == b"\1")
    if not banded:  # an error that no report can express
        return [frame[1:].decode() for frame in frames if frame is not None and frame[:1] == b"\3"]
    return [line.decode().rstrip("\n") for line in packets(banded) if line is not None]


def parted(line: str) -> tuple[str, str]:
    verdict, _, rest = line.partition(" ")
    name, _, reason = rest.partition(" ")
    return name, reason if verdict == "ng" else verdict


def transactions(api: Api, since: int) -> list[log_pb2.Transaction]:
    proposed = api.under_test.core.commands[since:]
    return [c.transaction for c in proposed if c.WhichOneof("kind") == "transaction"]


def revision(api: Api, path: str) -> int:
    request = repository_pb2.GetRepositoryRequest(path=path)
    counter: int = api.call(api.repositories.GetRepository, request).revision.counter
    return counter


def test_push_split_into_log_entries_sets_all_refs_and_adds_its_pack_in_the_first(
    api: Api, path: str
) -> None:
    since = len(api.under_test.core.commands)
    assert push(api, path, commands(*CREATE_ALL) + PACK) == dict.fromkeys(TAGS, "ok")
    assert refs_of(api.under_test.url(path)) == dict.fromkeys(TAGS, OID)
    parts = transactions(api, since)
    assert [len(part.ref_updates) for part in parts] == [3, 3, 2]
    assert [len(part.packs_added) for part in parts] == [1, 0, 0]
    assert [part.create_if_missing for part in parts] == [True, False, False]


@pytest.mark.parametrize(
    ("branches", "head"),
    [
        (["a", "b", "c", "d", "main", "master"], "main"),
        (["a", "b", "c", "d", "master"], "master"),
        (["a", "b", "develop", "trunk"], "trunk"),
        (["a", "trunk"], "trunk"),
        (["b", "c", "d", "e"], "b"),
        (["only"], "only"),
    ],
)
@pytest.mark.parametrize("is_there", [False, True])
def test_head_is_chosen_from_all_branches_of_the_push(
    api: Api, work: WorkTree, path: str, branches: list[str], head: str, is_there: bool
) -> None:
    """Also where somebody made the repository and left HEAD open."""
    if is_there:
        made = repository_pb2.CreateRepositoryRequest(path=path)
        api.call(api.repositories.CreateRepository, made)
    oid = work.commit("first")
    refs = [f"refs/archive/{n}" for n in range(4)] + [f"refs/heads/{name}" for name in branches]
    work.git("push", "--quiet", api.under_test.url(path), *(f"{oid}:{ref}" for ref in refs))
    shown = git("ls-remote", "--symref", api.under_test.url(path), "HEAD").stdout
    assert shown.splitlines()[0] == f"ref: refs/heads/{head}\tHEAD"


def test_head_is_chosen_only_among_accepted_branches(api: Api, work: WorkTree, path: str) -> None:
    oid = work.commit("first")
    others = [f"{oid}:refs/heads/{name}" for name in ("a", "b", "c", "master")]
    told = work.git(
        "push", api.under_test.url(path), "HEAD^{tree}:refs/heads/main", *others, check=False
    )
    assert "trying to write non-commit object" in told.stderr
    shown = git("ls-remote", "--symref", api.under_test.url(path), "HEAD").stdout
    assert shown.splitlines()[0] == "ref: refs/heads/master\tHEAD"


def test_part_with_an_unknown_outcome_gets_no_status_and_later_refs_are_not_tried(
    api: Api, path: str, before: Callable[..., None]
) -> None:
    core = api.under_test.core
    before(2, lambda: setattr(core, "transactions_lost", 1))
    since = len(core.commands)
    told = push(api, path, commands(*CREATE_ALL) + PACK)
    assert [told.pop(name) for name in TAGS[:3]] == ["ok"] * 3
    assert set(told) == set(TAGS[6:])
    assert all(reason.startswith("not tried") for reason in told.values())
    assert len(transactions(api, since)) == 2
    assert set(refs_of(api.under_test.url(path))) == set(TAGS[:3])


@pytest.mark.parametrize("lost", ["answers_lost", "transactions_lost"])
@pytest.mark.parametrize("part", [1, 2, 3])
def test_retried_push_resumes_where_it_stopped(
    api: Api, path: str, before: Callable[..., None], part: int, lost: str
) -> None:
    """With the first answers to what was decided, even when others have changed it since."""
    stale = "refs/tags/stale"
    body = commands(*CREATE_ALL[:4], f"{OID} {OID} {stale}", *CREATE_ALL[4:]) + PACK
    request_id = str(new_request_uuid())
    before(part, lambda: setattr(api.under_test.core, lost, 1))
    first = push(api, path, body, request_id)
    assert not first.keys() >= set(TAGS)
    if part > 1:
        gone = commands(f"{OID} {ZERO} {TAGS[0]}")
        assert push(api, path, gone) == {TAGS[0]: "ok"}
    again = push(api, path, body, request_id)
    assert again.pop(stale)
    assert again == dict.fromkeys(TAGS, "ok")
    assert set(refs_of(api.under_test.url(path))) == set(TAGS[1 if part > 1 else 0 :])
    at = revision(api, path)
    assert push(api, path, body, request_id).items() >= again.items()
    assert revision(api, path) == at == (4 if part > 1 else 3), "nothing was done twice"


def test_definite_failure_mid_push_is_reported_for_all_remaining_refs(
    api: Api, path: str, before: Callable[..., None]
) -> None:
    core = api.under_test.core
    before(2, lambda: setattr(core, "has_leader", False))
    try:
        told = push(api, path, commands(*CREATE_ALL) + PACK)
    finally:
        core.has_leader = True
    assert [told[name] for name in TAGS[:3]] == ["ok"] * 3
    assert all(told[name].startswith("no leader") for name in TAGS[3:])


@pytest.mark.parametrize("part", [1, 2])
@pytest.mark.parametrize("error", [Unavailable, StorageFull])
def test_the_report_says_that_nothing_was_changed_only_before_the_first_part(
    api, path, before, part, error
):
    before(part, mock.Mock(side_effect=error("a fault", unchanged=True)))
    lines = report(api, path, commands(*CREATE_ALL) + PACK)
    assert "a fault" in lines[-1] or "unpacker error" in lines[-1]
    assert (NOTHING_CHANGED in lines[0]) == (NOTHING_CHANGED in "".join(lines)) == (part == 1)


def test_failed_retry_of_an_applied_push_does_not_claim_that_nothing_was_changed(
    api, path, monkeypatch
):
    request_id, body = str(new_request_uuid()), commands(*CREATE_ALL) + PACK
    assert push(api, path, body, request_id) == dict.fromkeys(TAGS, "ok")

    failing = mock.AsyncMock(side_effect=Unavailable("a fault", unchanged=True))
    monkeypatch.setattr(Transactions, "stored_result", failing)
    assert report(api, path, body, request_id)[0] == "unpack a fault"


def test_a_repository_that_is_deleted_between_two_parts_does_not_come_back(
    api: Api, path: str, before: Callable[..., None]
) -> None:
    edge = api.under_test.edge
    before(2, lambda: edge.writes.repositories.delete(path, origin=edge.base.origins.new("admin")))
    request_id, body = str(new_request_uuid()), commands(*CREATE_ALL) + PACK
    for _ in range(2):  # nor does a repeat bring it back
        told = push(api, path, body, request_id)
        assert [told[name] for name in TAGS[:3]] == ["ok"] * 3
        assert all("deleted" in told[name] for name in TAGS[3:])
        exists = repository_pb2.CheckRepositoryExistsRequest(path=path)
        assert not api.call(api.repositories.CheckRepositoryExists, exists).exists


@pytest.mark.parametrize(("part", "reason"), [(1, "does not exist"), (2, "deleted concurrently")])
def test_a_push_that_is_verified_again_does_not_recreate_a_deleted_repository(
    api: Api, path: str, before: Callable[..., None], part: int, reason: str
) -> None:
    edge = api.under_test.edge
    api.call(api.repositories.CreateRepository, repository_pb2.CreateRepositoryRequest(path=path))

    async def delete_and_report_a_prune() -> None:
        await edge.writes.repositories.delete(path, origin=edge.base.origins.new("admin"))
        api.under_test.core.results.append(log_pb2.Result(rejection=REVERIFY))

    before(part, delete_and_report_a_prune)
    told = push(api, path, commands(*CREATE_ALL) + PACK)

    assert all(reason in told[name] for name in TAGS[3 * (part - 1) :]), told
    exists = repository_pb2.CheckRepositoryExistsRequest(path=path)
    assert not api.call(api.repositories.CheckRepositoryExists, exists).exists


def test_split_push_skips_no_ref_if_another_node_committed_it_with_fewer_refs_per_entry(
    api: Api, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    core = api.under_test.core
    propose = core.propose

    async def overtaken(group: int, command: log_pb2.Command, timeout_s: float) -> Any:
        if command.HasField("transaction"):
            shorter = log_pb2.Command()
            shorter.CopyFrom(command)
            del shorter.transaction.ref_updates[2:]
            await propose(group, shorter, timeout_s)
        return await propose(group, command, timeout_s)

    monkeypatch.setattr(core, "propose", overtaken)
    told = push(api, path, commands(*CREATE_ALL) + PACK, str(new_request_uuid()))

    assert told == dict.fromkeys(TAGS, "ok")
    assert refs_of(api.under_test.url(path)) == dict.fromkeys(TAGS, OID)
    assert revision(api, path) == 4


def test_push_rejected_as_expired_on_its_first_attempt_is_reported_as_clock_skew(
    api: Api, work: WorkTree, path: str, before: Callable[..., None]
) -> None:
    def expire() -> None:
        raise RequestExpired("the request is too old")

    work.commit("first")
    before(1, expire)
    told = work.git("push", api.under_test.url(path), "main", check=False).stderr
    assert "[remote rejected] main -> main (the clock of this node is off" in told


def test_a_prune_between_two_parts_makes_the_rest_be_checked_again(
    api: Api, path: str, before: Callable[..., None]
) -> None:
    core = api.under_test.core
    before(2, lambda: core.results.append(log_pb2.Result(rejection=REVERIFY)))
    assert push(api, path, commands(*CREATE_ALL) + PACK) == dict.fromkeys(TAGS, "ok")


def test_objects_pruned_between_two_parts_fail_the_remaining_refs_as_missing(
    api: Api, path: str, before: Callable[..., None]
) -> None:
    """Nothing led to them yet. No ref may point to what is gone; the same push again is whole."""
    late = b"late\n"
    lines = CREATE_ALL[:3] + [f"{ZERO} {blob_id(late)} {name}" for name in TAGS[3:]]
    both = pack(blob_entry(BLOB), blob_entry(late))

    async def prune() -> None:
        later = commands(f"{ZERO} {OID} refs/tags/later") + PACK
        assert await asyncio.to_thread(push, api, path, later) == {"refs/tags/later": "ok"}
        assert (await asyncio.to_thread(prune_now, api, path)).objects_dropped == 1

    before(2, prune)
    told = push(api, path, commands(*lines) + both)
    assert [told[name] for name in TAGS[:3]] == ["ok"] * 3
    assert all("missing necessary objects" in told[name] for name in TAGS[3:])
    assert set(refs_of(api.under_test.url(path))) == {*TAGS[:3], "refs/tags/later"}
    assert set(push(api, path, commands(*lines[3:]) + both).values()) == {"ok"}


def prune_now(api: Api, path: str) -> Any:
    return run_maintenance(api, path, "prune", grace_s=0.0)


def test_later_parts_of_a_split_push_succeed_if_all_refs_of_the_first_part_are_stale(
    api: Api, path: str, before: Callable[..., None]
) -> None:
    """Others took all names of the first part a moment ago, so nothing of it was kept."""
    other = b"other\n"

    async def take_names() -> None:
        view = await api.under_test.edge.replica.reads.open(path)
        command = api.under_test.edge.base.origins.new("other").command()
        command.transaction.repository_id = view.repository_id
        for name in TAGS[:3]:
            command.transaction.ref_updates.add(
                name=name.encode(), new_oid=bytes.fromhex(blob_id(other))
            )
        api.under_test.core.apply(view.group, command)

    theirs = commands(f"{ZERO} {blob_id(other)} refs/tags/theirs") + pack(blob_entry(other))
    push(api, path, theirs)
    before(1, take_names)
    told = push(api, path, commands(*CREATE_ALL) + PACK)
    lost = [f"cannot lock ref '{name}'" for name in TAGS[:3]]
    assert [told[name].partition(": stale info")[0] for name in TAGS] == lost + ["ok"] * 5
    git("ls-remote", api.under_test.url(path))
    fetched = git("-c", "init.defaultBranch=x", "ls-remote", api.under_test.url(path), TAGS[5])
    assert fetched.stdout.startswith(OID)


def test_deleting_a_ref_lets_another_part_create_a_ref_below_its_name(api: Api, path: str) -> None:
    push(api, path, commands(f"{ZERO} {OID} refs/tags/a") + PACK)
    below = f"{ZERO} {OID} refs/tags/a/b"
    body = commands(below, *CREATE_ALL, f"{OID} {ZERO} refs/tags/a") + PACK
    told = push(api, path, body)
    assert set(told.values()) == {"ok"}
    assert set(refs_of(api.under_test.url(path))) == {*TAGS, "refs/tags/a/b"}


def test_directory_file_ref_conflicts_are_refused_across_parts(api: Api, path: str) -> None:
    below = f"{ZERO} {OID} refs/tags/t0/b"
    told = push(api, path, commands(*CREATE_ALL, below) + PACK)
    assert told.pop("refs/tags/t0/b") == "'refs/tags/t0' exists; cannot create 'refs/tags/t0/b'"
    assert told == dict.fromkeys(TAGS, "ok")


def test_atomic_push_over_the_ref_limit_is_refused_instead_of_split(api: Api, path: str) -> None:
    since = len(api.under_test.core.commands)
    atomic = CAPABILITIES + " atomic"
    (refused,) = report(api, path, commands(*CREATE_ALL, capabilities=atomic) + PACK)
    assert "limits.refs_per_transaction_max" in refused
    assert "without --atomic" in refused
    assert len(api.under_test.core.commands) == since
    told = push(api, path, commands(*CREATE_ALL[:3], capabilities=atomic) + PACK)
    assert told == dict.fromkeys(TAGS[:3], "ok")
