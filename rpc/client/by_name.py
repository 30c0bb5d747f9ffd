"""Converts protobuf messages to dataclasses by matching the names of their fields.

`codecs.py` converts the types whose shape differs from the API's.
"""

import dataclasses
import functools
import typing
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

_Reader = Callable[[Any], Any]
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def from_message[Kind](kind: type[Kind], message: Message, /, **given: Any) -> Kind:
    """Builds the dataclass `kind` from the message's fields of the same names, and from `given`.

    A repeated field becomes a tuple, an enumeration the last part of its name in lowercase, and a
    message that is not set None where the field allows it.
    """
    convert = _compile(typing.cast(Any, kind), message.DESCRIPTOR, tuple(given))
    made: Kind = convert(message, **given)
    return made


def converter[Kind](kind: type[Kind], descriptor: Any, *given: str) -> Callable[..., Kind]:
    """Returns a function that builds the dataclass `kind` from the same-named fields of one
    protobuf message type, as `from_message` does.

    It saves a lookup for each row of the longest listings.
    """
    return _compile(typing.cast(Any, kind), descriptor, given)


def utc_time(message: Timestamp) -> datetime:
    """Converts a timestamp as `ToDatetime(UTC)` does, but several times faster."""
    return _EPOCH + timedelta(0, message.seconds, message.nanos // 1000)


@functools.cache
def _compile(kind: Any, descriptor: Any, given: tuple[str, ...]) -> Callable[..., Any]:
    """Generates a converter's code, as `dataclasses` does, because a listing has thousands of rows.

    A frozen class's `__init__` would take as long as all the rest. So the code fills an object of
    a mutable class with the same slots, and then changes its class.
    """
    assert not hasattr(kind, "__post_init__")
    assert set(given) <= set(kind.__slots__)
    mutable = type(kind.__name__, (), {"__slots__": kind.__slots__})
    names: dict[str, Any] = {"_mutable": mutable, "_kind": kind}

    lines = [f"def convert(_message, {', '.join(given)}):", "_made = _mutable()"]
    for name, hint in typing.get_type_hints(kind).items():
        value = name
        if name not in given:
            value = f"_message.{name}"
            is_optional = type(None) in typing.get_args(hint)
            present = typing.get_args(hint)[0] if is_optional else hint
            if read := _reader(present, descriptor.fields_by_name[name]):
                names[f"_read_{name}"] = read
                value = f"_read_{name}({value})"
            if is_optional:
                value += f" if _message.HasField({name!r}) else None"
        lines.append(f"_made.{name} = {value}")
    lines += ["_made.__class__ = _kind", "return _made"]

    exec("\n    ".join(lines), names)  # noqa: S102 - made only of the names of fields
    convert: Callable[..., Any] = names["convert"]
    return convert


def _reader(hint: Any, field: Any) -> _Reader | None:
    """Returns the function that converts a field's value; None if the value needs none."""
    if typing.get_origin(hint) is tuple:
        item: Any = typing.get_args(hint)[0]
        if dataclasses.is_dataclass(item):
            return lambda values: tuple(
                [from_message(typing.cast(Any, item), one) for one in values]
            )
        return lambda values: tuple(values[:])  # a slice is faster than an iterator
    if hint is datetime:
        return utc_time
    if dataclasses.is_dataclass(hint):
        return functools.partial(from_message, typing.cast(Any, hint))
    if field.enum_type is not None:
        return functools.partial(_word, field.enum_type)
    return None


@functools.cache
def _word(enum: Any, number: int) -> str:
    """Returns an enum value's short name: "running" for MEMBERSHIP_CHANGE_STATE_RUNNING."""
    prefix = enum.values_by_number[0].name.removesuffix("UNSPECIFIED")
    known = enum.values_by_number.get(number)
    return "" if known is None else known.name.removeprefix(prefix).lower()
