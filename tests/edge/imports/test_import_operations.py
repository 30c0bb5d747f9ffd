"""The operation of an import: cancelled, asked for on other nodes, listed."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.grpc_api import Api, serving_api
from support.http_backend import Backend
from support.importing import begin, exists, hanging, imported

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.members.peer_channels import PeerChannels
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.v1 import cluster_pb2, import_pb2

PB = import_pb2
STATES = PB.LongRunningOperation.State


def test_a_cancelled_import_leaves_nothing_behind(api: Api, path: str, source: Backend) -> None:
    asked, proceed = hanging(source)
    try:
        operation = begin(api, path, source.url("app.git"))
        assert asked.wait(60)
        listed = api.call(api.imports.ListOperations, PB.ListOperationsRequest(page_size=1000))
        assert operation.name in [o.name for o in listed.operations]
        request = PB.CancelOperationRequest(name=operation.name)
        ended = api.call(api.imports.CancelOperation, request).operation
        assert ended.state == STATES.STATE_CANCELLED
        assert api.call(api.imports.CancelOperation, request).operation == ended
        assert not exists(api, path)
        assert api.under_test.uploads() == []
    finally:
        proceed.set()


@contextlib.contextmanager
def other_node(folder: Path, address: str) -> Iterator[Api]:
    """A node n2 to which n1 is registered at `address`; their logs are not one."""
    data_dir = folder / "data"
    with serving_api(data_dir, node={"name": "n2", "data_dir": data_dir}) as other:
        command = other.under_test.edge.base.origins.new("admin").command()
        row = log_pb2.RegisterNode(name="n1", replica_id="r1", grpc_address=address)
        command.register_node.CopyFrom(row)
        other.under_test.core.apply(0, command)
        yield other


def test_get_and_cancel_are_forwarded_to_the_node_that_runs_the_import(
    api: Api, path: str, source: Backend, tmp_path: Path
) -> None:
    """Progress, the wait for its end, and its cancellation; as the caller, not as the node."""
    asked, proceed = hanging(source)
    address = api.under_test.edge.config.listen.grpc
    try:
        begun = begin(api, path, source.url("app.git"))
        assert asked.wait(60)
        with other_node(tmp_path, address) as n2:
            ask = PB.GetOperationRequest(name=begun.name)
            found = n2.call(n2.imports.GetOperation, ask).operation
            assert (found.state, found.path) == (STATES.STATE_RUNNING, path)
            assert found.phase == "receiving"
            wait = PB.WaitOperationRequest(name=begun.name, timeout_s=0.01)
            waited = n2.call(n2.imports.WaitOperation, wait).operation
            assert waited.state == STATES.STATE_RUNNING
            of_this = cluster_pb2.GetStatusRequest(this_node_only=True)
            serving = api.call(api.cluster.GetStatus, of_this).nodes[0].serving
            assert (serving.imports_running, serving.imports_running_max) == (1, 2)
            cancel = PB.CancelOperationRequest(name=begun.name)
            stopped = n2.call(n2.imports.CancelOperation, cancel).operation
            assert stopped.state == STATES.STATE_CANCELLED
            refused = n2.refused(n2.imports.GetOperation, ask, token="nobody's")
            assert refused.code == "UNAUTHENTICATED"
    finally:
        proceed.set()
    assert not exists(api, path)


def test_operation_lookup_names_the_owning_node_if_that_is_unreachable(
    api: Api, tmp_path: Path
) -> None:
    request = PB.GetOperationRequest(name=f"n1/00000000/{new_request_uuid()}")
    with other_node(tmp_path, "127.0.0.1:1") as n2:
        refused = n2.refused(n2.imports.GetOperation, request)
        assert refused.code == "NOT_FOUND"
        assert "node n1 does not know it or does not answer" in refused.text
        assert "it has made nothing so far" in refused.text
        assert "ask node n1" in refused.info.metadata["next_step"]
        request.name = request.name.replace("n1", "n9", 1)
        assert "n9 is not a member" in n2.refused(n2.imports.GetOperation, request).text


def test_forwarded_query_is_not_forwarded_again(tmp_path: Path) -> None:
    """A registered address that leads to the wrong node, here to n2 itself, makes no loop."""
    request = PB.GetOperationRequest(name=f"n1/00000000/{new_request_uuid()}")
    with other_node(tmp_path, "127.0.0.1:1") as n2:
        row = log_pb2.RegisterNode(
            name="n1", replica_id="r1", grpc_address=n2.under_test.edge.config.listen.grpc
        )
        command = n2.under_test.edge.base.origins.new("admin").command()
        command.register_node.CopyFrom(row)
        n2.under_test.core.apply(0, command)
        assert n2.refused(n2.imports.GetOperation, request).code == "NOT_FOUND"


def test_token_is_not_forwarded_to_a_remote_node_without_tls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened: list[str] = []
    with other_node(tmp_path, "192.0.2.1:7421") as n2:
        monkeypatch.setattr(PeerChannels, "_channel", lambda _self, address: opened.append(address))
        request = PB.GetOperationRequest(name=f"n1/00000000/{new_request_uuid()}")
        assert n2.refused(n2.imports.GetOperation, request).code == "NOT_FOUND"
    assert opened == []


def test_operations_are_listed_page_by_page_and_forgotten_after_a_while(
    api: Api, path: str, source: Backend, monkeypatch
) -> None:
    for number in range(3):
        imported(api, f"{path}-{number}", source.url("app.git"))
    names: list[str] = []
    request = PB.ListOperationsRequest(page_size=2)
    while True:
        page = api.call(api.imports.ListOperations, request)
        names += [operation.name for operation in page.operations]
        if not page.next_page_token:
            break
        request.page_token = page.next_page_token
    assert len(names) == len(set(names)) >= 3
    monkeypatch.setattr("quorepo.rpc.features.imports.running._KEPT_MAX", 1)
    imported(api, f"{path}-last", source.url("app.git"))
    listed = api.call(api.imports.ListOperations, PB.ListOperationsRequest()).operations
    assert len(listed) <= 1
    monkeypatch.setattr("quorepo.rpc.features.imports.running._KEPT_S", 1e-9)
    assert not api.call(api.imports.ListOperations, PB.ListOperationsRequest()).operations
