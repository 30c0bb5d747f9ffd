"""Watchers of a cluster's changes, and the history that its nodes have on disk to compare with."""

import collections
import contextlib
import dataclasses
import threading
from collections.abc import Iterable, Sequence
from functools import partial

import grpc

from quorepo.cluster.state.lookups.history import ref_changes, transaction_page
from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.state.rows import TransactionRow
from quorepo.storage.disk.layout import GroupLayout
from quorepo.v1 import event_pb2, event_pb2_grpc
from support.demo import Demo
from support.waiting import eventually

_STORAGE = 1
_LOST_S = 5.0  # a stream without a word for this long is broken off and begun again
_AGAIN_S = 0.1


@dataclasses.dataclass(frozen=True, slots=True)
class Change:
    """One ref change; an empty oid: created, or deleted."""

    index: int
    counter: int  # of the revision, which tells the transactions of one log entry apart
    repository_id: str
    name: bytes
    old_oid: str
    new_oid: str


class Watcher(threading.Thread):
    """Reads Watch of the given nodes, one at a time; goes on from its cursor when a stream breaks.

    `forgetful`: its cursor is that of the tenth event before, as of a client that keeps one now
    and then: what it has seen since comes again.
    """

    def __init__(self, demo: Demo, nodes: list[str], *, forgetful: bool = False) -> None:
        super().__init__(daemon=True)
        self._demo, self._nodes, self._forgetful = demo, nodes, forgetful
        self._stop_requested = threading.Event()
        self._call: grpc.Call | None = None
        self.events: list[event_pb2.Event] = []
        self.cursors: list[bytes] = []
        self.streams = 0
        self.wrong: list[str] = []  # what no stream may show

    def run(self) -> None:
        turn = 0
        while not self._stop_requested.is_set():
            node = self._nodes[turn % len(self._nodes)]
            turn += 1
            with contextlib.suppress(grpc.RpcError):
                self._read(node)
            self._stop_requested.wait(_AGAIN_S)

    def _read(self, node: str) -> None:
        kept = self.cursors[: max(0, len(self.cursors) - 10)] if self._forgetful else self.cursors
        request = event_pb2.WatchRequest(cursor=kept[-1] if kept else b"", from_beginning=True)
        metadata = (("authorization", f"Bearer {self._demo.token}"),)
        with grpc.insecure_channel(self._demo.nodes[node].grpc) as channel:
            stub = event_pb2_grpc.EventServiceStub(channel)
            call = self._call = stub.Watch(request, metadata=metadata, timeout=_LOST_S)
            last: dict[int, event_pb2.Event] = {}  # by group
            for message in call:
                if not message.HasField("event"):
                    continue
                self.streams += not last
                event, before = message.event, last.get(message.event.group)
                if before is not None and not _follows(event, before):
                    self.wrong.append(f"{node}: index {event.index} after {before.index}")
                last[event.group] = event
                self.events.append(message.event)
                self.cursors.append(message.cursor)

    def wait_for(self, index: int, counter: int = 0) -> None:
        """Returns once it has seen the log entry `index`, up to the revision `counter`."""
        eventually(
            lambda: any(
                e.group == _STORAGE and _place(e) >= (index, counter) for e in self.events[::-1]
            ),
            timeout_s=60,
            what=f"a watcher of {self._nodes} sees the log entry {index}",
        )

    def finish(self) -> None:
        self._stop_requested.set()
        if self._call is not None:
            self._call.cancel()
        self.join(60)

    def changes(self) -> list[Change]:
        """Each once, in the order in which they came first."""
        seen: dict[Change, None] = {}
        for event in self.events:
            for change in event.ref_changes:
                row = (*_place(event), event.repository_id, change.name)
                seen.setdefault(Change(*row, change.old_oid, change.new_oid))
        return list(seen)

    def refs(self) -> dict[str, dict[str, str]]:
        """The refs of each repository id, from nothing but the events: as a mirror keeps them."""
        refs: dict[str, dict[str, str]] = collections.defaultdict(dict)
        seen: set[tuple[object, bytes]] = set()  # events may come again
        for event in self.events:
            mine = refs[event.repository_id]
            if event.source_repository_id and (event.index, b"") not in seen:
                seen.add((event.index, b""))
                mine.update(refs[event.source_repository_id])
            for change in event.ref_changes:
                name, key = change.name.decode(), (_place(event), change.name)
                if key in seen:
                    continue
                seen.add(key)
                assert mine.pop(name, "") == change.old_oid, f"{name} at {event.index}"
                if change.new_oid:
                    mine[name] = change.new_oid
        return refs


def _place(event: event_pb2.Event) -> tuple[int, int]:
    return event.index, event.revision.counter


def _follows(event: event_pb2.Event, before: event_pb2.Event) -> bool:
    return _place(event) == _place(before) if before.continued else _place(event) > _place(before)


def check_watchers(demo: Demo, watchers: Sequence[Watcher]) -> None:
    """Ends them. All have seen the same: every change that the nodes have applied, in its order."""
    histories = {name: _history_of(demo, name) for name in demo.nodes}
    wanted = max(histories.values(), key=len)
    for watcher in watchers:
        watcher.wait_for(wanted[-1].index, wanted[-1].counter)
        watcher.finish()
        assert watcher.wrong == []
        assert watcher.changes() == wanted
    for name, history in histories.items():
        assert history == wanted[: len(history)], name


def _history_of(demo: Demo, node: str) -> list[Change]:
    """Every ref change that a node has applied, from its own file."""
    reader = StateReader(GroupLayout(demo.nodes[node].data_dir, _STORAGE))
    try:
        rows: list[TransactionRow] = []
        after = 0
        while page := reader.read(partial(transaction_page, after_index=after, limit=500))[0]:
            rows.extend(page)
            after = page[-1].log_index
        return list(_changes(reader, rows))
    finally:
        reader.close()


def _changes(reader: StateReader, rows: Iterable[TransactionRow]) -> Iterable[Change]:
    for row in rows:
        read = partial(ref_changes, repository_id=row.repository_id, counter=row.counter)
        for name, old, new in reader.read(read):
            oids = (old or b"").hex(), (new or b"").hex()
            yield Change(row.log_index, row.counter, row.repository_id, name, *oids)
