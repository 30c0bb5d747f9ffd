"""Values with a unit, such as "14d" or "10GiB", for the keys whose names say seconds or bytes.

A number stays what the key's name says. Must not know any section.
"""

from __future__ import annotations

import re
from typing import Any

from quorepo.rpc.common.units import parse_bytes, parse_seconds, refuse_unclear_minutes

_TAKES_UNIT = re.compile(r"(^|_)(bytes|s)(_|$)")
_DELETES = re.compile("retention|grace")


def takes_unit(key: str) -> bool:
    """Whether the name of a key says that it is seconds or bytes."""
    return _TAKES_UNIT.search(key) is not None


def convert_units(table: dict[str, Any], prefix: str = "") -> dict[str, str]:
    """Replaces such values by numbers, in sections too. Returns why it could not, by dotted key."""
    problems: dict[str, str] = {}
    for key, value in table.items():
        if isinstance(value, dict):
            problems |= convert_units(value, f"{prefix}{key}.")
        elif isinstance(value, str) and takes_unit(key) and not _is_number(value):
            try:
                if _DELETES.search(key):
                    refuse_unclear_minutes(value)
                table[key] = parse_bytes(value) if "bytes" in key else parse_seconds(value)
            except ValueError as error:
                problems[f"{prefix}{key}"] = str(error)
    return problems


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True
