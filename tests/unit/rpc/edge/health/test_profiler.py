"""A profile accounts for CPU time that has no samples."""

import os
import subprocess
import sys

import pytest

from quorepo.rpc.edge.health import profiler
from quorepo.storage.processes.sampler import FIFO_NAME, FOLDER_VARIABLE

_BUSY = "print(flush=True)\nwhile True: pass"
_SAMPLED = (
    "from quorepo.storage.processes.sampler import start_profiler_thread\n"
    f"start_profiler_thread('worker')\n{_BUSY}"
)


@pytest.mark.parametrize(
    ("program", "stacks_max", "expected"),
    [(_SAMPLED, 100, "<module>"), (_SAMPLED, 0, "(rare stacks)"), (_BUSY, 100, "(no samples)")],
    ids=["sampled", "too many stacks", "silent"],
)
async def test_profile_includes_a_busy_worker_process(
    tmp_path_factory, monkeypatch, program, stacks_max, expected
):
    folder = tmp_path_factory.mktemp("p")
    os.mkfifo(folder / FIFO_NAME)
    monkeypatch.setenv(FOLDER_VARIABLE, str(folder))
    monkeypatch.setattr(profiler, "_STACKS_MAX", stacks_max)
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as worker:  # noqa: ASYNC220
        try:
            worker.stdout.readline()
            for _ in range(20):  # a full machine may give the worker no time
                answer = await profiler.Profiler("n1", str(folder)).take(0.3)
                (process,) = (each for each in answer.processes if each.pid == worker.pid)
                top = [answer.frames[stack.frames[-1]].function for stack in process.stacks[:1]]
                if top == [expected]:
                    break
        finally:
            worker.kill()
    assert (process.name, top) == ("worker", [expected])
    assert process.cpu_s == pytest.approx(sum(stack.cpu_s for stack in process.stacks))
