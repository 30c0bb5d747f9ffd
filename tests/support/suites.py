"""The suites of tests/suites.toml.

As a program it prints their names. It uses the standard library alone, because it runs before
anything is installed.
"""

import fnmatch
import functools
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
_TABLE = tomllib.loads((ROOT / "tests/suites.toml").read_text(encoding="utf-8"))
SUITES: dict[str, list[str]] = _TABLE["suites"]
PATTERNS = SUITES | {"sample": _TABLE["sample"]["tests"]}  # all that `--suites` takes


@functools.cache
def _rows_for(file):
    """The rows that may match a test of the file, as (suite, pattern, start of the test's name)."""
    rows, is_complete = [], False
    for suite, patterns in PATTERNS.items():
        for pattern in () if is_complete and suite in SUITES else patterns:
            files, _, test = pattern.partition("::")
            if fnmatch.fnmatch(file, f"{files}*"):
                rows.append((suite, pattern, test))
                is_complete |= suite in SUITES and not test
    if not is_complete:
        raise LookupError(f"tests/suites.toml has no suite for tests/{file}; add it to one")
    return rows


def suites_of(file, test):
    """Returns a test's suite, and `sample` if it is in that, each with the pattern that matches.

    `file` is relative to tests/.
    """
    own, *others = (row[:2] for row in _rows_for(file) if test.startswith(row[2]))
    return dict([own, *(row for row in others if row[0] == "sample" and own[0] != "first")])


def suites_in(file):
    """Returns the suites that have tests of the file."""
    return {suite for suite, _, _ in _rows_for(file)}


if __name__ == "__main__":
    print(*SUITES)
