"""What an import makes, once."""

import gc
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest
from dulwich.object_format import SHA1
from dulwich.pack import OFS_DELTA, PackData
from support.git import WorkTree, clone, git, refs_of
from support.grpc_api import Api
from support.http_backend import Backend, backend, bare_clone
from support.importing import begin, end_of, exists, failed, imported
from support.waiting import eventually

from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.features.imports.fetching import Source
from quorepo.rpc.features.imports.source_messages import Fetched
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.errors import QuorepoError
from quorepo.v1 import import_pb2

PB = import_pb2
STATES = PB.LongRunningOperation.State


def test_branches_tags_and_head_arrive_in_one_transaction(
    api: Api, source: Backend, history: WorkTree, path: str, tmp_path: Path
) -> None:
    before = len(api.under_test.core.commands)
    operation = imported(api, path, source.url("app.git"))
    kinds = [c.WhichOneof("kind") for c in api.under_test.core.commands[before:]]
    assert kinds == ["reserve_path", "transaction"]
    assert (operation.path, operation.revision.counter) == (path, 1)
    assert operation.objects == int(
        git("rev-list", "--objects", "--all", "--count", cwd=history.path).stdout
    )
    assert operation.bytes_done > 2**20
    assert operation.end_time.seconds >= operation.start_time.seconds > 0
    expected = refs_of(source.url("app.git"))
    hidden = expected.pop("refs/heads/hidden/one")
    assert hidden
    expected.pop("refs/pull/1/head")
    assert refs_of(api.under_test.url(path)) == expected
    target = clone(api.under_test.url(path), tmp_path / "clone")
    assert git("symbolic-ref", "HEAD", cwd=target).stdout == "refs/heads/trunk\n"


def test_sha256_is_imported_too(api: Api, path: str, tmp_path: Path) -> None:
    served = tmp_path / "served"
    work = WorkTree(tmp_path / "sha1")
    git("init", "--quiet", "--object-format=sha256", "--initial-branch=main", str(tmp_path / "w"))
    work.path = tmp_path / "w"
    work.commit("first")
    bare_clone(work.path, served / "long.git")
    with backend(served) as source:
        imported(api, path, source.url("long.git"))
        assert refs_of(api.under_test.url(path)) == refs_of(source.url("long.git"))


def test_corrupt_pack_from_the_source_fails_the_import(
    api: Api, path: str, source: Backend
) -> None:
    """The pack is checked as that of a push: here one byte of it was changed on its way."""
    pack = bytearray()

    def flip(handler: BaseHTTPRequestHandler) -> bool:
        if handler.command != "POST":
            return False
        write = handler.wfile.write

        def damaged(data: Any) -> int:
            at = bytes(data).find(b"PACK")
            if at >= 0 and not pack:  # one connection, one writer: it is wrapped twice
                pack[:] = data
                pack[at + 500] ^= 1
                return write(bytes(pack))
            return write(data)

        handler.wfile.write = damaged  # type: ignore[method-assign]
        return False

    source.instead = flip
    operation = failed(api, path, source.url("app.git"))
    assert pack
    assert operation.error_reason == "CORRUPT_PACK"


def test_retry_with_the_same_request_id_returns_the_same_operation(
    api: Api, path: str, source: Backend
) -> None:
    request_id = str(new_request_uuid())
    first = begin(api, path, source.url("app.git"), request_id)
    again = begin(api, path, source.url("app.git"), request_id)
    assert first.name == again.name
    assert first.request_id == request_id
    done = end_of(api, first)
    asked = len(source.seen)
    assert begin(api, path, source.url("app.git"), request_id).revision == done.revision
    assert len(source.seen) == asked
    other = api.refused(
        api.imports.ImportRepository,
        PB.ImportRepositoryRequest(path=path, url=source.url("app.git")),
    )
    assert other.code == "ALREADY_EXISTS"


def test_restarted_node_reports_finished_imports_as_done_and_others_as_not_found(
    api: Api, path: str, source: Backend
) -> None:
    """The name of another start of the node stands for one that this process never saw."""
    done = imported(api, path, source.url("app.git"))
    name = f"n1/00000000/{done.request_id}"
    found = api.call(api.imports.GetOperation, PB.GetOperationRequest(name=name)).operation
    assert (found.state, found.revision, found.path) == (
        STATES.STATE_DONE, done.revision, path,
    )  # fmt: skip
    for node, step in (("n1", "request_id"), ("n2", "ask node n2")):
        unknown = api.refused(
            api.imports.GetOperation,
            PB.GetOperationRequest(name=f"{node}/00000000/{new_request_uuid()}"),
        )
        assert unknown.code == "NOT_FOUND"
        assert step in unknown.info.metadata["next_step"]
        assert "made nothing" in unknown.text
    bad = api.refused(api.imports.GetOperation, PB.GetOperationRequest(name="n1/x"))
    assert bad.code == "INVALID_ARGUMENT"


def test_retry_with_the_same_request_id_resolves_an_unknown_outcome(
    api: Api, path: str, source: Backend
) -> None:
    request_id = str(new_request_uuid())
    api.under_test.core.answers_lost = 1
    operation = end_of(api, begin(api, path, source.url("app.git"), request_id))
    assert operation.state == STATES.STATE_FAILED
    assert operation.error_reason == "OUTCOME_UNKNOWN"
    assert imported(api, path, source.url("app.git"), request_id=request_id).revision.counter == 1


def test_unexpected_exception_fails_the_import_and_is_counted(
    api: Api, path: str, source: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    edge = api.under_test.edge
    errors = edge.base.metrics.errors.labels(QuorepoError.reason)
    before = errors._value.get()
    monkeypatch.setattr(edge.pools.workers, "run", lambda *_: 1 / 0)
    operation = end_of(api, begin(api, path, source.url("app.git")))
    assert operation.state == STATES.STATE_FAILED
    assert "internal error" in operation.error_message
    assert "see its log" in operation.error_message
    assert "division" not in operation.error_message
    assert errors._value.get() == before + 1
    assert not exists(api, path)


@pytest.mark.parametrize("answers_lost", [0, 1], ids=["done", "failed"])
def test_finished_import_frees_its_refs_and_credential_from_memory(api, path, source, answers_lost):
    def kept():
        gc.collect()
        kinds = Fetched, RefChange, Source
        return {id(one): one for one in gc.get_objects() if type(one) in kinds}

    before = kept()
    api.under_test.core.answers_lost = answers_lost

    operation = end_of(api, begin(api, path, source.url("app.git")))

    assert (operation.state == STATES.STATE_FAILED) == bool(answers_lost)
    eventually(lambda: kept().keys() <= before.keys(), timeout_s=20, what="freed memory")


def test_imported_pack_uses_offset_deltas(api, work, path, tmp_path):
    for end in (500, 501):
        work.commit("grow", {"numbers": str(list(range(end)))})
    bare_clone(work.path, tmp_path / "served/app.git")
    with backend(tmp_path / "served") as source:
        imported(api, path, source.url("app.git"))
    made = api.under_test.core.commands[-1].transaction
    layout = api.under_test.edge.replica.states.layout(1)
    pack, _index = layout.pack_paths(made.repository_id, made.packs_added[0].digest)
    with PackData(pack, object_format=SHA1) as data:
        assert OFS_DELTA in {one.pack_type_num for one in data.iter_unpacked()}


def test_a_credential_may_end_with_a_newline(api, source, path, monkeypatch):
    monkeypatch.setattr(source, "authorization", "Bearer secret")
    imported(api, path, source.url("app.git"), authorization="Bearer secret\r\n")
