"""Renames become events when the last member is upgraded, and released clients go on watching."""

import contextlib
import itertools
import sqlite3

import pytest
from support.git import git
from support.waiting import PATIENCE_S, eventually
from support.webhook_receiver import SECRET, receiving

from quorepo.cluster.state.levels import LEVEL
from quorepo.cluster.state.machine.schema.paths import PATH_LEVEL
from quorepo.rpc.edge.webhooks import checkpoints
from released.mixed import MixedDemo
from released.program import OURS, RELEASES, provide

pytestmark = pytest.mark.system

WATCH = """
import itertools, quorepo
with quorepo.Client() as client:
    client.repositories.get("d")
    for event in itertools.islice(client.events.watch(from_beginning=True), 6):
        print(event.kind)
    client.repositories.get("d")
"""


def events(demo, node, count, cursor=b""):
    with demo.client(node) as client:
        stream = client.events.watch(cursor=cursor, from_beginning=True, timeout_s=PATIENCE_S)
        return list(itertools.islice(stream, count))


def test_renames_are_recorded_from_level_7_on(pytestconfig, tmp_path):
    cache = pytestconfig.cache.mkdir("released")
    programs = [provide(release, cache) for release in RELEASES if release.level < PATH_LEVEL]
    with MixedDemo(tmp_path / "demo", programs[-1]) as demo:
        demo.switch("n1", OURS)
        demo.switch("n2", OURS)
        with demo.client("n1") as client:
            client.repositories.create("a")
            client.repositories.rename("a", "b")
            client.repositories.create("gone")
        (ours,), (theirs,) = events(demo, "n1", 1), events(demo, "n3", 1)
        assert ours.cursor == theirs.cursor
        assert events(demo, "n3", 1, ours.cursor)[0].path == "gone"

        demo.switch("n3", OURS)
        eventually(lambda: demo.levels("n1")[0] == LEVEL, what="the new level")
        with demo.client("n1") as client:
            client.repositories.rename("b", "c")
            client.repositories.delete("gone")
            client.repositories.rename("c", "d")
            client.repositories.create("last")
        later = events(demo, "n3", 5, theirs.cursor)
        assert [event.new_path or event.path for event in later] == ["", "c", "gone", "d", "last"]
        assert events(demo, "n2", 3, later[1].cursor) == later[2:]
        assert "renamed to 'd'" in git("ls-remote", demo.url("n3", "b"), check=False).stderr
        for program in programs:
            where = {"QUOREPO_ENDPOINT": demo.nodes["n2"].grpc, "QUOREPO_TOKEN": demo.token}
            kinds = program.run("-c", WATCH, **where).stdout.split()
            assert kinds[2:] == ["9", "repository_deleted", "9", "repository_created"]


@pytest.mark.slow
def test_idle_webhooks_and_a_cursor_survive_a_rollback(pytestconfig, tmp_path):
    without_checkpoints = next(release for release in RELEASES if release.version == "0.8.0")
    former = provide(without_checkpoints, pytestconfig.cache.mkdir("released"))
    allowed = ("--set=callbacks.allow_http=true", "--set=callbacks.allow_private=true")
    with MixedDemo(tmp_path / "demo", former, *allowed, nodes=1) as demo, receiving() as receiver:

        def has_checkpoint():
            [file] = demo.directory.glob("**/groups/0/**/*.sqlite3")
            with contextlib.closing(sqlite3.connect(f"file:{file}?mode=ro", uri=True)) as state:
                return checkpoints.newest(state).cursor

        def delivered():
            return {r.body["repository"]["full_name"] for r in receiver.requests if r.status == 202}

        with demo.client("n1") as client:
            for number in range(60):
                client.webhooks.add(
                    f"{number}/", receiver.url, secret=SECRET, events=["repository"]
                )
        demo.settings["QUOREPO_HOLD_LEVEL"] = "1"
        demo.switch("n1", OURS)
        receiver.status, paths = lambda _: 503, [f"{number}/app" for number in range(60)]
        with demo.client("n1") as client:
            client.repositories.create(paths[0])
            eventually(has_checkpoint, timeout_s=120)
            for path in paths[1:]:
                client.repositories.create(path)
        [first] = events(demo, "n1", 1)
        demo.switch("n1", former)
        receiver.status = lambda _: 202
        eventually(lambda: delivered() == set(paths))
        assert [event.path for event in events(demo, "n1", 59, first.cursor)] == paths[1:]
