"""Any method of the API called by its name, and what a call has changed on a node's disk."""

import contextlib
import dataclasses
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message_factory import GetMessageClass

from quorepo.cluster.state.lookups.history import transaction_page
from quorepo.cluster.state.reader import StateReader
from quorepo.storage.disk.layout import GroupLayout
from quorepo.v1 import import_pb2
from support.api.api_writes import all_methods
from support.demo import Demo

METHODS = {f"{m.containing_service.name}/{m.name}": m for m in all_methods()}
_STORAGE = 1


@dataclasses.dataclass(frozen=True, slots=True)
class Call:
    """A method and its request; of one that takes a stream all messages."""

    method: str
    request: Any


def takes_request_id(method: MethodDescriptor) -> bool:
    """Or its header does, or the requests that it has many of."""
    fields = method.input_type.fields_by_name
    inner: list[Any] = [fields[n].message_type for n in ("header", "requests") if n in fields]
    return any("request_id" in kind.fields_by_name for kind in (method.input_type, *inner))


def invoke(channel: grpc.Channel, token: str, call: Call, timeout_s: float = 60) -> Any:
    """The answer, or all messages of one; of an import its end. Raises grpc.RpcError."""
    method = METHODS[call.method]
    streams = (method.client_streaming, method.server_streaming)
    shape = "_".join("stream" if is_stream else "unary" for is_stream in streams)
    stub: Any = getattr(channel, shape)(
        f"/{method.containing_service.full_name}/{method.name}",
        request_serializer=lambda message: message.SerializeToString(),
        response_deserializer=GetMessageClass(method.output_type).FromString,
    )
    metadata = (("authorization", f"Bearer {token}"),)
    request = iter(call.request) if method.client_streaming else call.request
    answer: Any = stub(request, metadata=metadata, timeout=timeout_s)
    if method.server_streaming:
        return list(answer)
    if call.method != "ImportService/ImportRepository":
        return answer
    wait = import_pb2.WaitOperationRequest(name=answer.operation.name)
    return invoke(channel, token, Call("ImportService/WaitOperation", wait), timeout_s)


def call_at(demo: Demo, node: str, method: str, token: str = "", /, **fields: Any) -> Any:
    """The same at a node of a demo, with a request of these fields; by default as its admin."""
    request = GetMessageClass(METHODS[method].input_type)(**fields)
    with grpc.insecure_channel(demo.nodes[node].grpc) as channel:
        return invoke(channel, token or demo.token, Call(method, request))


@contextlib.contextmanager
def everything_allowed(directory: Path) -> Iterator[None]:
    """A demo that is started in `directory` within it imports from this machine, makes tokens."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("QUOREPO_IMPORTS__ALLOW_HTTP", "true")
        patch.setenv("QUOREPO_IMPORTS__ALLOW_PRIVATE", "true")
        patch.setenv("QUOREPO_CLUSTER__TLS__CA_KEY_FILE", str(directory / "secrets/ca.key"))
        yield


def changes(demo: Demo, node: str) -> int:
    """That the storage group of a node has had, but those of packs alone."""
    reader = StateReader(GroupLayout(demo.nodes[node].data_dir, _STORAGE))
    try:
        count, after = 0, 0
        while page := reader.read(partial(transaction_page, after_index=after, limit=500))[0]:
            count += sum(row.kind not in ("replace", "prune") for row in page)
            after = page[-1].log_index
        return count
    finally:
        reader.close()
