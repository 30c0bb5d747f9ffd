"""No entry point dumps a core. A node's other processes inherit that."""

import subprocess
import sys

import pytest

PROGRAM = """
import contextlib, pathlib, resource, runpy, sys

hard = resource.getrlimit(resource.RLIMIT_CORE)[1]
resource.setrlimit(resource.RLIMIT_CORE, (hard, hard))
dumped = pathlib.Path("/proc/self/coredump_filter")
dumped.write_text("0x33")

with contextlib.suppress(SystemExit):
    runpy.run_module(sys.argv.pop(1), run_name="__main__")
print(resource.getrlimit(resource.RLIMIT_CORE)[0], int(dumped.read_text(), 16))
"""


@pytest.mark.parametrize(
    "words", ["quorepo version", "quorepo.rpc.cli.login.git_helper login.json store"]
)
def test_an_entry_point_turns_core_dumps_off(words, tmp_path):
    argv = [sys.executable, "-c", PROGRAM, *words.split()]
    output = subprocess.check_output(argv, cwd=tmp_path, stdin=subprocess.DEVNULL, text=True)
    assert output.splitlines()[-1] == "0 0"
