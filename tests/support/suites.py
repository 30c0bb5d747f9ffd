"""The suites of tests/suites.toml.

As a program it prints the parts of a full run. It uses the standard library alone, because it runs
before anything is installed.
"""

import functools
import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
_TABLE = tomllib.loads((ROOT / "tests/suites.toml").read_text(encoding="utf-8"))
SUITES: dict[str, list[str]] = _TABLE["suites"]
RERUNS: dict[str, list[str]] = _TABLE["reruns"]
SELECTIONS: dict[str, list[str]] = _TABLE["selections"]
PATTERNS = SUITES | SELECTIONS | RERUNS  # all that `--suites` takes


@functools.cache
def rows_for(file):
    """Returns (name, pattern, start of a test's name) for each pattern that matches a file.

    `file` is relative to tests/.
    """
    rows = []
    for name, patterns in PATTERNS.items():
        for pattern in patterns:
            start, _, test = pattern.partition("::")
            if file.startswith(start):
                rows.append((name, pattern, test))
    if sum(name in SUITES for name, _, _ in rows) != 1:
        raise LookupError(f"tests/{file} must be in exactly one suite of tests/suites.toml")
    return rows


def suites_of(file, test):
    """Returns all names that select a test, each with its pattern."""
    return {name: pattern for name, pattern, start in rows_for(file) if _begins(test, start)}


def _begins(test, start):
    return re.match(re.escape(start).replace(r"\*", ".*"), test) is not None


def suites_in(file):
    """Returns all names that select a test of the file."""
    return {name for name, _, _ in rows_for(file)}


if __name__ == "__main__":
    print(*SUITES, *RERUNS)
