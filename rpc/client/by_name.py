"""Converts protobuf messages to dataclasses by matching the names of their fields.

Must not know any message. `codecs.py` converts the types whose shape differs from the API's.
"""

from __future__ import annotations

import dataclasses
import functools
import operator
import typing
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

from google.protobuf.message import Message

_Reader = Callable[[Any], Any]


def taken[Kind](kind: type[Kind], message: Message, /, **given: Any) -> Kind:
    """Builds a `kind` from the message's fields of the same names, and from `given`.

    A repeated field becomes a tuple, an enumeration the last part of its name in lowercase, and a
    message that is not set None where the field allows it.
    """
    readers = _readers(typing.cast(Any, kind), message.DESCRIPTOR, tuple(given))
    return kind(**{name: read(message) for name, read in readers}, **given)


@functools.cache
def _readers(kind: Any, descriptor: Any, given: tuple[str, ...]) -> list[tuple[str, _Reader]]:
    """Returns a converter for each field. It is cached, because a listing has thousands of rows."""
    hints = typing.get_type_hints(kind)
    fields = descriptor.fields_by_name
    return [(name, _reader(hints[name], fields[name])) for name in hints if name not in given]


def _reader(hint: Any, field: Any) -> _Reader:
    value = operator.attrgetter(field.name)
    arguments: tuple[Any, ...] = typing.get_args(hint)
    if typing.get_origin(hint) is tuple:
        if dataclasses.is_dataclass(arguments[0]):
            return lambda message: tuple(taken(arguments[0], one) for one in value(message))
        return lambda message: tuple(value(message))
    if type(None) in arguments:
        read = _reader(arguments[0], field)
        return lambda message: read(message) if message.HasField(field.name) else None
    if hint is datetime:
        return lambda message: value(message).ToDatetime(UTC)
    if dataclasses.is_dataclass(hint):
        return lambda message: taken(typing.cast(type[Any], hint), value(message))
    if field.enum_type is not None:
        return lambda message: _word(field.enum_type, value(message))
    return value


def _word(enum: Any, number: int) -> str:
    """Returns an enum value's short name: "running" for MEMBERSHIP_CHANGE_STATE_RUNNING."""
    prefix = enum.values_by_number[0].name.removesuffix("UNSPECIFIED")
    known = enum.values_by_number.get(number)
    return "" if known is None else known.name.removeprefix(prefix).lower()
