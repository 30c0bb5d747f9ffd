"""A group that is paused for a snapshot: nothing of it is applied once `pause` has returned."""

import threading
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import pytest
from support.core_parts import apply_thread
from support.state.state_log import Log

from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.raft.interface import Entry
from quorepo.storage.disk.layout import GroupLayout

GROUP = 1


class SlowStore:
    """A StateStore whose batch ends when it may."""

    def __init__(self) -> None:
        self.begun, self.may_end = threading.Event(), threading.Event()
        self.applied: list[int] = []

    def deleted_among(self, repository_ids: Iterable[str]) -> Sequence[str]:
        return ()

    def removed_among(self, packs: Iterable[tuple[str, bytes]]) -> Sequence[tuple[str, bytes]]:
        return ()

    def apply_batch(self, entries: Sequence[Entry], _: object) -> list[None]:
        self.begun.set()
        assert self.may_end.wait(60)
        self.applied += [entry.index for entry in entries]
        return [None] * len(entries)


def test_pause_waits_for_the_running_batch_and_drops_queued_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever paused closes the store, and puts another state in its place."""
    log = Log(GROUP)
    log.noop()
    log.noop()
    store: Any = SlowStore()
    observer: Any = type("Observer", (), {"applied": lambda *_: None})()
    fatal: list[BaseException] = []
    layouts = {GROUP: GroupLayout(tmp_path, GROUP)}
    apply = apply_thread({GROUP: store}, layouts, fatal.append, observer, DurablePacks())
    apply.start(lambda *_: None)
    apply.submit(GROUP, log.entries[:1])
    assert store.begun.wait(60)
    apply.submit(GROUP, log.entries[1:])
    wait = apply._wake.wait

    def wait_for_the_batch(timeout_s=None) -> None:
        store.may_end.set()  # no sooner than somebody waits for it
        wait(timeout_s)

    monkeypatch.setattr(apply._wake, "wait", wait_for_the_batch)
    apply.pause(GROUP)
    applied_when_paused, queued = list(store.applied), len(apply._queues[GROUP])
    store.may_end.set()
    apply.stop()
    assert applied_when_paused == store.applied == [log.entries[0].index]
    assert queued == 0
    assert fatal == []
