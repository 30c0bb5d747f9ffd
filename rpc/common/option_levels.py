"""Makes older nodes refuse a request with a newer field, instead of ignoring the field.

A node drops fields and headers that it does not know, but it refuses an unknown method. So a
request that sets a field with `[(level) = N]` goes to `METHODAtLevelN`, which only nodes of that
level serve.
"""

import functools
from collections.abc import Iterator
from typing import Any

from google.protobuf.message import Message

from quorepo.v1 import options_pb2

OPTION_LEVEL_MIN = 13  # earlier options take the place of a required field instead


def path_at(path: str, level: int) -> str:
    """Appends the suffix `AtLevelN` to a gRPC method's path, so that only nodes of that feature
    level or higher serve it; level 0 adds nothing.
    """
    return f"{path}AtLevel{level}" if level else path


def paths_up_to(path: str, level: int) -> list[str]:
    """Returns a gRPC method's plain path, and its variant with the suffix `AtLevelN` for each
    feature level up to `level`.
    """
    return [path_at(path, one) for one in (0, *range(OPTION_LEVEL_MIN, level + 1))]


def newest_option(request: Message) -> tuple[int, str]:
    """Returns the highest feature level that any field set in `request` requires of a node, and
    that field's name.

    The level is 0 if no such field states one.
    """
    return max(_options(request), default=(0, ""))


def _options(message: Any) -> Iterator[tuple[int, str]]:
    if not has_levels(message.DESCRIPTOR):  # spares most requests the walk
        return
    for field, value in message.ListFields():
        if level := _level_of(field):
            yield level, field.name
        if field.message_type is None or not has_levels(field.message_type):
            continue
        is_map = field.message_type.GetOptions().map_entry
        for inner in [value] if isinstance(value, Message) else value.values() if is_map else value:
            yield from _options(inner)


@functools.cache
def has_levels(message_type: Any) -> bool:
    """Returns whether a protobuf message type has a field, at any depth, that only nodes of a
    minimum feature level understand.
    """
    types = [message_type]
    for field in (field for one in types for field in one.fields):
        if _level_of(field):
            return True
        if field.message_type is not None and field.message_type not in types:
            types.append(field.message_type)
    return False


def _level_of(field: Any) -> int:
    return int(field.GetOptions().Extensions[options_pb2.level])
