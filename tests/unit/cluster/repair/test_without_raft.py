"""A node whose state does not open gets a snapshot, and meanwhile helps with its other group."""

import asyncio
import contextlib
from unittest import mock

import pytest
from support.state.state_log import Log, RecordingFiles
from support.state.watched_nodes import (
    CLUSTER_ID,
    Downloads,
    configuration,
    in_virtual_time,
    running,
)

from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.cluster.disk.opening import UnusableState
from quorepo.cluster.raft.entries import NO_OP, encode_entry
from quorepo.cluster.raft.interface import RaftConfig
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.repair import without_raft
from quorepo.cluster.repair.record import Damage, DamageRecord, read_record, save_record
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1.peer_pb2 import OpenSnapshotRequest
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import FatalError, Unavailable

FIRST_INDEX = 3  # of the journal


class Starting:
    """Node `a`, whose state of group 1 is unusable. It also takes the place of its peer server."""

    def __init__(self, folder, network):
        self.downloads = Downloads()
        self.snapshots = None  # what it serves to others
        self._network = network
        self.layouts = {group: GroupLayout(folder, group) for group in (0, 1)}
        for layout in self.layouts.values():
            layout.create()

        with Journal.open(folder / "journal") as journal:
            for index in range(1, 6):
                journal.append(1, index, 1, encode_entry(NO_OP, 0, b""))
            journal.sync()
            journal.drop_prefix(1, FIRST_INDEX)

    def run(self, founders="abc"):
        self._repair = without_raft.RepairWithoutRaft(
            UnusableState(1, "it does not open"),
            identity=NodeIdentity("a", "a@disk", None, CLUSTER_ID, configuration(founders)),
            layouts=self.layouts,
            places=[],
            clients=self._network,
            space=mock.Mock(),
            config=RaftConfig(),
            metrics=mock.Mock(),
            on_fatal=pytest.fail,
        )
        return self._repair.run(self, lambda: None)

    def reports(self):
        return {report.group: report for report in self._repair.describe()}

    def serving_copies(self, fetches, snapshots, roster):
        self.snapshots = snapshots
        return contextlib.nullcontext()


@pytest.fixture
def node(tmp_path, network, monkeypatch):
    node = Starting(tmp_path, network)
    monkeypatch.setattr(without_raft, "SnapshotDownload", lambda **_: node.downloads)
    return node


@in_virtual_time
async def test_repair_waits_for_a_snapshot_that_the_local_journal_can_continue(node, network):
    network.report("b", applied_index=FIRST_INDEX - 1)
    repair = asyncio.create_task(node.run())
    await asyncio.sleep(3)
    assert (node.reports()[1].damage, node.reports()[1].lacks_source) == ("it does not open", True)
    assert node.downloads.attempts == []

    network.report("c", applied_index=FIRST_INDEX)
    await repair
    assert node.downloads.attempts == [("c", FIRST_INDEX)]
    assert not node.reports()[1].lacks_source
    assert read_record(node.layouts[1]).damage.is_staged


@in_virtual_time
async def test_a_failed_download_is_reported_and_retried(node, network):
    network.report("b")
    node.downloads.failing = "b"
    repair = asyncio.create_task(node.run())
    await asyncio.sleep(1)
    assert (node.reports()[1].repair_error, node.reports()[1].repairing) == ("no snapshot", False)

    node.downloads.failing = ""
    await repair
    assert read_record(node.layouts[1]).damage.is_staged


@in_virtual_time
async def test_state_that_the_majority_contradicted_is_replaced_only_from_that_majority(
    node, network
):
    save_record(node.layouts[1], DamageRecord(Damage(1, "rows", outvoted_by=["b", "c"])))
    network.report("b")
    network.report("d", applied_index=9)

    await node.run(founders="abcd")

    assert [sources for sources, _ in node.downloads.attempts] == ["b"]


@in_virtual_time
async def test_sole_member_with_a_damaged_state_exits_and_advises_a_restore(node):
    with pytest.raises(FatalError, match="restore a backup"):
        await node.run(founders="a")


@in_virtual_time
async def test_repair_contacts_the_peers_listed_in_the_state_of_the_other_undamaged_raft_group(
    node, network
):
    with contextlib.closing(StateStore.open(node.layouts[0])) as store:
        store.apply_batch([Log(0).configuration(configuration("ad"))], RecordingFiles())
    network.report("d")

    await node.run(founders="a")

    assert network.asked == ["d"]


@in_virtual_time
async def test_node_serves_snapshots_of_its_undamaged_group_while_it_awaits_repair(node):
    async with running(node.run()):
        await asyncio.sleep(1)
        assert (await node.snapshots.open(OpenSnapshotRequest(group=0))).database_bytes
        reports = node.reports()

    assert (reports[0].confirmed, reports[1].confirmed) == (True, False)


@in_virtual_time
async def test_node_serves_no_snapshot_of_a_second_state_that_is_marked_as_damaged(node):
    save_record(node.layouts[0], DamageRecord(Damage(1, "rows")))
    async with running(node.run()):
        await asyncio.sleep(1)
        with pytest.raises(Unavailable, match="damaged"):
            await node.snapshots.open(OpenSnapshotRequest(group=0))


@in_virtual_time
async def test_node_without_any_usable_state_serves_no_snapshot_and_reports_only_the_damage(node):
    """It could not tell whether a caller was removed from the cluster."""
    with contextlib.closing(StateStore.open(node.layouts[0])) as store:
        path = store.path
    path.unlink()

    async with running(node.run()):
        await asyncio.sleep(1)

    assert (node.snapshots, list(node.reports())) == (None, [1])
