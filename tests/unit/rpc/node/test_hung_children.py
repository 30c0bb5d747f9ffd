"""The supervisor replaces children that hang, and no others. Its checks run faster here."""

import asyncio
import contextlib
import dataclasses
import fcntl
import itertools
import os
import socket
import subprocess
import sys
from unittest import mock

import pytest
from support.demo import has_ended
from support.waiting import PATIENCE_S, eventually

from quorepo.rpc.node.supervisor import ChildSpec, RestartPolicy, Supervisor
from quorepo.storage.processes import hangs, heartbeat

PROGRAM = """
import ctypes, itertools, os, signal, sys, threading, time
from quorepo.storage.processes import heartbeat

def deadlock():
    threading.Event().wait()

def idle():
    while True:
        time.sleep(0.01)

def beside(work):
    def run():
        heartbeat.watch_this_thread()
        work()
    threading.Thread(target=run, name="apply").start()
    idle()

def start():
    heartbeat._send(heartbeat.BEAT)
    heartbeat.beat_on_thread()

heartbeat.WAKE_S = 0.01
heartbeat.connect_heartbeat()
is_first = not os.path.exists(sys.argv[1])
with open(sys.argv[1], "a") as file:
    print(os.getpid(), file=file)
exec(sys.argv[2] if is_first else "idle()")
"""
CHECKS = 10
LONG_C_CALL = "sum(itertools.repeat(0))"


@pytest.fixture(autouse=True)
def _quick_checks(monkeypatch, tmp_path):
    monkeypatch.setattr(hangs, "CHECK_INTERVAL_S", 0.03)
    monkeypatch.setattr(hangs, "_STALLED_CHECKS_MAX", CHECKS)
    monkeypatch.setenv("QUOREPO_RUNTIME_DIR", str(tmp_path))


async def until(condition):
    async with asyncio.timeout(PATIENCE_S):
        while not condition():
            await asyncio.sleep(0.01)


@contextlib.asynccontextmanager
async def supervised(folder, code, **options):
    """Yields a function that returns the ids of all runs of the child. The first runs `code`."""
    runs = folder / "runs"
    spec = ChildSpec("core", (sys.executable, "-c", PROGRAM, str(runs), code), **options)
    supervisor = Supervisor([spec], RestartPolicy(stop_timeout_s=1))
    running = asyncio.create_task(supervisor.run())
    try:
        await until(lambda: runs.exists() and runs.read_text())
        yield lambda: list(map(int, runs.read_text().split()))
    finally:
        supervisor.stop()
        assert await running == 0


@pytest.mark.parametrize(
    ("code", "why", "frame"),
    [
        ("os.kill(os.getpid(), signal.SIGSTOP)", "", ""),
        ("deadlock()", "main thread", "in deadlock"),
        ("beside(deadlock)", "apply thread", "in deadlock"),
        # PyDLL keeps the GIL during the call.
        (
            "threading.Thread(target=ctypes.PyDLL(None).pause).start(); idle()",
            "heartbeat",
            "in run",
        ),
        (LONG_C_CALL, "endless loop", "in <module>"),
    ],
)
async def test_a_hung_child_is_replaced_logged_and_counted(
    tmp_path, caplog, monkeypatch, code, why, frame
):
    if why == "heartbeat":  # under load, waiters for the GIL starve through shorter intervals
        monkeypatch.setattr(hangs, "CHECK_INTERVAL_S", 0.3)
    options = {"turn_cpu_s_max": 0.2} if code == LONG_C_CALL else {}
    async with supervised(tmp_path, f"start(); {code}", **options) as runs:
        await until(lambda: len(runs()) == 2)
        assert has_ended(runs()[0])

    logged = {k: v for one in caplog.records for k, v in getattr(one, "fields", {}).items()}
    assert why in logged["why"]
    assert frame in logged.get("stacks", "")
    assert hangs.hung_kills()["core"] == 1


@pytest.mark.parametrize(
    "code",
    [
        pytest.param("deadlock()", id="starting"),
        pytest.param("start(); beside(idle)", id="idle"),
        pytest.param(f"start(); beside(lambda: {LONG_C_CALL})", id="holding the GIL"),
        pytest.param(
            f"start(); threading.Timer(0.02, lambda: {LONG_C_CALL}).start(); deadlock()",
            id="waiting for a helper",
        ),
    ],
)
async def test_child_that_is_not_hung_is_not_killed(tmp_path, code):
    async with supervised(tmp_path, code):
        for _ in range(3 * CHECKS):
            await asyncio.sleep(hangs.CHECK_INTERVAL_S)
    assert hangs.hung_kills()["core"] == 0


@pytest.mark.parametrize("excuse", [{}, {"is_held": True}, {"is_runnable": True}])
def test_waiting_for_a_disk_or_a_cpu_is_no_hang(monkeypatch, excuse):
    thread = dataclasses.replace(hangs._Thread(False, False, sleeps=7, cpu_s=1), **excuse)
    monkeypatch.setattr(hangs, "_read_threads", lambda *_: {1: thread})
    detector = hangs.HangDetector(1)
    assert any(detector.check(missed_heartbeat=True) for _ in range(3 * CHECKS)) == (not excuse)


@pytest.mark.parametrize("excuse", [{}, {"is_held": True}, {"is_runnable": True}])
def test_a_watched_thread_that_waits_for_a_disk_or_a_cpu_is_no_hang(monkeypatch, excuse):
    """Unlike the main thread, it does not count as its own helper."""
    apply = dataclasses.replace(hangs._Thread(False, False, sleeps=7, cpu_s=1), **excuse)
    main = (hangs._Thread(False, False, sleeps, cpu_s=1) for sleeps in itertools.count(1))
    monkeypatch.setattr(hangs, "_read_threads", lambda *_: {1: next(main), 2: apply})
    detector = hangs.HangDetector(1)
    detector.watch(2, "apply")
    assert any(detector.check() for _ in range(3 * CHECKS)) == (not excuse)


def test_a_process_that_is_queued_for_a_file_lock_is_recognized(tmp_path):
    with (tmp_path / "slots").open("w") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)
        argv = [sys.executable, "-c", "import fcntl; fcntl.lockf(1, fcntl.LOCK_EX)"]
        waiter = subprocess.Popen(argv, stdout=file)
        eventually(lambda: hangs.waits_for_file_lock(waiter.pid))
        assert not hangs.waits_for_file_lock(os.getpid())
    assert waiter.wait(PATIENCE_S) == 0


def test_hang_detector_tells_whether_a_process_has_a_child_that_uses_cpu():
    with subprocess.Popen(["yes"], stdout=subprocess.DEVNULL) as child:
        try:
            eventually(lambda: hangs.has_busy_child(os.getpid()))
            assert not hangs.has_busy_child(child.pid)
        finally:
            child.kill()


def test_a_child_notices_a_hung_supervisor_and_never_waits_for_it(monkeypatch):
    reading, writing = os.pipe2(os.O_NONBLOCK)
    monkeypatch.setattr(heartbeat, "_pipes", [writing])
    with open(reading, "rb", 0) as supervisor, open(writing, "wb"):
        for _ in range(20_000):
            heartbeat._send(heartbeat.BEAT)
        assert heartbeat.is_supervisor_hung()
        supervisor.read()
        assert not heartbeat.is_supervisor_hung()


async def test_supervisor_keeps_feeding_the_systemd_watchdog_after_a_disk_error(monkeypatch):
    name = os.urandom(8).hex()
    monkeypatch.setenv("NOTIFY_SOCKET", f"@{name}")
    monkeypatch.setenv("WATCHDOG_USEC", "120000")
    reading, writing = os.pipe()
    watch = mock.Mock(reading=reading, writing=writing, settle=asyncio.Event.wait)
    supervisor = Supervisor([ChildSpec("core", ("sleep", "600"))], watch=watch)

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0{name}")
        manager.setblocking(False)
        os.write(writing, b"an error")
        running = asyncio.create_task(supervisor.run())
        async with asyncio.timeout(PATIENCE_S):
            heard = [await asyncio.get_running_loop().sock_recv(manager, 100) for _ in range(50)]
    supervisor.stop()
    code = await running
    os.close(reading)
    os.close(writing)

    assert code == 74
    assert heard[-1] == b"WATCHDOG_USEC=120000\nWATCHDOG=1"
    assert b"STOPPING" not in b"".join(heard)
