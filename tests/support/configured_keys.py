"""Finds the configuration keys that test files set, so that a new limit cannot lack a test."""

import ast
import re
from pathlib import Path

_TESTS = Path(__file__).parents[1]


def configured_keys(pattern: str) -> set[str]:
    """Returns the keys that the matching files below tests/ give a value.

    It accepts `key=1`, `{"key": 1}` and `"section.key=1"`. A comment, a message or a test of the
    default does not count: such a test would also pass if the key were ignored.
    """
    keys = set()
    for path in _TESTS.glob(pattern):
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.keyword(arg=str(key)):
                    keys.add(key)
                case ast.Dict():
                    keys.update(key.value for key in node.keys if isinstance(key, ast.Constant))
                case ast.Constant(value=str(text)):
                    keys.update(re.findall(r"^\w+\.(\w+)=", text))
    return keys
