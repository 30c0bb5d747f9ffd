"""Calls that hang take a bounded number of threads, and are named."""

import os
import threading

import pytest
from support.waiting import PATIENCE_S, eventually

from quorepo.cluster.peer.certificates import read_private
from quorepo.storage.errors import Unavailable
from quorepo.storage.processes import external_calls
from quorepo.storage.processes.external_calls import (
    DNS,
    DaemonThreads,
    ExternalCall,
    stalled,
    waiting_for,
)


@pytest.fixture(autouse=True)
def _stalls_at_once(monkeypatch):
    monkeypatch.setattr(external_calls, "STALLED_S", -1.0)
    monkeypatch.setattr(external_calls, "_remembered_until", {})


async def test_callers_share_one_hung_call_which_is_reported_until_it_returns():
    answers, runs = threading.Event(), []

    def read():
        runs.append(None)
        with waiting_for("/mount/key"):
            answers.wait(PATIENCE_S)
        return len(runs)

    call = ExternalCall("key_file", read)
    for _ in range(200):
        with pytest.raises(Unavailable, match="timed out reading key_file"):
            await call.run(0.01)
    eventually(lambda: "/mount/key" in stalled())

    answers.set()
    assert [await call.run(), await call.run()] == [1, 2]
    assert "/mount/key" not in stalled()


def test_dns_is_still_reported_as_stalled_after_a_lookup_timed_out():
    with pytest.raises(TimeoutError), waiting_for(DNS):
        raise TimeoutError
    assert DNS in stalled()


def test_thread_pool_stays_within_its_size_and_its_threads_exit_after_shutdown():
    pool, answers = DaemonThreads(2, "limited"), threading.Event()
    calls = [pool.submit(answers.wait, PATIENCE_S) for _ in range(5)]
    threads = [one for one in threading.enumerate() if one.name == "limited"]
    assert [one.daemon for one in threads] == [True, True]

    pool.shutdown()
    answers.set()
    assert all(call.result(PATIENCE_S) for call in calls)
    eventually(lambda: not any(one.is_alive() for one in threads))


async def test_hung_read_of_a_file_is_retried_and_succeeds_once_the_file_is_replaced(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(external_calls, "_FIRST_RETRY_S", 0.01)
    path, pipe, repaired = tmp_path / "tokens", tmp_path / "pipe", tmp_path / "repaired"
    os.mkfifo(pipe, 0o600)
    os.link(pipe, path)
    repaired.touch(0o600)
    repaired.write_text("new")

    call = ExternalCall("tokens_file", lambda: read_private(path, "tokens_file"))
    call.start()
    with pipe.open("wb"):  # returns once the reader has opened it
        assert str(path) in stalled()
        repaired.replace(path)
        assert await call.run(PATIENCE_S) == b"new"
        assert str(path) not in stalled()
