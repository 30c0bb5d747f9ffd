"""The regular passes find damage that no lookup checks."""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest import mock

from quorepo.cluster.repair import scrub
from quorepo.cluster.repair.replica import Replica
from quorepo.cluster.state.store import StateStore
from quorepo.storage.disk.layout import GroupLayout


async def test_each_pass_over_the_directory_checks_its_local_indexes(tmp_path, monkeypatch):
    layout = GroupLayout(tmp_path, 0)
    layout.create()
    not_due = SimpleNamespace(start_delay_s=0, is_due=lambda: False)
    monkeypatch.setattr(scrub, "Schedule", lambda *_: not_due)

    with contextlib.closing(StateStore.open(layout)) as store:
        store._connection.executescript(
            "CREATE INDEX local_lost ON position (applied_index) WHERE group_id = 9;"
            "PRAGMA writable_schema=ON;"
            "UPDATE sqlite_schema SET sql = replace(sql, '9', '0') WHERE name = 'local_lost'"
        )
        disk = SimpleNamespace(layouts={0: layout}, stores={0: store})
        replica = Replica(0, disk, asyncio.Lock(), mock.Mock(), mock.Mock())

        async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
            passes = tasks.create_task(scrub.StateScrub(replica, 3600).run())
            while replica.damage is None:
                await asyncio.sleep(0.01)
            passes.cancel()

    assert "local_lost" in replica.damage.finding
