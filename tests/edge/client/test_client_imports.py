"""`client.imports` and bundles: whole repositories through the client, with C git at the ends."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from support.edge import TOKEN
from support.git import WorkTree, git, refs_of
from support.grpc_api import Api, serving_api
from support.http_backend import Backend, backend, bare_clone

import quorepo
import quorepo.aio
from quorepo import errors
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.v1 import import_pb2


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    """A node that may import from this machine."""
    folder = tmp_path_factory.mktemp("node") / "data"
    with serving_api(folder, imports={"allow_http": True, "allow_private": True}) as api:
        yield api


@pytest.fixture
def work(tmp_path: Path) -> WorkTree:
    work = WorkTree(tmp_path / "work")
    work.commit("first")
    work.git("tag", "v1")
    work.commit("second")
    return work


@pytest.fixture
def source(work: WorkTree, tmp_path: Path) -> Iterator[Backend]:
    bare_clone(work.path, tmp_path / "served" / "app.git")
    with backend(tmp_path / "served") as served:
        yield served


def test_bundle_import_and_export_round_trip_the_refs(
    api: Api, client: quorepo.Client, work: WorkTree, path: str, tmp_path: Path
) -> None:
    file = tmp_path / "all.bundle"
    work.git("bundle", "create", "--quiet", str(file), "--all")
    assert client.imports.from_bundle(path, file).counter == 1
    assert refs_of(api.under_test.url(path)) == refs_of(str(work.path))
    out = tmp_path / "out.bundle"
    out.write_bytes(b"".join(client.repositories.bundle(path)))
    git("bundle", "verify", str(out), cwd=work.path)
    client.imports.from_bundle(f"{path}-copy", out.read_bytes())
    assert refs_of(api.under_test.url(f"{path}-copy")) == refs_of(str(work.path))
    with pytest.raises(errors.AlreadyExists):
        client.imports.from_bundle(path, file)
    with pytest.raises(errors.InvalidArgument, match="not a git bundle"):
        client.imports.from_bundle(f"{path}-bad", b"something else\n")
    part = b"".join(client.repositories.bundle(path, ["refs/heads/main"], exclusions=["v1"]))
    assert b"\n-" in part[:200]


async def test_import_of_a_missing_bundle_file_raises_file_not_found_without_retrying(
    client: quorepo.Client, endpoint: str, path: str, tmp_path: Path
) -> None:
    """It was taken for one of the network, and repeated for an hour."""
    with pytest.raises(FileNotFoundError):
        client.imports.from_bundle(path, tmp_path / "typo.bundle", timeout_s=2)
    async with quorepo.aio.Client(endpoint, token=TOKEN) as other:
        with pytest.raises(FileNotFoundError):
            await other.imports.from_bundle(path, tmp_path / "typo.bundle", timeout_s=2)
    assert not client.repositories.exists(path)


def test_an_import_is_begun_and_waited_for(
    api: Api, client: quorepo.Client, source: Backend, path: str
) -> None:
    request_id = str(new_request_uuid())
    begun = client.imports.start(path, source.url("app.git"), request_id=request_id)
    assert (begun.path, begun.request_id) == (path, request_id)
    done = client.imports.wait(begun.name)
    assert done.state == "done"
    assert done.revision is not None
    assert done.objects > 0
    assert done.end_time is not None
    assert client.imports.get(begun.name) == done
    assert done in client.imports.list()
    assert client.imports.cancel(begun.name) == done, "it was over"
    assert refs_of(api.under_test.url(path)) == refs_of(source.url("app.git"))
    assert client.refs.exists(path, "refs/tags/v1")


def test_import_of_a_missing_or_unsupported_source_raises_an_error(
    client: quorepo.Client, source: Backend, path: str
) -> None:
    begun = client.imports.start(path, source.url("none.git"))
    with pytest.raises(errors.SourceFailed) as raised:
        client.imports.wait(begun.name)
    assert (raised.value.conclusion, raised.value.request_id) == ("rejected", begun.request_id)
    failed = client.imports.get(begun.name)
    assert (failed.state, failed.error_message) == ("failed", str(raised.value))
    with pytest.raises(errors.InvalidArgument):
        client.imports.start(path, "ssh://somewhere/app.git")
    with pytest.raises(errors.NotFound):
        client.imports.get(f"n2/00000000/{new_request_uuid()}")


@pytest.mark.parametrize(
    ("state", "reason", "kind", "conclusion"),
    [
        ("STATE_CANCELLED", "", errors.ApiError, "rejected"),
        ("STATE_FAILED", "OUTCOME_UNKNOWN", errors.OutcomeUnknown, "unknown"),
        ("STATE_UNSPECIFIED", "", errors.OutcomeUnknown, "unknown"),
    ],
)
def test_wait_raises_unless_the_import_succeeds(
    client, monkeypatch, state, reason, kind, conclusion
):
    answer = import_pb2.WaitOperationResponse(operation={"state": state, "error_reason": reason})
    monkeypatch.setattr(client.imports, "_ask", lambda _: answer)
    with pytest.raises(errors.ApiError) as raised:
        client.imports.wait("n1/00000000/1")
    assert (type(raised.value), raised.value.conclusion) == (kind, conclusion)


def test_waiting_for_an_unknown_import_reports_an_unknown_outcome(client: quorepo.Client) -> None:
    with pytest.raises(errors.NotFound) as raised:
        client.imports.wait(f"n2/00000000/{new_request_uuid()}")
    assert raised.value.conclusion == "unknown"


async def test_asynchronous_client_starts_an_import_and_waits_for_it(
    endpoint: str, source: Backend, path: str
) -> None:
    async with quorepo.aio.Client(endpoint, token=TOKEN) as client:
        begun = await client.imports.start(path, source.url("app.git"))
        assert (await client.imports.wait(begun.name)).state == "done"


def test_import_is_found_although_only_one_of_two_endpoints_knows_it(
    api: Api, endpoint: str, source: Backend, path: str, tmp_path: Path
) -> None:
    """It is known to one node; the other one says NOT_FOUND."""
    with serving_api(tmp_path / "other" / "data") as other:
        endpoints = [other.under_test.edge.config.listen.grpc, endpoint]
        with (
            quorepo.Client(endpoint, token=TOKEN) as one,
            quorepo.Client(endpoints, token=TOKEN) as both,
        ):
            name = one.imports.start(path, source.url("app.git")).name
            assert [both.imports.wait(name).state for _ in range(4)] == ["done"] * 4


def test_imports_are_listed_in_pages(client: quorepo.Client, source: Backend, path: str) -> None:
    for name in ("a", "b"):
        client.imports.wait(client.imports.start(f"{path}/{name}", source.url("app.git")).name)
    first = next(client.imports.pages(page_size=1))
    (rest,) = client.imports.pages(first.next_token)
    assert [*first.items, *rest.items] == client.imports.list()
