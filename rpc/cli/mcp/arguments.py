"""Simplifies the tools' JSON schemas for MCP hosts, and normalizes the arguments of tool calls."""

import json
import re
from typing import Any


def plain_schema(schema: dict[str, Any], definitions: dict[str, Any]) -> dict[str, Any]:
    """Simplifies a tool's JSON schema: removes `$ref`, `anyOf` and empty `enum` values, which some
    MCP hosts reject.
    """
    if "anyOf" in schema:
        (only,) = (one for one in schema["anyOf"] if one.get("type") != "null")
        schema = only | schema
    if "$ref" in schema:
        schema = definitions[schema["$ref"].rpartition("/")[2]] | schema
    kept = ("type", "description", "required", "default", "minimum", "maximum")
    plain = {key: schema[key] for key in kept if schema.get(key) not in (None, "")}
    if "enum" in schema:
        plain["enum"] = [choice for choice in schema["enum"] if choice]
    if "items" in schema:
        plain["items"] = plain_schema(schema["items"], definitions)
    if "properties" in schema:
        parts = schema["properties"].items()
        plain["properties"] = {name: plain_schema(part, definitions) for name, part in parts}
    return plain


def normalized(arguments: dict[str, Any]) -> dict[str, Any]:
    """Returns an MCP tool call's arguments without null or empty ones that mean "default", and with
    a leading `/` or `./` stripped from paths.
    """
    given = {name: value for name, value in arguments.items() if value is not None}
    # An empty expected_oid is not among these: it says that the branch must not exist.
    for name in ("revision", "request_id", "paths", "resolutions"):
        if given.get(name) == "":
            del given[name]
    if "path" in given:
        given["path"] = _from_root(given["path"])
    paths = given.get("paths")
    if isinstance(paths, str):
        try:
            paths = json.loads(paths) if paths.startswith("[") else [paths]
        except ValueError:  # a name such as [id].tsx
            paths = [paths]
    if isinstance(paths, list):
        paths = [_from_root(path) for path in paths]
        given["paths"] = [] if "" in paths else paths
    return given


def _from_root(path: object) -> object:
    return re.sub(r"^(?:\.?/|\.$)+", "", path) if isinstance(path, str) else path
