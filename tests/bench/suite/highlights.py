"""The rows that the README's table and the chart show.

A label or a condition may name the {large} or the {small} history, and the row's {peer}.
"""

from bench.suite.rows import API, MEAN

_CLONE = "HTTPS: repeated clone"
_AGENTS = "three nodes: pushes of 32 agents to one repository"
_FETCH = "uncached fetch of 1,000 commits"
_FIRST_FETCH = "fetch of 300 commits after a first push, time"
_MAINTENANCE = "maintenance for 1,000 pushes"

FAILOVER = "from kill -9 of the leader to the next push, median time"

# A label, the row's name, and its conditions.
README_ROWS = (
    ("CPU of a repeated clone of {large}", _CLONE, "one node; {peer} has no response cache"),
    (
        "pushes per second to one repository",
        _AGENTS,
        "three nodes; 32 clients with their own branches; {peer}",
    ),
    (
        "the same, with a repository for each client",
        "three nodes: pushes of 32 agents to a repository each",
        "three nodes; {peer}",
    ),
    ("time of a lone small push", "three nodes: a lone push, time", "three nodes; {peer}"),
    ("CPU of that push", "three nodes: a lone push", "all three nodes together; {peer}"),
    ("CPU of an API call on {large}", MEAN, "the geometric mean of all kinds of call; {peer}"),
    ("CPU of an uncached fetch of 1,000 commits of {large}", _FETCH, "one node; {peer}"),
    ("time of a fetch right after its first push", _FIRST_FETCH, "one node; {peer}"),
    ("CPU of maintenance for 1,000 pushes", _MAINTENANCE, "one node; git runs only `gc --auto`"),
)

# The row's name for each label.
BARS = {
    "Repeated clone of {large} (CPU)": _CLONE,
    "First push of {large} (CPU)": "first push",
    "Fetch right after a first push (time)": _FIRST_FETCH,
    "Uncached fetch of 1,000 commits of {large} (CPU)": _FETCH,
    "Uncached fetch of {small}, after single pushes (CPU)": f"{_FETCH} that came one by one",
    "Maintenance for 1,000 pushes (CPU)": _MAINTENANCE,
    "Three nodes: pushes of 32 agents": _AGENTS,
    "Three nodes: a lone push (time)": "three nodes: a lone push, time",
    "Three nodes: a lone push (CPU)": "three nodes: a lone push",
    "Three nodes: commit a file by the API (time)": "three nodes: commit a file, time",
    "Three nodes: read a commit by the API (time)": "three nodes: read a commit, time",
    "API: mean of all calls, beside {peer} (CPU)": MEAN,
    "API: blame of busy files (CPU)": f"{API}blame, busy files",
    "API: merge (CPU)": f"{API}merge",
    "API: rebase of 20 commits (CPU)": f"{API}rebase 20 commits",
    "API: all files of a commit (CPU)": f"{API}all files of a commit",
    "API: log of 1,000 commits (CPU)": f"{API}log of 1,000 commits",
    "Export of {large} (CPU)": "export",
}
