"""Validates arguments with a fixed set of values, such as a consistency, before a call is made."""

from collections.abc import Iterable, Mapping
from typing import get_args

from quorepo.rpc.client.errors import InvalidArgument
from quorepo.rpc.client.literals import Consistency, FileActionKind
from quorepo.rpc.client.types import FileAction

_CONSISTENCIES = get_args(Consistency)
_ACTION_KINDS = get_args(FileActionKind)
_FILE_MODES = (0o100644, 0o100755, 0o120000, 0o160000)


def choice[Value](what: str, values: Mapping[str, Value], asked: str) -> Value:
    """Looks up the caller's string `asked` for the argument `what` in `values`.

    Raises InvalidArgument.
    """
    if asked not in values:
        raise InvalidArgument.unsent(_none_of(what, asked, values))
    return values[asked]


def check_not_emptied(what: str, values: object, default: str) -> None:
    """Raises InvalidArgument if the argument `what` is an empty list, because the server would
    treat that as an omitted argument, whose meaning `default` describes.

    A filter that found nothing must not mean everything. `()` is the argument's default, and
    passes.
    """
    if values is not None and not values and values != ():
        raise InvalidArgument.unsent(f"{what} is empty: leave it out for {default}")


def check_consistency(asked: str) -> None:
    """Raises InvalidArgument for an unknown consistency."""
    if asked not in _CONSISTENCIES:
        raise InvalidArgument.unsent(_none_of("consistency", asked, _CONSISTENCIES))


def check_action(action: FileAction) -> None:
    """Raises InvalidArgument if a commit's file change has an unknown kind or file mode."""
    if action.kind not in _ACTION_KINDS:
        text = _none_of("kind", action.kind, _ACTION_KINDS)
        raise InvalidArgument.unsent(f"{action.path!r}: {text}")
    if action.mode and action.mode not in _FILE_MODES:
        known = ", ".join(oct(mode) for mode in _FILE_MODES)
        raise InvalidArgument.unsent(f"{action.path!r}: mode {oct(action.mode)} is none of {known}")


def _none_of(what: str, asked: str, words: Iterable[str]) -> str:
    return f"{what} {asked!r} is none of {', '.join(repr(word) for word in words if word)}"
