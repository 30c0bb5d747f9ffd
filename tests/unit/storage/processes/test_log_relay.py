"""No writer waits for the reader of a node's log, and what matters still arrives."""

import os
import re
import socket
import subprocess
import sys

import pytest
from support.waiting import PATIENCE_S

LINES = 6000  # of 1 KB each: more than the backlog
PROGRAM = f"""
import logging, os, subprocess, sys, time
from pathlib import Path
from quorepo.storage.processes import log_relay, logs

def flood():
    for number in range({LINES}):
        logging.info("request %d %s", number, "x" * 1000)

log_relay._EXIT_WAIT_S = float(sys.argv[2])
logs.configure_logging("supervisor", form=sys.argv[1])
with log_relay.relayed_stderr(Path.cwd()):
    flood()
    subprocess.run(["sh", "-c", "echo a child crashed >&2"])
    flood()
    while not log_relay.dropped_lines():
        time.sleep(0.01)
    print("served", flush=True)
    logs.print_error("the last message")
"""


def start(folder, stderr, form="text", exit_wait_s=PATIENCE_S):
    return subprocess.Popen(
        [sys.executable, "-c", PROGRAM, form, str(exit_wait_s)], stdout=subprocess.PIPE,
        stderr=stderr, text=True, cwd=folder, env={**os.environ, "QUOREPO_RUNTIME_DIR": folder},
    )  # fmt: skip


@pytest.mark.parametrize("form", ["text", "json"])
def test_every_line_arrives_in_order_or_is_counted_as_dropped(tmp_path, form):
    with start(tmp_path, subprocess.PIPE, form) as process:
        assert process.stdout.readline() == "served\n"
        text = process.stderr.read()
    dropped = sum(map(int, re.findall(r'log lines dropped.*lines"?[=:](\d+)', text)))
    assert 0 < dropped == 2 * LINES - text.count("request ")
    before, after = text.split("a child crashed\n")
    for part in (before, after):
        numbers = list(map(int, re.findall(r"request (\d+)", part)))
        assert numbers == sorted(set(numbers))
    assert "the last message" in after


@pytest.mark.parametrize("kind", ["pipe", "socket"])
def test_log_reader_that_reads_only_after_the_node_exited_gets_the_last_messages(tmp_path, kind):
    ends = os.pipe() if kind == "pipe" else [one.detach() for one in socket.socketpair()]
    with start(tmp_path, ends[1], exit_wait_s=1) as process, open(ends[0]) as reader:
        os.close(ends[1])
        assert process.wait(PATIENCE_S) == 0
        assert re.search(r"a child crashed\n.*the last message\n", reader.read(), re.DOTALL)


def test_closed_log_reader_does_not_stop_the_node(tmp_path):
    with start(tmp_path, subprocess.PIPE) as process:
        process.stderr.close()
        assert process.wait(PATIENCE_S) == 0


CHILD_OF_STOPPED = f"""
import logging, os, signal, time
from quorepo.storage.processes import logs, pipes

logs.configure_logging("edge")
os.kill(os.getppid(), signal.SIGSTOP)
for number in range({LINES}):
    logging.info("request %d %s", number, "x" * 1000)
os.write(2, b"native output" + os.linesep.encode())
os.kill(os.getppid(), signal.SIGCONT)
while pipes.unread_bytes(2):
    time.sleep(0.01)
logging.info("continued")
"""
PARENT = f"""
import pathlib, subprocess, sys
from quorepo.storage.processes import log_relay, logs

log_relay._EXIT_WAIT_S = {PATIENCE_S}
logs.configure_logging("supervisor")
with log_relay.relayed_stderr(pathlib.Path.cwd()):
    subprocess.run([sys.executable, "-c", sys.argv[1]], check=True)
"""


def test_stopped_supervisor_blocks_no_child_and_dropped_lines_are_counted():
    argv = [sys.executable, "-c", PARENT, CHILD_OF_STOPPED]
    ended = subprocess.run(argv, capture_output=True, text=True, check=True, timeout=PATIENCE_S)
    dropped = sum(map(int, re.findall(r"log lines dropped.*lines=(\d+)", ended.stderr)))
    assert 0 < dropped == LINES - ended.stderr.count("request ")
    assert "native output\n" in ended.stderr
    assert "\0" not in ended.stderr
