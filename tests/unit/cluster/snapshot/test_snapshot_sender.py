"""A snapshot's copy that has gone bad on the sender's disk is not sent again."""

import asyncio
import contextlib
import os
from unittest import mock

import pytest
from support.state.damage import flip_bit
from support.state.state_log import Log, RecordingFiles, transaction, update
from support.state.wrong_rows import change_rows

from quorepo.cluster.snapshot import sender
from quorepo.cluster.snapshot.staging import StagedSnapshot
from quorepo.cluster.state.store import StateStore
from quorepo.internal.v1 import log_pb2, peer_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import QuorepoError


@pytest.fixture
def source(tmp_path):
    layout = GroupLayout(tmp_path, 1)
    layout.create()
    with contextlib.closing(StateStore.open(layout)) as store:
        store.apply_batch([Log().command(transaction(update("refs/tags/a", 1)))], RecordingFiles())
        yield sender.SnapshotSource(
            stores={1: store}, layouts={1: layout}, locks={1: asyncio.Lock()},
            founding=log_pb2.Configuration(), space=mock.Mock(), metrics=mock.MagicMock(),
            is_in_doubt=lambda group: False, is_out_of_space=lambda: False,
        )  # fmt: skip


async def download(source, tmp_path):
    manifest = await source.open(peer_pb2.OpenSnapshotRequest(group=1))
    StagedSnapshot(GroupLayout(tmp_path, 1), manifest).discard()
    staged = StagedSnapshot.begin(GroupLayout(tmp_path, 1), manifest)

    async def write(response):
        assert response.chunk
        staged.write([response.chunk])

    request = peer_pb2.ReadSnapshotRequest(group=1, database_digest=manifest.database_digest)
    await source.read(request, write)
    staged.verify()


def copies(tmp_path):
    return list(tmp_path.glob("groups/1/snapshot.out/*.sqlite3"))


@pytest.mark.parametrize("fault", ["bit", "cut", "gone", "before its digest"])
async def test_damaged_snapshot_file_is_recreated_for_the_second_attempt(source, tmp_path, fault):
    await source.open(peer_pb2.OpenSnapshotRequest(group=1))
    [copy] = copies(tmp_path)
    if fault == "bit":
        flip_bit(copy, copy.stat().st_size - 100)
    elif fault == "cut":
        os.truncate(copy, 5000)
    elif fault == "gone":
        copy.unlink()
    else:
        change_rows(copy, "UPDATE refs SET oid = zeroblob(20)")
        source._copies[1][0].manifest.database_digest = sender._digest(copy)
    with pytest.raises(QuorepoError):
        await download(source, tmp_path)

    await download(source, tmp_path)

    assert not copy.exists()


async def test_intact_snapshot_file_is_reused_for_later_attempts(source, tmp_path):
    await download(source, tmp_path)
    first = copies(tmp_path)

    await download(source, tmp_path)

    assert copies(tmp_path) == first
