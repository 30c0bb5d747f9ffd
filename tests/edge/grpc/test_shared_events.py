"""Watchers share the reads of an event, but each gets exactly the events that it may see."""

import asyncio
import collections
import contextlib
import itertools
from types import SimpleNamespace

import grpc
import pytest
from support.access import add_user, create, delete, fork, rename
from support.edge import TOKEN
from support.waiting import PATIENCE_S

from quorepo.rpc.edge.events import event_stream, watch_admission
from quorepo.rpc.edge.events.event_feed import EventFeed
from quorepo.rpc.edge.events.shared_reads import SharedReads
from quorepo.rpc.edge.reads.states import States
from quorepo.storage.errors import Unavailable
from quorepo.types import RefUpdate
from quorepo.v1.event_pb2 import WatchRequest


@pytest.fixture
def watch(api, monkeypatch):
    """Opens watches on an edge that has a counter of changes, which the fake core lacks."""

    def change_number(states):
        return sum(reader.applied_index() for reader in states.readers.values())

    monkeypatch.setattr(States, "change_number", property(change_number))
    with contextlib.ExitStack() as stack:

        def start(token=TOKEN, **fields):
            login = [("authorization", f"Bearer {token}")]
            call = api.events.Watch(WatchRequest(**fields), timeout=PATIENCE_S, metadata=login)
            stack.callback(call.cancel)
            start.cursor = next(call).cursor
            return call

        yield start


def events(call, count=1):
    return list(itertools.islice((each.event for each in call if each.HasField("event")), count))


def add_refs(client, path, *names):
    oid = client.refs.get(path, "refs/heads/main").oid
    client.refs.update(path, [RefUpdate(f"refs/{name}", oid, "") for name in names])


def test_an_event_is_read_once_for_all_its_watchers(client, pushed, watch, monkeypatch):
    calls = [watch(repository=pushed) for _ in range(20)]
    add_refs(client, pushed, "heads/first")
    assert all(map(events, calls))
    reads = collections.Counter()

    def counted(real):
        return lambda *given: reads.update([real]) or real(*given)

    for name in ("transaction_page", "current_location", "ref_change_page"):
        monkeypatch.setattr(event_stream, name, counted(getattr(event_stream, name)))

    add_refs(client, pushed, "heads/second")

    assert {events(call)[0].ref_changes[0].name for call in calls} == {b"refs/heads/second"}
    assert len(reads) == 3
    assert max(reads.values()) <= 5  # the feed reads too, and an unrelated change ends the sharing


def test_watchers_sharing_event_reads_get_the_same_events_as_with_separate_reads(
    api, client, pushed, watch, monkeypatch
):
    monkeypatch.setattr(event_stream, "PAGE", 3)
    monkeypatch.setattr(event_stream, "_CHANGES_PER_MESSAGE", 10)
    reader = {"token": add_user(api, "read", pushed).token}
    asked = [{}, {"repository": pushed}, {"ref_prefix": b"refs/tags/"}, reader]
    calls = [watch(**fields) for fields in asked * 3]
    start, sizes = watch.cursor, (1, 6, 7, 8, 9, 10, 25)

    fork(api, pushed, f"{pushed}-fork")
    for size in sizes:
        add_refs(client, pushed, *(f"heads/{size}/{n}" for n in range(size)), f"tags/{size}")
    add_refs(client, pushed, "tags/end")

    def until_the_end(call):
        found = events(call)
        while [change.name for change in found[-1].ref_changes] != [b"refs/tags/end"]:
            found += events(call)
        return found

    shared = [until_the_end(call) for call in calls]
    monkeypatch.setattr(States, "change_number", None)
    assert shared == [until_the_end(watch(cursor=start, **fields)) for fields in asked] * 3
    changes = [sum(len(event.ref_changes) for event in one) for one in shared[:4]]
    everything = sum(sizes) + len(sizes) + 1
    assert changes == [everything, everything, len(sizes) + 1, everything]
    assert [one[0].path == f"{pushed}-fork" for one in shared[:4]] == [True, False, True, False]


def test_a_watcher_that_lost_its_right_gets_no_shared_event(api, team, watch):
    create(api, path := f"{team}/app")
    reader = add_user(api, "read", f"{team}/")
    admins, readers = watch(repository=path), watch(reader.token, repository=path)

    rename(api, path, f"hidden-{path}")
    delete(api, f"hidden-{path}")

    assert events(admins, 2)[0].new_path == f"hidden-{path}"
    seen = []
    with pytest.raises(grpc.RpcError) as caught:
        seen.extend(readers)
    assert caught.value.code().name == "NOT_FOUND"
    assert "hidden" not in str(seen)


async def test_watchers_share_no_event_read_that_began_before_a_state_change_or_wakeup():
    states, numbers = SimpleNamespace(change_number=1), itertools.count()
    feed = EventFeed(states, None, asyncio.Event())

    async def read():
        number = next(numbers)
        await asyncio.sleep(0)
        return number

    async def start():
        task = asyncio.create_task(feed.shared_reads.get("key", read, lambda _: 1))
        await asyncio.sleep(0)
        return task

    tasks = [await start(), await start(), await start()]
    states.change_number += 1
    tasks.append(await start())
    feed._wake(set(), None)
    tasks.append(await start())
    assert await asyncio.gather(*tasks) == [0, 0, 0, 1, 2]


@pytest.mark.parametrize("error", [Unavailable("its deadline"), asyncio.CancelledError()])
async def test_one_watchers_failed_read_does_not_fail_the_others(error):
    shared = SharedReads(SimpleNamespace(change_number=1))

    async def fail():
        await asyncio.sleep(0)
        raise error

    async def succeed():
        return "page"

    reads = [shared.get("key", read, len) for read in (fail, succeed, succeed)]
    first, *others = await asyncio.gather(*reads, return_exceptions=True)
    assert (type(first), others) == (type(error), ["page", "page"])


@pytest.mark.parametrize("users", [1, 1000])
async def test_many_watchers_are_paced_to_one_send_every_second_event_loop_iteration(users):
    pace = watch_admission.WatchPace()
    crowd = [asyncio.create_task(pace.of(f"user{n % users}")()) for n in range(1000)]
    late = asyncio.create_task(pace.of("late")())
    for _ in range(20):
        await asyncio.sleep(0)
    assert sum(task.done() for task in crowd) <= 10
    assert late.done() or users > 1  # one user's crowd does not delay another user
    await asyncio.gather(*crowd)
