"""A state gets its local indexes when it is opened, and lookups then skip unrelated rows."""

import contextlib

import pytest
from support.state.state_log import Machine, pack, replacement, transaction, update

from quorepo.cluster.state import store as store_module
from quorepo.cluster.state.database import connect_writer
from quorepo.cluster.state.lookups import purges
from quorepo.cluster.state.machine.schema import local_indexes
from quorepo.cluster.state.machine.schema.formats import LFS_FORMAT
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2


def indexes(connection):
    query = "SELECT name FROM sqlite_schema WHERE name GLOB 'local_*'"
    return {name for (name,) in connection.execute(query)}


def test_full_disk_postpones_creating_local_sqlite_indexes_to_the_next_start(layout, monkeypatch):
    def connect_full(path):
        connection = connect_writer(path)
        connection.execute("PRAGMA max_page_count=1")  # SQLite raises it to the current size
        return connection

    with monkeypatch.context() as patch:
        patch.setattr(store_module, "connect_writer", connect_full)
        with contextlib.closing(StateStore.open(layout)) as store:
            assert "local_forks" not in store.read("testing", indexes)
            before = store.export()
    with contextlib.closing(StateStore.open(layout)) as store:
        assert "local_forks" in store.read("testing", indexes)
        assert store.export() == before


def test_table_created_before_its_migration_gets_its_local_indexes():
    with Machine() as machine:
        assert "local_lock_owners" in indexes(machine.connection)


def steps_of_purge_plan(forks, others):
    with Machine() as machine:
        state, steps = machine.connection, []
        local_indexes.create_missing(state)
        migrate(state, LFS_FORMAT)
        for n in range(others + 1):
            change = update("refs/heads/main", 1)
            machine.apply(transaction(change, repository_id=f"r{n}", packs=[pack(n + 1)]))
            machine.apply(replacement([n + 1], [n + 100], repository_id=f"r{n}"))
        for n in range(forks):
            machine.apply(log_pb2.ForkRepository(repository_id=f"f{n}", source_id="r0"))
        for n in range(others + 1):
            machine.apply(log_pb2.DeleteRepository(repository_id=f"r{n}", path=f"p{n}"))
        state.set_progress_handler(lambda: steps.append(1), 1)
        assert purges.deleted_at_path(state, "p0") == ["r0"]
        assert len(purges.sharing_repositories(state, "r0")) == forks
        return len(steps)


def test_the_plan_of_a_purge_is_linear_in_the_forks_and_ignores_other_repositories():
    small = steps_of_purge_plan(forks=5, others=5)
    assert steps_of_purge_plan(forks=5, others=50) == pytest.approx(small, rel=0.05)
    assert steps_of_purge_plan(forks=50, others=5) < 10 * small
