"""How a node's process ends: exit codes, and the last line that says why."""

import errno
import os
import subprocess
import sys

import pytest

from quorepo.rpc.edge.request.failures import exit_immediately
from quorepo.storage.errors import ConfigError, FatalError
from quorepo.storage.processes.process import PARENT_VARIABLE, run_process


def raising(error: BaseException) -> int:
    def main() -> int:
        raise error

    return run_process("quorepo test", main)


def test_each_kind_of_failure_maps_to_its_exit_code(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_process("quorepo test", lambda: None) == 0
    assert run_process("quorepo test", lambda: 5) == 5
    assert raising(ConfigError("wrong", next_step="correct it")) == 78
    assert raising(FatalError("disk gone", exit_code=FatalError.EXIT_IO_ERROR)) == 74
    assert raising(OSError(errno.EADDRINUSE, "address in use")) == 78
    assert raising(OSError(errno.EACCES, "denied", "/data")) == 74
    assert raising(OSError(errno.ENOSPC, "full")) == 73
    lines = capsys.readouterr().err.splitlines()
    assert lines[0] == "quorepo test: wrong; correct it"
    assert lines[1] == "quorepo test: disk gone"
    assert "stop what listens there" in lines[2]


@pytest.mark.parametrize("number", [errno.EIO, errno.EROFS, errno.EBADMSG])
def test_disk_failure_exits_with_the_io_error_code(number: int) -> None:
    """Whoever met the error: a restart would read lost pages back as if they were there."""
    error = OSError(number, "disk")
    assert raising(error) == FatalError.EXIT_IO_ERROR == FatalError.exit_code_of(error)
    assert FatalError.exit_code_of(ConnectionResetError("peer")) == FatalError.EXIT_BUG


def test_unexpected_error_propagates_with_its_traceback() -> None:
    with pytest.raises(OSError, match="unexpected"):
        raising(OSError(errno.EBADF, "unexpected"))


def test_a_child_may_open_as_many_files_as_the_system_lets_it() -> None:
    code = (
        "import resource as r; from quorepo.storage.processes.process import run_child; "
        "print(run_child('test', lambda: r.getrlimit(r.RLIMIT_NOFILE)[0] - 999))"
    )
    shell = f'ulimit -S -n 100; ulimit -H -n 1000; exec {sys.executable} -c "{code}"'
    result = subprocess.run(["bash", "-c", shell], capture_output=True, text=True, check=True)
    assert result.stdout == "1\n"


def test_idle_child_collects_reference_cycles() -> None:
    code = """
import gc, sys, threading, weakref
from quorepo.storage.processes import garbage, process
class Buffer: ...
def main():
    buffer, freed = Buffer(), threading.Event()
    buffer.cycle = buffer
    weakref.finalize(buffer, freed.set)
    gc.collect()  # it is old now, as that of a long request
    del buffer
    return not freed.wait(60)
garbage._PAUSE_S_MIN, garbage._CPU_SHARE_MAX = 0.01, 1
sys.exit(process.run_child("test", main))
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def test_collector_that_paused_for_the_imports_runs_again_after_them() -> None:
    code = """
import gc
from quorepo.storage.processes.garbage import freeze_imports
gc.disable()
freeze_imports()
assert gc.isenabled()
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def test_child_exits_at_once_if_its_parent_already_died() -> None:
    code = "from quorepo.storage.processes.process import die_with_parent as d; d(); print('alive')"
    for parent, expected in ((str(os.getpid()), "alive\n"), ("1", "")):
        result = subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, PARENT_VARIABLE: parent},
            capture_output=True,
            text=True,
            check=True,
        )
        assert result.stdout == expected


def test_immediate_exit_on_a_fatal_error_logs_the_error_and_uses_its_exit_code(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    codes: list[int] = []
    monkeypatch.setattr("os._exit", codes.append)
    exit_immediately(FatalError("the disk failed", exit_code=FatalError.EXIT_IO_ERROR))
    assert codes == [FatalError.EXIT_IO_ERROR]
    assert "the disk failed" in caplog.text
