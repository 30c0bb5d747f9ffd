"""The command, restores, the client and MCP work on a simulated Windows and macOS."""

import os
import subprocess
import sys

import pytest
from support.edge import TOKEN
from support.suites import ROOT

LAPTOP = ROOT / "tests/support/laptop"


def tour(platform, *arguments):
    variables = {"PYTHONPATH": str(LAPTOP), "SIMULATED_PLATFORM": platform, "QUOREPO_TOKEN": TOKEN}
    command = [sys.executable, LAPTOP / "tour.py", *arguments]
    subprocess.run(command, env=os.environ | variables, check=True)


@pytest.mark.parametrize("platform", ["win32", pytest.param("darwin", marks=pytest.mark.slow)])
def test_commands_work_on_windows_and_macos_except_those_that_run_on_a_node(
    site, work, path, platform
):
    work.commit("too large for the log", {"file": os.urandom(150_000)})
    site.push(work, path)
    site.moment()
    tour(platform, site.api.under_test.edge.config.listen.grpc, site.folder, path)


@pytest.mark.slow
def test_simulated_windows_smoke_test_runs_without_a_cluster():
    tour("win32")
