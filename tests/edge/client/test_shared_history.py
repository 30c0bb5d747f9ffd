"""Transactions that share a log entry each keep their event, their record and their asker."""

import itertools

import pytest
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import serving_api
from support.state.state_log import transaction

import quorepo
from quorepo.cluster.state.lookups import callers, history
from quorepo.cluster.state.machine.shared_entries import share_entry
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.events import event_stream
from quorepo.rpc.edge.events.event_cursors import Cursor, LogPosition

APP = "team/app"
ENTRIES = (["a", "bcd", "e"], ["f", "g"])  # each letter is a tag, and each word a transaction
WORDS = [word for entry in ENTRIES for word in entry]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A push and the ENTRIES. The actor of each transaction is its word."""
    folder = tmp_path_factory.mktemp("shared")
    work = WorkTree(folder / "work")
    oid = bytes.fromhex(work.commit("first"))
    with serving_api(folder / "data") as api:
        node = api.under_test
        work.git("push", node.url(APP), "main")
        key = node.core.commands[-1].transaction.repository_id

        async def propose(words):
            members = [node.edge.base.origins.new(word).command() for word in words]
            for one in members:
                tags = [f"refs/tags/{letter}".encode() for letter in one.actor]
                updates = (log_pb2.RefUpdate(name=name, new_oid=oid) for name in tags)
                one.transaction.CopyFrom(transaction(*updates, repository_id=key))
            await node.core.propose(1, share_entry([(one, False) for one in members]), 10)

        for words in ENTRIES:
            node.do(propose(words))
        yield node


@pytest.fixture
def client(node):
    with quorepo.Client(node.edge.config.listen.grpc, token=TOKEN) as client:
        yield client


def events(client, count, cursor=b""):
    stream = client.events.watch(cursor=cursor, from_beginning=True, timeout_s=30)
    return list(itertools.islice(stream, count))


def test_watch_resumes_from_every_cursor_inside_a_batched_log_entry(client, monkeypatch):
    monkeypatch.setattr(event_stream, "PAGE", 2)
    monkeypatch.setattr(event_stream, "_CHANGES_PER_MESSAGE", 2)
    seen = events(client, 8)
    told = ["".join(chr(change.name[-1]) for change in one.ref_changes) for one in seen[2:]]
    assert told == ["a", "bc", "d", "e", "f", "g"]
    assert [one.revision.counter for one in seen] == [0, 1, 2, 3, 3, 4, 5, 6]
    for number, event in enumerate(seen[:-1], 1):
        assert events(client, len(seen) - number, event.cursor) == seen[number:]
    assert seen[5].cursor == Cursor(LogPosition(seen[2].index)).packed()


def test_audit_pages_cover_every_transaction_of_a_batched_log_entry(client, monkeypatch):
    monkeypatch.setattr(history, "_BATCH_ROWS", 2)
    for size in (1, 2, 100):
        pages = client.audit.pages(APP, kinds=["change"], page_size=size)
        users = [one.user for page in pages for one in page.records if one.action == "update"]
        assert users == ["admin", *WORDS]


def test_each_transaction_of_a_batched_log_entry_stores_its_own_actor(node):
    for member in node.core.commands[-1].shared_entry.members:
        asked = member.command.request_id
        kept = node.edge.replica.states.reader(1).read(
            lambda state, a=asked: callers.stored_results(state, [a])
        )
        assert [one.actor for one in kept] == [member.command.actor]
