"""Applies environment variables to a node's configuration, and reports where each value was set.

`QUOREPO_STORAGE__RESERVE_BYTES=0` is `[storage] reserve_bytes`, `QUOREPO_CLUSTER__TLS__CA_FILE` is
`[cluster.tls] ca_file`: two underscores stand between section and key, so the variables of the
command line (QUOREPO_TOKEN) are never taken for one. Lists and tables are written as in TOML.
"""

import re
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from pydantic import BaseModel

HIDDEN = "(hidden)"
_PREFIX, _SEPARATOR = "QUOREPO_", "__"
_SECRET_KEY = re.compile(r"(^|_)(token|secret|password|passphrase|key)$")
_USER_OF_URL = re.compile(r"(?<=://)[^/@\s]+@")


def apply_environment(data: dict[str, Any], environment: Mapping[str, str]) -> dict[str, str]:
    """Overrides values in a parsed configuration file with the environment's, in place.

    Returns:
        The variable of each dotted key that was overridden.
    """
    variables: dict[str, str] = {}
    for variable in sorted(environment):
        if not variable.startswith(_PREFIX) or _SEPARATOR not in variable:
            continue
        location = variable.removeprefix(_PREFIX).lower().split(_SEPARATOR)
        table = data
        for name in location[:-1]:
            inner = table.get(name)
            if not isinstance(inner, dict):
                inner = table[name] = {}
            table = inner
        table[location[-1]] = _value(environment[variable])
        variables[".".join(location)] = variable
    return variables


def _value(text: str) -> object:
    """Parses a variable's list or table as TOML; other text is left for the model to convert."""
    if text.startswith(("[", "{")):
        try:
            return tomllib.loads(f"value = {text}")["value"]
        except tomllib.TOMLDecodeError:
            return text  # an address: [::1]:7420
    return text


def effective(
    config: BaseModel, data: Mapping[str, Any], variables: Mapping[str, str]
) -> Iterator[dict[str, Any]]:
    """Yields every setting with its effective value and where that was set, with secrets masked.

    Args:
        data: the content of the file, the environment's values included.
        variables: what `apply_environment` returned.

    Yields:
        `key` (dotted), `value` and `origin`: file, default, derived (from other settings), or
        environment and the variable.
    """
    yield from _effective(config, data, variables, "")


def _effective(
    model: BaseModel, data: Mapping[str, Any], variables: Mapping[str, str], prefix: str
) -> Iterator[dict[str, Any]]:
    for name, field in type(model).model_fields.items():
        key, value = f"{prefix}{name}", getattr(model, name)
        given = data.get(name)
        if isinstance(value, BaseModel):
            inner = given if isinstance(given, Mapping) else {}
            yield from _effective(value, inner, variables, f"{key}.")
            continue
        if key in variables:
            origin = f"environment {variables[key]}"
        elif name in data:
            origin = "file"
        else:
            default = field.get_default(call_default_factory=False)
            plain = field.default_factory is None or not value
            origin = "default" if plain and (value == default or not value) else "derived"
        yield {"key": key, "value": mask_secrets(name, _plain(value)), "origin": origin}


def _plain(value: Any) -> Any:
    if isinstance(value, Path):
        return str(value)
    if isinstance(value, Mapping):
        return {str(key): _plain(inner) for key, inner in value.items()}
    if isinstance(value, (list, tuple)):
        return [_plain(inner) for inner in value]
    return value


def mask_secrets(key: str, value: Any) -> Any:
    """Returns the value with secrets masked, including the credentials in URLs."""
    if isinstance(value, dict):
        return {name: mask_secrets(name, inner) for name, inner in value.items()}
    if isinstance(value, list):
        return [mask_secrets(key, inner) for inner in value]
    if isinstance(value, str):
        if value and _SECRET_KEY.search(key):
            return HIDDEN
        return _USER_OF_URL.sub(f"{HIDDEN}@", value)
    return value
