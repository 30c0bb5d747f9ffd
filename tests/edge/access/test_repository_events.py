"""Events keep a list of repositories, and name a path only to its readers."""

import contextlib
import itertools
import random
from functools import partial

import pytest
from support.access import add_user, grant, unique
from support.edge import TOKEN
from support.git import WorkTree
from support.grpc_api import serving_api
from support.waiting import PATIENCE_S

import quorepo
from quorepo import errors
from quorepo.rpc.edge.events import event_history, event_stream
from quorepo.types import RefUpdate
from quorepo.v1 import event_pb2

RESTORING = f".restoring-{'0' * 12}-{'1' * 12}"


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node") / "data"
    with serving_api(folder, limits={"refs_per_transaction_max": 3}) as api:
        yield api


@pytest.fixture(scope="module")
def work(tmp_path_factory):
    work = WorkTree(tmp_path_factory.mktemp("events") / "work")
    work.commit("first")
    for number in range(7):
        work.git("tag", f"t{number}")
    return work


@pytest.fixture(scope="module")
def bundles(work):
    """One that takes one transaction, and one that takes three."""
    for name, refs in (("small", "main"), ("large", "--all")):
        work.git("bundle", "create", name, refs)
    return [(work.path / name).read_bytes() for name in ("small", "large")]


@pytest.fixture
def connect(endpoint):
    with contextlib.ExitStack() as stack:
        yield lambda token: stack.enter_context(quorepo.Client(endpoint, token=token))


@pytest.fixture
def admin(connect):
    return connect(TOKEN)


@pytest.fixture
def start(api):
    """The cursor of the test's beginning."""
    metadata = (("authorization", f"Bearer {TOKEN}"),)
    stream = api.events.Watch(event_pb2.WatchRequest(), PATIENCE_S, metadata)
    cursor = next(stream).cursor
    stream.cancel()
    return cursor


@pytest.fixture
def news(api, admin):
    """`news(stream)`: the events of a watch up to now."""
    clock = unique("clock")
    admin.repositories.create(clock)
    grant(api, "@anyone", "read", clock)

    def news(stream):
        now = admin.repositories.update(clock, description=unique("now"))
        until_now = itertools.takewhile(lambda e: (e.path, e.revision) != (clock, now), stream)
        return [event for event in until_now if event.path != clock]

    yield news
    admin.repositories.delete(clock)


def watch(client, cursor=b""):
    return client.events.watch(cursor=cursor, from_beginning=True, timeout_s=PATIENCE_S)


def told(events):
    return [(e.kind.removeprefix("repository_"), e.path, e.old_path, e.new_path) for e in events]


def keep(paths, events):
    """The recipe of docs/api.md."""
    for event in events:
        if event.kind == "repository_deleted" or not event.path:
            paths.pop(event.repository_id, None)
        elif event.kind != "refs_changed":  # the recipe does not even need these
            paths[event.repository_id] = event.path
    return paths


def test_multi_part_import_has_events_under_its_path_that_resume_at_any_cursor(
    api, admin, connect, team, start, news, bundles, monkeypatch
):
    monkeypatch.setattr(event_stream, "_CHANGES_PER_MESSAGE", 3)
    tenant, path = connect(add_user(api, "read", f"{team}/").token), f"{team}/big"
    admin.imports.from_bundle(path, bundles[1])
    refs = {ref.name: ref.oid for ref in admin.refs.list(path)}
    admin.refs.update(path, [RefUpdate("refs/tags/t0", "", None)])
    events = news(watch(tenant, start))
    assert told(events) == [("created", path, "", ""), *[("refs_changed", path, "", "")] * 4]
    assert [event.continued for event in events] == [False, True, True, False, False]
    assert {c.name: c.new_oid for e in events[:4] for c in e.ref_changes} == refs
    assert news(watch(admin, start)) == events
    for count, event in enumerate(events, 1):
        assert news(watch(tenant, event.cursor)) == events[count:]


def test_temporary_restore_path_appears_in_no_event(admin, team, start, news):
    temporary, live = f"{team}/{RESTORING}", watch(admin, start)
    admin.repositories.create(temporary)
    assert news(live) == []
    admin.repositories.delete(temporary)
    admin.repositories.create(temporary)
    admin.repositories.rename(temporary, f"{team}/back")
    assert told(news(live)) == told(news(watch(admin, start))) == [
        ("created", f"{team}/back", "", "")
    ]  # fmt: skip


def test_a_rename_names_each_path_only_to_its_readers(api, admin, connect, team, start, news):
    old, new = f"{team}/a/app", f"{team}/b/app"
    before, after, both, neither, early, late = (
        add_user(api, "read", f"{team}/{folder}") for folder in ("a/", "b/", "", "c/", "c/", "c/")
    )
    admin.repositories.create(old)
    grant(api, early.user, "read", old)
    admin.repositories.rename(old, new, allow_weaker=True)
    grant(api, late.user, "read", new)

    def seen_by(user):
        return told(news(watch(connect(user.token), start)))

    created = ("created", new, "", "")
    assert seen_by(before) == [("renamed", "", old, "")]
    assert seen_by(after) == seen_by(late) == [created, ("renamed", new, "", new)]
    assert seen_by(both) == seen_by(early) == [created, ("renamed", new, old, new)]
    assert seen_by(neither) == []
    grant(api, both.user, "none", new)
    assert seen_by(both) == []
    admin.repositories.delete(new)
    assert seen_by(both) == []
    assert seen_by(after)[-1] == ("deleted", new, "", "")


def test_deletion_event_keeps_its_path_after_an_undeletion_elsewhere(
    api, admin, connect, team, start, news
):
    tenant, mine = connect(add_user(api, "read", f"{team}/a/").token), f"{team}/a/app"
    key = admin.repositories.create(mine).repository_id
    for path in (mine, f"{team}/b/app"):
        admin.repositories.delete(path)
        admin.repositories.undelete(key, path=f"{team}/b/app")
    assert told(news(watch(tenant, start))) == [("deleted", mine, "", "")]


@pytest.mark.parametrize("seed", [1, 2])
def test_replaying_events_reproduces_the_repository_listing(
    api, admin, connect, team, start, news, work, bundles, seed, monkeypatch
):
    for module in (event_history, event_stream):
        monkeypatch.setattr(module, "PAGE", 2 * seed)
    chance, repositories = random.Random(seed), admin.repositories
    paths = [f"{team}/{folder}/{name}" for folder in "ab" for name in "xyz"]
    clients = [admin, connect(add_user(api, "read", f"{team}/a/").token)]
    live, deleted = [(watch(client, start), {}) for client in clients], []

    def restore(path, _other):
        repositories.create(f"{team}/a/{RESTORING}")
        try:
            repositories.rename(f"{team}/a/{RESTORING}", path)
        except errors.AlreadyExists:
            repositories.delete(f"{team}/a/{RESTORING}")

    def delete(path, _other):
        deleted.append(repositories.get(path).repository_id)
        repositories.delete(path)

    def listing(client):
        return {one.repository_id: one.path for one in client.repositories.list(f"{team}/")}

    steps = [
        lambda path, _: repositories.create(path),
        lambda path, _: work.git("push", api.under_test.url(path), "main", check=False),
        lambda path, _: admin.imports.from_bundle(path, chance.choice(bundles)),
        lambda path, _: (
            deleted and repositories.undelete(deleted.pop(), path=path, allow_weaker=True)
        ),
        *(
            restore,
            repositories.fork,
            *[partial(repositories.rename, allow_weaker=True), delete] * 3,
        ),
    ]
    for _ in range(8):
        for _ in range(15):
            with contextlib.suppress(errors.AlreadyExists, errors.NotFound):
                chance.choice(steps)(*chance.sample(paths, 2))
        for client, (stream, kept) in zip(clients, live, strict=True):
            assert keep(kept, news(stream)) == listing(client)
    for client in clients:
        kept = keep({}, news(watch(client)))
        assert {k: path for k, path in kept.items() if path.startswith(f"{team}/")} == listing(
            client
        )
        events = news(watch(client, start))
        for count in chance.sample(range(len(events)), 3):
            assert news(watch(client, events[count].cursor)) == events[count + 1 :]


def test_rename_events_are_ordered_with_creations_and_deletions(admin, team, start, news):
    admin.repositories.create(f"{team}/a")
    admin.repositories.rename(f"{team}/a", f"{team}/b")
    admin.repositories.create(f"{team}/a")
    admin.repositories.rename(f"{team}/b", f"{team}/c")
    admin.repositories.delete(f"{team}/c")
    kinds = [kind for kind, *_ in told(news(watch(admin, start)))]
    assert kinds == ["created", "renamed", "created", "renamed", "deleted"]
