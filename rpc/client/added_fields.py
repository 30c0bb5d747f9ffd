"""How a released data class gets another field without breaking the programs that use it."""

from __future__ import annotations

import dataclasses
from typing import Any, TypeVar

_Value = TypeVar("_Value")


def added(default: _Value) -> _Value:
    """Declares a dataclass field that a later release appended.

    `==` ignores it, so values that were equal stay equal.
    """
    return dataclasses.field(default=default, compare=False)


def with_added_fields(kind: type[_Value]) -> type[_Value]:
    """Gives the fields that a pickle lacks their defaults; Python would leave their slots empty."""

    def set_state(self: Any, state: list[Any]) -> None:
        for number, field in enumerate(dataclasses.fields(self)):
            value = state[number] if number < len(state) else field.default
            object.__setattr__(self, field.name, value)

    kind.__setstate__ = set_state  # type: ignore[attr-defined]
    return kind
