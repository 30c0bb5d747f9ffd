"""Repositories with more refs than one log entry takes: at their path with all, or not at all."""

import asyncio
import hashlib
import random
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from support.access import add_user
from support.git import WorkTree, git, refs_of
from support.grpc_api import Api, Refused, serving_api
from support.raw_http import blob_entry, blob_id, pack

from quorepo import Client, errors
from quorepo.cluster.state.reader import StateReader
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.reads.stored_results import STAGING_PREFIX
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.errors import OutcomeUnknown, Unavailable
from quorepo.v1 import import_pb2, repository_pb2

PB = import_pb2.CreateRepositoryFromBundleRequest
BLOB = b"content\n"
OID = blob_id(BLOB)
TAGS = [f"refs/tags/t{number}" for number in range(8)]
BUNDLE = (
    b"# v2 git bundle\n"
    + b"".join(f"{OID} {name}\n".encode() for name in TAGS)
    + b"\n"
    + pack(blob_entry(BLOB))
)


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


Before = Callable[[str, int, Callable[[], Any]], None]


@pytest.fixture
def before(api: Api, monkeypatch: pytest.MonkeyPatch) -> Before:
    """`before(kind, n, do)`: does something right before the nth such command from now."""

    def arrange(kind: str, number: int, do: Callable[[], Any]) -> None:
        core, seen = api.under_test.core, 0
        propose = core.propose

        async def watched(group: int, command: log_pb2.Command, timeout_s: float) -> Any:
            nonlocal seen
            if command.WhichOneof("kind") == kind:
                seen += 1
                if seen == number and (doing := do()) is not None:
                    await doing
            return await propose(group, command, timeout_s)

        monkeypatch.setattr(core, "propose", watched)

    return arrange


def create(api: Api, path: str, request_id: str = "", bundle: bytes = BUNDLE) -> Any:
    messages = [
        PB(header=PB.Header(path=path, request_id=request_id)),
        PB(chunk=bundle),
        PB(sha256=hashlib.sha256(bundle).digest()),
    ]
    return api.call(api.imports.CreateRepositoryFromBundle, iter(messages))


def paths(api: Api) -> set[str]:
    request = repository_pb2.ListRepositoriesRequest(page_size=1000)
    listed = api.call(api.repositories.ListRepositories, request).repositories
    return {repository.path for repository in listed}


def unfinished(api: Api) -> set[str]:
    return {path for path in paths(api) if path.startswith(STAGING_PREFIX)}


def test_partly_imported_repository_is_never_visible_at_its_path(
    api: Api, path: str, before: Before
) -> None:
    seen: list[set[str]] = []

    async def look() -> None:
        visible = api.under_test.edge.access.visible_repositories
        rows, _ = await visible.readable_page(Identity("admin"), "", 1000, "")
        seen.append({at.path for at, _ in rows})

    before("transaction", 3, look)
    before("rename_path", 1, look)
    made = create(api, path)
    assert (made.path, made.revision.counter) == (path, 3)
    assert refs_of(api.under_test.url(path)) == dict.fromkeys(TAGS, OID)
    assert len(seen) == 2
    for paths_then in seen:
        assert path not in paths_then
        assert any(other.startswith(STAGING_PREFIX) for other in paths_then)
    assert not unfinished(api)


def test_bundle_import_in_parts_points_head_at_main_even_if_other_branches_sort_first(
    api: Api, work: WorkTree, path: str
) -> None:
    oid = work.commit("first")
    for name in ("a", "b", "c", "d", "e"):
        work.git("branch", name)
    done = work.git("bundle", "create", "--quiet", "all.bundle", "--branches")
    assert not done.stderr
    create(api, path, bundle=(work.path / "all.bundle").read_bytes())
    shown = git("ls-remote", "--symref", api.under_test.url(path), "HEAD").stdout
    assert shown.split() == ["ref:", "refs/heads/main", "HEAD", oid, "HEAD"]


def test_retry_with_the_same_request_id_gets_the_original_result(api: Api, path: str) -> None:
    """Also once the repository has another name, or is gone."""
    request_id = str(new_request_uuid())
    first = create(api, path, request_id)
    assert create(api, path, request_id) == first
    rename = repository_pb2.RenameRepositoryRequest(path=path, new_path=f"{path}-moved")
    api.call(api.repositories.RenameRepository, rename)
    assert create(api, path, request_id) == first
    gone = repository_pb2.DeleteRepositoryRequest(path=f"{path}-moved")
    api.call(api.repositories.DeleteRepository, gone)
    assert create(api, path, request_id) == first
    assert paths(api).isdisjoint({path, f"{path}-moved"})


@pytest.mark.parametrize("lost", ["answers_lost", "transactions_lost"])
@pytest.mark.parametrize("part", [1, 2, 3])
def test_bundle_import_whose_log_entry_times_out_leaves_no_repository_and_can_be_retried(
    api: Api, path: str, before: Before, part: int, lost: str
) -> None:
    request_id = str(new_request_uuid())
    before("transaction", part, lambda: setattr(api.under_test.core, lost, 1))
    with pytest.raises(Refused, match="nothing was made") as refused:
        create(api, path, request_id)
    assert refused.value.info.reason == "UNAVAILABLE"
    assert path not in paths(api)
    assert not unfinished(api)
    assert create(api, path, request_id).path == path
    assert refs_of(api.under_test.url(path)) == dict.fromkeys(TAGS, OID)


def test_retry_cleans_up_the_staging_repository_of_a_failed_node(
    api: Api, path: str, before: Before
) -> None:
    core, request_id = api.under_test.core, str(new_request_uuid())
    before("transaction", 3, lambda: setattr(core, "has_leader", False))
    try:
        with pytest.raises(Refused, match="no leader"):
            create(api, path, request_id)
    finally:
        core.has_leader = True
    (left,) = unfinished(api)
    assert left.startswith(STAGING_PREFIX + request_id)
    endpoint = api.under_test.edge.config.listen.grpc
    with (
        Client(endpoint, token=add_user(api, "write", "other/").token) as other,
        pytest.raises(errors.ApiError, match="another caller's request"),
    ):
        other.imports.from_bundle("other/app", BUNDLE, request_id=request_id)
    assert left in unfinished(api)
    assert create(api, path, request_id).path == path
    assert not unfinished(api)


def test_failed_pack_replication_leaves_no_staging_path(
    api: Api, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: object) -> None:
        raise Unavailable("the pack is on 1 of 3 replicas")

    monkeypatch.setattr(api.under_test.core, "replicate_pack", refuse)
    large = random.Random(1).randbytes(200_000)
    lines = b"".join(f"{blob_id(large)} {name}\n".encode() for name in TAGS)
    with pytest.raises(Refused, match="1 of 3"):
        create(api, path, bundle=b"# v2 git bundle\n" + lines + b"\n" + pack(blob_entry(large)))
    api.under_test.settle()
    with closing(StateReader(api.under_test.edge.replica.states.layout(0))) as directory:
        assert not directory.paths(prefix=STAGING_PREFIX)


@pytest.mark.parametrize("is_applied", [False, True])
def test_retry_resolves_an_unknown_outcome_of_the_final_rename(
    api: Api, path: str, before: Before, monkeypatch: pytest.MonkeyPatch, is_applied: bool
) -> None:
    core, request_id = api.under_test.core, str(new_request_uuid())
    propose, lost = core.propose, 1

    async def lose(group: int, command: log_pb2.Command, timeout_s: float) -> Any:
        nonlocal lost
        if command.WhichOneof("kind") != "rename_path" or not lost:
            return await propose(group, command, timeout_s)
        lost = 0
        if is_applied:
            await propose(group, command, timeout_s)
        raise OutcomeUnknown("the outcome is not known: leader-changed")

    monkeypatch.setattr(core, "propose", lose)
    with pytest.raises(Refused) as refused:
        create(api, path, request_id)
    assert refused.value.info.reason == "OUTCOME_UNKNOWN"
    assert (path in paths(api)) == is_applied
    assert create(api, path, request_id).path == path
    assert refs_of(api.under_test.url(path)) == dict.fromkeys(TAGS, OID)
    assert not unfinished(api)


def test_repository_created_concurrently_at_the_path_is_not_overwritten(
    api: Api, path: str, before: Before
) -> None:
    edge = api.under_test.edge
    before(
        "rename_path",
        1,
        lambda: edge.writes.repositories.create(path, origin=edge.base.origins.new("other")),
    )
    with pytest.raises(Refused, match="already exists; nothing was made"):
        create(api, path)
    assert refs_of(api.under_test.url(path)) == {}
    assert not unfinished(api)


def test_concurrent_attempts_at_one_bundle_import_create_one_repository(
    api: Api, path: str, before: Before
) -> None:
    """The client gave up waiting and sent it again, to another node, which was faster."""
    request_id = str(new_request_uuid())
    answers: list[Any] = []

    async def again() -> None:
        answers.append(await asyncio.to_thread(create, api, path, request_id))

    before("rename_path", 1, again)
    assert create(api, path, request_id) == answers[0]
    assert refs_of(api.under_test.url(path)) == dict.fromkeys(TAGS, OID)
    assert not unfinished(api)
