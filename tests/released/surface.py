"""What a program offers to scripts and applications, as one JSON document on standard output.

Run as a script by a released program and by ours, so it imports nothing of these tests, and of the
program only what users have: the package `quorepo` and the tree of its commands.
"""

import dataclasses
import inspect
import json
import re
from collections.abc import Callable, Iterator
from typing import Any

import click

_ENDPOINT = "127.0.0.1:1"  # a client connects when it is first used
_MANY = 9  # arguments, where a command takes any number


def commands(command: click.Command, name: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Each command with what it takes."""
    options = [one for one in command.params if isinstance(one, click.Option)]
    arguments = [one for one in command.params if isinstance(one, click.Argument)]
    fewest = sum(abs(one.nargs) for one in arguments if one.required)
    most = _MANY if any(one.nargs < 0 for one in arguments) else sum(a.nargs for a in arguments)
    yield (
        name,
        {
            "options": {
                spelling: {
                    "values": 0 if one.is_flag or one.count else one.nargs,
                    "repeated": True if one.multiple else None,
                    "choices": list(getattr(one.type, "choices", [])) or "any",
                }
                for one in options
                for spelling in (*one.opts, *one.secondary_opts)
            },
            "number of arguments": list(range(fewest, most + 1)),
            "needs": [one.opts[0] for one in options if one.required],
        },
    )
    if isinstance(command, click.Group):
        context = click.Context(command)
        for child in command.list_commands(context):
            found = command.get_command(context, child)
            assert found is not None
            yield from commands(found, f"{name} {child}")


def call(function: Callable[..., Any]) -> dict[str, Any]:
    """How it may be called: `by_position` in their order."""
    parameters = inspect.signature(function).parameters.values()
    return {
        "by_position": [p.name for p in parameters if p.kind is p.POSITIONAL_OR_KEYWORD],
        "by_name": {p.name: {} for p in parameters if p.kind is not p.POSITIONAL_ONLY},
        "needs": [
            p.name
            for p in parameters
            if p.default is p.empty and p.kind not in (p.VAR_KEYWORD, p.VAR_POSITIONAL)
        ],
    }


def described(value: Any, *, is_made_by_users: bool = True) -> dict[str, Any]:
    """A class, or an object with the methods and the objects that it has."""
    kind = value if inspect.isclass(value) else type(value)
    names = {name for name in dir(value) if not name.startswith("_")}
    if dataclasses.is_dataclass(kind):
        names |= {field.name for field in dataclasses.fields(kind)}
    members: dict[str, Any] = {}
    for name in sorted(names):
        member = getattr(value, name, None)  # a field without a default is in no class
        if inspect.isroutine(member) and callable(member):  # any descriptor counts as a routine
            if is_ours(member):
                members[name] = call(member)
        else:
            members[name] = described(member) if is_ours(type(member)) else {}
    return {
        "call": call(kind) if is_made_by_users and inspect.isclass(value) else {},
        "caught as": [one.__name__ for one in kind.__mro__ if issubclass(one, Exception)],
        "members": members,
    }


def is_ours(thing: Any) -> bool:
    """Python's own methods are no promise of quorepo."""
    return (getattr(thing, "__module__", None) or "").startswith("quorepo")


def taken_by(client: Any) -> str:
    """The types of all parameters of its methods, as they are written."""
    return " ".join(
        str(parameter.annotation)
        for part, service in inspect.getmembers(client)
        if not part.startswith("__")
        for _name, method in inspect.getmembers(service, inspect.ismethod)
        for parameter in inspect.signature(method).parameters.values()
    )


def surface() -> dict[str, Any]:
    """Everything, by what users call it."""
    import quorepo
    import quorepo.aio
    from quorepo.rpc.cli.main import EXIT_CODES, root

    client = quorepo.Client(_ENDPOINT, token="none")
    python = {
        "quorepo.Client": described(quorepo.Client),
        "quorepo.aio.Client": described(quorepo.aio.Client),
        "a client": described(client),
        "an asynchronous client": described(quorepo.aio.Client(_ENDPOINT, token="none")),
    }
    taken = taken_by(client)
    for module in (quorepo.types, quorepo.errors):
        for name in module.__all__:
            # No method takes an error, but the tests of applications raise them.
            is_taken = name == "ApiError" or re.search(rf"\b{name}\b", taken) is not None
            known = described(getattr(module, name), is_made_by_users=is_taken)
            python[f"{module.__name__}.{name}"] = known
    return {
        "commands": dict(commands(root, "quorepo")),
        "exit codes": [str(code) for code in EXIT_CODES],
        "python": python,
    }


if __name__ == "__main__":
    print(json.dumps(surface(), indent=1))
