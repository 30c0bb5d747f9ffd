"""The most that each row may cost, as a multiple of its peer's cost."""

import re
from typing import NamedTuple

from bench.suite.rows import MEAN


class Limit(NamedTuple):
    """`allowance`, in the row's unit, covers fixed costs and noise. A goal has none, except on the
    small history. The other limits only keep a row from getting worse."""

    pattern: str
    ratio: float
    allowance: float = 0
    is_goal: bool = False


# The first match counts.
_LIMITS = (
    Limit(f"^{MEAN}$", 0.8, 5, is_goal=True),
    Limit("^API: (log in topological order|count of commits)$", 1, 5, is_goal=True),
    Limit(
        "^API: (changed paths|all files|log by author|diff of a release|folder with|bundle)",
        1.5, 20, is_goal=True,
    ),
    Limit("^API: (merge|rebase|commit 500 files)", 1.5, 20, is_goal=True),
    Limit("^event stream", 3, is_goal=True),
    Limit("^command: repo list, beside grpcio", 1.5, is_goal=True),
    Limit("^Python: 1,000 commits", 3, is_goal=True),
    Limit("after quorepo login", 3, is_goal=True),
    Limit("^export$", 1.2, 1000, is_goal=True),
    Limit("^API", 2, 20),
    Limit("peak memory", 6, 100),
    Limit("bytes$", 1.3, 14),
    Limit("after a first push", 6, 1000),
    Limit("first push|four first|^import", 1.4, 400),
    Limit("^(HTTPS|SSH)", 1, 5),
    Limit("^uncached fetch", 3, 20),
    Limit("^maintenance", 4, 500),
    Limit("^page", 1.5, 20),
    Limit("^LFS over SSH", 3, 100),
    Limit("^LFS over HTTPS", 1.5, 100),
    Limit("small history, beside the floor", 80),
    Limit("KiB, beside the floor", 25),
    Limit("beside the floor", 3.5, 30),
    Limit("^three nodes: a push of", 1, 10),
    Limit("open git cat-file", 120),
    Limit("^three nodes", 2, 2),
    Limit("^command: --help", 2),
    Limit("file get|quorepo transfer", 14.5),
    Limit("^command", 18.5),
    Limit("^Python: import", 1.85),
    Limit("^Python", 1.5, 0.1),
    Limit("^webhook", 1.5, 1),
    Limit("start, beside etcd|minute, beside Gitea", 90),
    Limit("beside etcd", 12),
    Limit("^node: start", 6),
    Limit("^node: idle memory", 2),
    Limit("^restore of one", 1.5, 1000),
    Limit("backup|restore|joins", 3, 1500),
)  # fmt: skip


def limit_of(name):
    """Returns the `Limit` of a row that has a peer."""
    return next(limit for limit in _LIMITS if re.search(limit.pattern, name))


def is_over(row):
    if row.ratio is None:
        return False
    limit = limit_of(row.name)
    allowance = 0 if limit.is_goal and row.history != "small" else limit.allowance
    return row.ratio > limit.ratio + allowance / row.theirs
