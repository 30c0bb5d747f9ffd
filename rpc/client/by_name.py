"""Messages as dataclasses whose fields have the names of the message's own.

Must not know any message. `codecs.py` converts the types whose shape differs from the API's.
"""

from __future__ import annotations

import dataclasses
import functools
import typing
from datetime import UTC, datetime
from typing import Any, TypeVar

from google.protobuf.message import Message

_Kind = TypeVar("_Kind")


def taken(kind: type[_Kind], message: Message) -> _Kind:
    """A `kind` of what the message has in the fields of the same names.

    What is repeated becomes a tuple, an enumeration the last part of its name in lowercase, and a
    message that is not set None where the field allows it.
    """
    hints = _hints(typing.cast(Any, kind))
    return kind(**{name: _value(hint, message, name) for name, hint in hints.items()})


@functools.cache
def _hints(kind: Any) -> dict[str, Any]:
    return typing.get_type_hints(kind)


def _value(hint: Any, message: Message, name: str) -> Any:
    value = getattr(message, name)
    arguments: tuple[Any, ...] = typing.get_args(hint)
    if typing.get_origin(hint) is tuple:
        plain = not dataclasses.is_dataclass(arguments[0])
        return tuple(one if plain else taken(arguments[0], one) for one in value)
    if type(None) in arguments:
        if not message.HasField(name):
            return None
        hint = arguments[0]
    if hint is datetime:
        return value.ToDatetime(UTC)
    if dataclasses.is_dataclass(hint):
        return taken(typing.cast(type[Any], hint), value)
    enum = message.DESCRIPTOR.fields_by_name[name].enum_type
    return value if enum is None else _word(enum, value)


def _word(enum: Any, number: int) -> str:
    """MEMBERSHIP_CHANGE_STATE_RUNNING of MembershipChangeState: running."""
    prefix = enum.values_by_number[0].name.removesuffix("UNSPECIFIED")
    known = enum.values_by_number.get(number)
    return "" if known is None else known.name.removeprefix(prefix).lower()
