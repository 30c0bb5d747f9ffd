"""What an edge remembers of the directory stays small, and a failed read opens nothing."""

import tracemalloc

import pytest
from support.access import add_user
from support.edge import edge_config, running_edge
from support.waiting import eventually

from quorepo.rpc.edge.access.access_changes import new_key
from quorepo.rpc.edge.access.ref_rules import rules_for
from quorepo.rpc.edge.reads import directory
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.rights import ANONYMOUS, Identity, Resource
from quorepo.storage.errors import Unavailable


def test_access_checks_of_deep_paths_use_bounded_memory(api, monkeypatch):
    add_user(api)
    monkeypatch.setattr(directory, "_REMEMBERED_BYTES_MAX", 1_000_000)

    async def bytes_kept():
        tracemalloc.start()
        try:
            for number in range(50):
                place = Resource(f"{number}{'/a' * 500}")
                assert not api.under_test.edge.access.guard.may(ANONYMOUS, "read", place)
            return tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()

    assert api.under_test.do(bytes_kept()) < 5_000_000


def test_locked_state_file_fails_the_rule_lookup_instead_of_returning_no_rules(api):
    add_user(api)
    lookups = api.under_test.edge.replica.directory

    def busy(_function):
        raise Unavailable("database is locked")

    async def rules():
        assert lookups.is_in_use
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(lookups, "_remembered", {})
            patch.setattr(lookups, "_read", busy)
            return rules_for(lookups, Identity("admin"), Resource("team/app"))

    with pytest.raises(Unavailable, match="locked"):
        api.under_test.do(rules())


def test_an_idle_edge_reads_no_state_on_its_event_loop(tmp_path, monkeypatch):
    """A disk that hangs would stop the loop, and health would call the node silent."""
    looks = []
    monkeypatch.setattr(
        "quorepo.cluster.state.nonblocking_reader.NonblockingReader.version",
        lambda _: looks.append(1),
    )
    with running_edge(edge_config(tmp_path / "data")) as server:
        server.do(
            server.edge.access.access_changes.propose(
                new_key(replace=False), Origin.of_node("test")
            )
        )
        eventually((tmp_path / "data" / "directory-seen").exists, what="the watch has made a turn")
    assert not looks
