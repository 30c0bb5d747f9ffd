"""How the Raft thread sleeps and is woken."""

import select
import socket
import threading
import time
from collections.abc import Iterator

import pytest

from quorepo.cluster.raft.host import Inbox


class Frames:
    """A connection whose bytes are work for the thread that reads them."""

    events = select.EPOLLIN

    def __init__(self, inbox: Inbox) -> None:
        self._inbox = inbox
        self._own, self.peer = socket.socketpair()
        self.done = False
        self.taken: list[bytes] = []

    def fileno(self) -> int:
        return self._own.fileno()

    def ready(self) -> None:
        self._inbox.post(self.taken.append, self._own.recv(100))

    def stop(self) -> None:
        self.done = True
        self._own.close()
        self.peer.close()


@pytest.fixture
def inbox() -> Iterator[Inbox]:
    inbox = Inbox()
    inbox.open()
    yield inbox
    inbox.end()


def test_incoming_frame_wakes_the_raft_thread_only_once(inbox: Inbox) -> None:
    """It rang its own bell for every frame, and took a step for nothing after the one for that."""
    frames = Frames(inbox)
    inbox.serve(frames)
    inbox.take()
    frames.peer.send(b"frame")
    assert inbox.wait(60)
    inbox.take()
    assert frames.taken == [b"frame"]
    assert list(inbox._served().wait(0)) == []


def test_work_posted_by_another_thread_wakes_the_thread_that_waits_on_the_inbox(
    inbox: Inbox,
) -> None:
    taken: list[int] = []

    def post() -> None:
        while not inbox._waiting:
            time.sleep(0.001)
        inbox.post(taken.append, 1)

    other = threading.Thread(target=post)
    other.start()
    assert inbox.wait(3600)  # longer than a test may take
    other.join()
    inbox.take()
    assert taken == [1]


def test_wait_returns_false_after_stop(inbox: Inbox) -> None:
    inbox.stop()
    assert not inbox.wait(60)
