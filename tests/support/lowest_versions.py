"""Prints the requirements of `make test-lowest`: each dependency of pyproject.toml pinned to its
lower bound, the test tools and the build backend. `make lock` resolves them into a lock file.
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


def requirements():
    project = tomllib.loads(PYPROJECT.read_text(encoding="utf-8"))["project"]
    tools = project["optional-dependencies"]["dev"]
    needed = [tool for tool in tools if tool.startswith(("pytest", "hypothesis", "setuptools"))]
    return [*map(lowest, project["dependencies"]), *needed]


if __name__ == "__main__":
    print(*requirements(), sep="\n")
