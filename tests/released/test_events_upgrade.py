"""Renames become events when the last member is upgraded, and released clients go on watching."""

import itertools

import pytest
from support.git import git
from support.waiting import PATIENCE_S, eventually

from quorepo.cluster.state.levels import LEVEL
from quorepo.cluster.state.path_schema import PATH_LEVEL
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
