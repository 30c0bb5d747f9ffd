"""Calls of the public API as JSON, through the stubs of whichever program imports this."""

import importlib
import pkgutil

import grpc
from google.protobuf import descriptor_pool, json_format, message_factory

import quorepo.v1

_TIMEOUT_S = 240

for _module in pkgutil.iter_modules(quorepo.v1.__path__, "quorepo.v1."):
    if _module.name.endswith("_pb2"):
        importlib.import_module(_module.name)


def call(endpoint: str, token: str, method: str, request: dict, *, until=None) -> list[dict]:
    """Returns the responses of `Service/Method`, with every field that this program knows.

    A stream ends after the first response for which `until` is true.
    """
    name = f"quorepo.v1.{method}"
    described = descriptor_pool.Default().FindMethodByName(name.replace("/", "."))
    sent = json_format.ParseDict(request, message_factory.GetMessageClass(described.input_type)())
    response_type = message_factory.GetMessageClass(described.output_type)

    responses = []
    with grpc.insecure_channel(endpoint) as channel:
        # On the wire, a single response is a stream of one.
        stream = channel.unary_stream(f"/{name}", response_deserializer=response_type.FromString)
        metadata = [("authorization", f"Bearer {token}")]
        for response in stream(sent.SerializeToString(), _TIMEOUT_S, metadata):
            responses.append(
                json_format.MessageToDict(
                    response,
                    always_print_fields_with_no_presence=True,
                    preserving_proto_field_name=True,
                )
            )
            if until is not None and until(responses[-1]):
                break
    return responses
