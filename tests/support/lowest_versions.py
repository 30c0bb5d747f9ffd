"""Prints the requirements of `make test-lowest`: each dependency of pyproject.toml pinned to its
lower bound, and the test tools.

The script runs before anything is installed, so it imports only the standard library.
"""

import re
import tomllib
from pathlib import Path

PYPROJECT = Path(__file__).parents[2] / "pyproject.toml"


def lowest(requirement):
    """`click>=8.1,<9` gives `click==8.1`. An environment marker stays."""
    found = re.fullmatch(r"([^<>=!~;]+)[^;]*?[>=~]=\s*([\w.]+)[^;]*(;.*)?", requirement)
    if found is None:
        raise ValueError(f"{requirement!r} has no lower bound")
    return found.expand(r"\1==\2\3")


if __name__ == "__main__":
    project = tomllib.loads(PYPROJECT.read_text(encoding="utf-8"))["project"]
    for requirement in project["dependencies"]:
        print(lowest(requirement))
    for tool in project["optional-dependencies"]["dev"]:
        if tool.startswith(("pytest", "hypothesis")):
            print(tool)
