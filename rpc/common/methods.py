"""Describes the public API's gRPC methods, from the options in their protos (`options.proto`)."""

import dataclasses
import functools
import importlib
import pkgutil
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.message import Message

import quorepo.v1
from quorepo.rpc.common.option_levels import newest_option, path_at
from quorepo.v1 import options_pb2

# A response has this header only if the request has it too, because gRPC's own retry policies do
# not retry a call that has received headers.
WARNING_HEADER = "quorepo-warning"
PACKAGE = "quorepo.v1"
_COPY_TIMEOUT_S = 3600.0


@dataclasses.dataclass(frozen=True, slots=True)
class Method:
    """Describes one gRPC method of the public API: its message types and how it behaves.

    `path` is `/quorepo.v1.SERVICE/METHOD`, as on the wire. `request` and `response` are the message
    classes. `repeatable` means that repeating a call with the same request id is harmless.
    `CallFacts` in `options.proto` explains the other fields that describe behavior.
    """

    descriptor: MethodDescriptor
    path: str
    request: Any
    response: Any
    changes: bool
    changes_repository: bool
    quick: bool
    repeatable: bool
    timeout_s: float | None
    endless: bool
    while_unready: bool
    audited_as_read: bool
    action: str
    moves: tuple[str, ...]

    @property
    def name(self) -> str:
        """The method's name in the form SERVICE/METHOD."""
        return self.path.removeprefix(f"/{PACKAGE}.")

    def path_for(self, request: Message) -> str:
        """Returns the gRPC path to send `request` to, with a level suffix if it sets a newer field,
        so that older nodes refuse the call instead of ignoring the field.
        """
        return path_at(self.path, newest_option(request)[0])


def described(descriptor: MethodDescriptor) -> Method:
    """Builds a Method from its protobuf descriptor.

    Raises:
        ValueError: the proto lacks a required option.
    """
    options: Any = descriptor.GetOptions()
    facts = options.Extensions[options_pb2.call]
    if not (facts.effect and facts.HasField("quick") and options.HasField("idempotency_level")):
        raise ValueError(
            f"{descriptor.full_name} must state `option (call) = {{effect: ..., quick: ...}}` and "
            "`option idempotency_level`: see protos/quorepo/v1/options.proto"
        )
    changes = facts.effect != options_pb2.EFFECT_NONE
    return Method(
        descriptor=descriptor,
        path=f"/{descriptor.containing_service.full_name}/{descriptor.name}",
        request=message_factory.GetMessageClass(descriptor.input_type),
        response=message_factory.GetMessageClass(descriptor.output_type),
        changes=changes,
        changes_repository=facts.effect == options_pb2.EFFECT_REPOSITORY,
        quick=facts.quick,
        repeatable=options.idempotency_level != descriptor_pb2.MethodOptions.IDEMPOTENCY_UNKNOWN,
        timeout_s=facts.timeout_s or None,
        endless=facts.endless,
        while_unready=facts.while_unready,
        audited_as_read=facts.audited_as_read if facts.HasField("audited_as_read") else not changes,
        action=facts.action or descriptor.name,
        moves=tuple(facts.moves),
    )


@functools.cache
def method_named(path: str) -> Method:
    """Returns the method with the path `/quorepo.v1.SERVICE/METHOD`.

    Its messages must be imported.
    """
    name = path.removeprefix("/").replace("/", ".")
    return described(descriptor_pool.Default().FindMethodByName(name))


def method_for_request(request: object) -> Method | None:
    """Returns the method that takes this request; None if it is no request of the API."""
    method = _method_for_type(request.DESCRIPTOR) if isinstance(request, Message) else None
    if method and getattr(getattr(request, "fork_target", None), "separate", False):
        # This option copies a repository, which takes longer than a client's usual timeout.
        return dataclasses.replace(method, timeout_s=_COPY_TIMEOUT_S)
    return method


@functools.cache
def _method_for_type(message: Any) -> Method | None:
    if message.file.package != PACKAGE:
        return None
    for service in message.file.services_by_name.values():
        for method in service.methods:
            if method.input_type is message:
                return described(method)
    return None


def all_services() -> list[ServiceDescriptor]:
    """Returns all services of the API. Imports all its messages."""
    names = sorted(module.name for module in pkgutil.iter_modules(quorepo.v1.__path__))
    files = (importlib.import_module(f"{PACKAGE}.{n}") for n in names if n.endswith("_pb2"))
    return [service for file in files for service in file.DESCRIPTOR.services_by_name.values()]


def all_methods() -> list[Method]:
    """Returns all methods of the API, in the order of their protos."""
    return [described(method) for service in all_services() for method in service.methods]
