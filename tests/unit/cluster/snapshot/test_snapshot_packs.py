"""The packs of a snapshot, between real peers: only missing ones travel, small ones in batches."""

import errno
import os
import random
from types import SimpleNamespace

import pytest
import pytest_asyncio
from support.core_parts import snapshot_receiver
from support.forgetful_folder import ForgetfulFolder
from support.peer_nodes import GROUP, Lab, make_pack

from quorepo.cluster.packs.exchange import PackLimits
from quorepo.cluster.packs.rate_limit import RateLimit
from quorepo.cluster.raft.interface import RaftConfig
from quorepo.cluster.state.machine.lookups.pack_table import PackLocation
from quorepo.internal.v1 import core_pb2
from quorepo.storage.disk.layout import ensure_repository
from quorepo.storage.errors import StorageFull, Unavailable
from quorepo.storage.objectformat import ObjectFormat

PACKS = [make_pack(bytes([number]) * 100_000, b"index") for number in range(7)]
DIGESTS = [pack.header.digest for pack in PACKS]


def put_into_deleted(node, packs):
    ensure_repository(node.layout, "r", ObjectFormat.SHA1, deleted=True)
    for one in packs:
        pack, index = node.layout.deleted_pack_paths("r", one.header.digest)
        pack.write_bytes(one.pack)
        index.write_bytes(one.index)


@pytest_asyncio.fixture
async def nodes(tmp_path):
    lab = Lab(tmp_path)
    source = await lab.node("n1")
    put_into_deleted(source, PACKS)
    yield source, await lab.node("n2", pack_limits=PackLimits(threads=1, fetch_rounds_max=1))
    await lab.close()


async def pull(source, node):
    """Returns the digests that no node has."""
    receiver = snapshot_receiver(
        replica_id=node.replica_id, layouts={GROUP: node.layout}, stores={}, locks={}, apply=None,
        packs=node.receiver, files=node.files, held=node.held, clients=node.clients,
        config=RaftConfig(),
        space=SimpleNamespace(check_new=int), metrics=node.metrics, on_fatal=pytest.fail,
        is_damaged=lambda group: False,
    )  # fmt: skip
    progress = receiver._progress[GROUP] = core_pb2.CatchUpProgress()
    index = PACKS[0].header.index_digest
    places = [PackLocation("r", ObjectFormat.SHA1, one, index, 100_000, 5) for one in DIGESTS]
    lost = await receiver._fetch_packs(GROUP, [source.peer], places, RateLimit(0))
    assert (progress.packs_done, progress.bytes_done) == (7, 7 * 100_005)
    return lost


async def refuse(*_):
    raise Unavailable("not served")


async def test_small_packs_come_in_batches_and_survive_a_power_cut(nodes, tmp_path):
    source, node = nodes
    source.sender.serve_fetch, worst = refuse, random.Random(0)
    worst.choice = lambda options: options[1]  # loses all that is not synced
    with ForgetfulFolder(node.layout.state_dir, tmp_path, worst) as disk:
        assert not await pull(source, node)
        disk.lose_power()
    assert node.held.digests(GROUP) == set(DIGESTS)
    for one in PACKS:
        paths = node.layout.quarantine_paths(one.header.digest)
        assert [path.read_bytes() for path in paths] == [one.pack, one.index]


async def test_packs_are_fetched_one_by_one_from_a_peer_without_batch_support(nodes):
    source, node = nodes
    source.sender.serve_batch = refuse
    assert not await pull(source, node)
    assert node.held.digests(GROUP) == set(DIGESTS)


async def test_damaged_or_missing_pack_of_a_batch_is_not_stored(nodes):
    source, node = nodes
    paths = [source.layout.deleted_pack_paths("r", one) for one in DIGESTS]
    paths[0][0].write_bytes(b"x" * 100_000)
    paths[1][1].write_bytes(b"wrong")
    paths[2][1].unlink()
    assert await pull(source, node) == set(DIGESTS[:3])
    assert node.held.digests(GROUP) == set(DIGESTS[3:])


async def test_batch_of_fetched_packs_leaves_no_files_if_fsync_fails(nodes, monkeypatch):
    def fail(_):
        raise OSError(errno.ENOSPC, "no space")

    source, node = nodes
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(StorageFull):
        await pull(source, node)
    await node.files.close()
    assert (node.held.digests(GROUP), list(node.layout.quarantine.iterdir())) == (set(), [])


async def test_the_packs_of_a_deleted_repository_are_not_fetched_again(nodes):
    source, node = nodes
    put_into_deleted(node, PACKS[1:])
    node.held.discard(GROUP, DIGESTS[1])  # as if it were damaged
    await pull(source, node)
    assert {bytes.fromhex(p.stem) for p in node.layout.quarantine.iterdir()} == set(DIGESTS[:2])
