"""No call and no background job pays for other tenants' repositories, users, webhooks or mirrors.

Two real nodes do the same, one with ten times as many tenants. The tests compare counted work.
"""

import contextlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.api.repository_calls import all_pages
from support.demo import free_base_port

from quorepo.rpc.common.methods import all_services

pytestmark = pytest.mark.system

TENANTS = 25, 250
# In steps. Reading one row for each tenant takes over 3,000 more steps on the large site.
SLACK = {"total": 1500, "on_loop": 1500, "batch": 800}

# These must read everything. They do so in batches, and not on an event loop.
READ_EVERYTHING = {
    "GetPathUsage of all",
    "core: scrub",
    "core: hourly search for lost packs",
    "core: hourly search for lost packs, first round",
    # Once in a process, and then they follow the changes.
    "GetUser, first call",
    "core: measure what is stored, first round",
    "core: sweep, first round",
    "edge: quotas, first round",
    "edge: retentions, first round",
    "edge: search for upkeep, first round",
}
# These do so in one statement, also not on an event loop.
ONE_STATEMENT = {
    "BackupNow",  # a base is a consistent copy of the state
    "core: check state 0",  # SQLite's integrity check
    "core: check state 1",
    "archiver: bases 0, first round",
    "archiver: bases 1, first round",
    "archiver: log 1, first round",  # compares all purges with the archive's notes
    "EnableTier",  # one log entry, once in a cluster's life
}


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[3])}
    with contextlib.ExitStack() as stack:
        running = {}
        for tenants in TENANTS:
            folder = tmp_path_factory.mktemp("site")
            command = ["-m", "support.nodes.counted_site", str(tenants), str(free_base_port(1))]
            log = stack.enter_context((folder / "output").open("w"))
            process = subprocess.Popen(
                [sys.executable, *command], cwd=folder, env=environment, stderr=log
            )
            running[folder] = stack.enter_context(process)
            stack.callback(process.kill)
        for folder, process in running.items():
            assert process.wait(600) == 0, (folder / "output").read_text()[-5000:]
    return [json.loads((folder / "work.json").read_text()) for folder in running]


def growing(sites, measure, exempt=()):
    """Returns both counts and the largest statement for each operation whose count has grown."""
    small, large = sites
    found = {}
    for name in large["work"].keys() - exempt:
        before, after = small["work"][name][measure], large["work"][name][measure]
        # A job that polls takes more rounds while its process gets less CPU.
        factor = 3 if name in large["running"] and measure != "batch" else 1.25
        if after > factor * before + SLACK[measure]:
            found[name] = before, after, large["work"][name]["largest"]
    return found


def test_work_per_call_does_not_grow_with_the_number_of_tenants(sites):
    """It is one test, because each of pytest's processes would build its own sites."""
    measured = {re.match(r"/?[\w-]*", name)[0] for name in sites[0]["work"]}
    calls = {call.name for service in all_services() for call in service.methods}
    listed = READ_EVERYTHING | ONE_STATEMENT
    faults = {
        "not measured; add it to counted_site.py": (calls | all_pages()) - measured,
        "reads the whole site": growing(sites, "total", listed),
        "has no bounded batches": growing(sites, "batch", ONE_STATEMENT),
        "holds an event loop": growing(sites, "on_loop"),
        "need not be listed": listed - growing(sites, "total").keys(),
    }
    assert not any(faults.values()), json.dumps(faults, indent=1, default=sorted)
