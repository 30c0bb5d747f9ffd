"""The sampler gives CPU time to the code that used it."""

import collections
import contextlib
import json
import os
import socket
import subprocess
import sys

from quorepo.storage.processes.sampler import FIFO_NAME, FOLDER_VARIABLE, SOCKET_NAME

_PROGRAM = """
import select, threading, time
from quorepo.storage.processes.sampler import start_profiler_thread

def burst(secret):
    until = time.thread_time() + 0.001
    while time.thread_time() < until:
        sum(range(200))

def rest():
    threading.Event().wait(0.002)

start_profiler_thread("test")
threading.Thread(target=threading.Event().wait, name="idle", daemon=True).start()
while not select.select([0], [], [], 0)[0]:
    burst("hunter" + "2")
    rest()
"""


def test_profiler_attributes_cpu_time_to_short_bursts_and_little_to_sleeping_code(tmp_path_factory):
    folder = tmp_path_factory.mktemp("s")
    os.mkfifo(folder / FIFO_NAME)
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(socket.socket(socket.AF_UNIX))
        server.bind(str(folder / SOCKET_NAME))
        server.listen()
        stack.enter_context(
            subprocess.Popen(
                [sys.executable, "-c", _PROGRAM],
                env={**os.environ, FOLDER_VARIABLE: str(folder)},
                stdin=subprocess.PIPE,
            )
        )
        connection = stack.enter_context(server.accept()[0])
        frames, used, has_enough = [], collections.Counter(), False
        for text in stack.enter_context(connection.makefile()):
            assert "hunter2" not in text
            line = json.loads(text)
            frames += line["frames"]
            for thread, numbers, used_ns in line["stacks"]:
                for name in (thread, *(frames[number][0] for number in numbers)):
                    used[name] += used_ns / 1e9
            if used["burst"] + used["rest"] > 0.6 and not has_enough:
                connection.shutdown(socket.SHUT_WR)
                has_enough = True
    assert line["is_last"]
    assert used["rest"] < used["burst"] / 2  # although the thread rests two thirds of the time
    assert used["idle"] < 0.01
