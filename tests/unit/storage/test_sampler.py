"""The sampler gives CPU time to the code that used it."""

from __future__ import annotations

import collections
import contextlib
import json
import os
import socket
import subprocess
import sys

from quorepo.storage.sampler import FIFO_NAME, FOLDER_VARIABLE, SOCKET_NAME

_PROGRAM = """
import sys, threading, time
from quorepo.storage.sampler import offer_samples

def burst(secret):
    until = time.thread_time() + 0.001
    while time.thread_time() < until:
        sum(range(200))

def rest():
    threading.Event().wait(0.002)

offer_samples("test")
threading.Thread(target=threading.Event().wait, name="idle", daemon=True).start()
print(flush=True)
sys.stdin.readline()
for _ in range(400):
    burst("hunter" + "2")
    rest()
print(flush=True)
sys.stdin.readline()
print(sys.getswitchinterval(), flush=True)
"""


def test_short_bursts_are_seen_and_waiting_weighs_little(tmp_path_factory):
    folder = tmp_path_factory.mktemp("s")
    os.mkfifo(folder / FIFO_NAME)
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(socket.socket(socket.AF_UNIX))
        server.bind(str(folder / SOCKET_NAME))
        server.listen()
        program = stack.enter_context(
            subprocess.Popen(
                [sys.executable, "-u", "-c", _PROGRAM],
                env={**os.environ, FOLDER_VARIABLE: str(folder)},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                bufsize=0,
            )
        )
        connection = stack.enter_context(server.accept()[0])
        program.stdout.readline()
        program.stdin.write(b"\n")
        program.stdout.readline()
        connection.shutdown(socket.SHUT_WR)
        sent = stack.enter_context(connection.makefile()).read()
        assert program.communicate(b"\n")[0] == b"0.005\n"
    frames, used = [], collections.Counter()
    for line in map(json.loads, sent.splitlines()):
        frames += line["frames"]
        for thread, numbers, used_ns in line["stacks"]:
            for name in (thread, *(frames[number][0] for number in numbers)):
                used[name] += used_ns / 1e9
    assert used["burst"] > 0.25  # of 0.4 s
    assert used["rest"] < used["burst"] / 2
    assert used["idle"] < 0.01
    assert "hunter2" not in sent
