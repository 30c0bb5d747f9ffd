"""The calls of `tier expire`, on the real state machine."""

import asyncio
from types import SimpleNamespace

import pytest
from support.state.state_log import REPOSITORY, Machine, pack, result_of, transaction, update

from quorepo.cluster.backup.archive.sealing import Sealer
from quorepo.cluster.tier.tier_config import TierSection
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.rpc.edge.background import DeletionPaused
from quorepo.rpc.edge.grpc.services.cluster import tier_releases
from quorepo.storage.errors import InvalidArgument, Rejected, Unavailable
from quorepo.v1 import tier_pb2 as pb

TIER, KEPT = b"t" * 16, "f" * 32
NAMES = [pack(number).digest.hex() for number in range(6)]
ORPHAN = "4c" + "0" * 64  # the store has it, but the state has no row


class Node:
    """Stands in for the core and the reads. Packs 0 to 2 are purged; 5 is not stored yet."""

    def __init__(self, machine, key_file=None):
        self.machine, self.has_majority = machine, True
        self.told = core_pb2.CoreStatus(cluster_id="own")
        machine.apply(log_pb2.EnableTier(tier_id=TIER))
        for number in range(6):
            key = REPOSITORY if number < 3 else KEPT
            machine.push(update(f"refs/heads/{number}", 1), repository_id=key, packs=[pack(number)])
        machine.apply(log_pb2.Stored(tier_id=TIER, epoch=1, names=map(bytes.fromhex, NAMES[:5])))
        machine.apply(log_pb2.DeleteRepository(repository_id=REPOSITORY, path="app"))
        machine.apply(log_pb2.PurgeRepository(repository_id=REPOSITORY))
        storage = SimpleNamespace(retired_retention_s=86_400)
        config = SimpleNamespace(tier=TierSection(key_file=key_file), storage=storage)
        self.calls = tier_releases.TierReleases(self, self, config)

    async def confirm(self):
        if not self.has_majority:
            raise Unavailable("no leader")

    async def status(self, *_, **__):
        return self.told

    async def in_group(self, _group, function):
        return function(self.machine.connection)

    async def propose(self, _group, command, _timeout_s):
        return result_of(self.machine.apply(command.release))

    def page(self, token=""):
        return asyncio.run(self.calls.list_files(pb.ListTierFilesRequest(page_token=token)))

    def release(self, files, cluster_id="own"):
        request = pb.ReleaseTierFilesRequest(tier_id=TIER.hex(), cluster_id=cluster_id, files=files)
        return list(asyncio.run(self.calls.release(request, log_pb2.Command())).released)


@pytest.fixture
def node():
    with Machine() as machine:
        yield Node(machine)


def test_object_store_listing_names_each_file_once_and_only_unneeded_ones_are_released(
    node, monkeypatch
):
    monkeypatch.setattr(tier_releases, "_PAGE_FILES", 2)
    pages = [node.page()]
    while pages[-1].next_page_token:
        pages.append(node.page(pages[-1].next_page_token))
    assert len(pages) > 2
    assert [name for page in pages for name in page.unneeded] == sorted(NAMES[:3])
    assert [name for page in pages for name in page.needed] == sorted(NAMES[3:])
    assert node.release([*NAMES, ORPHAN]) == [*NAMES[:3], ORPHAN]


def test_object_store_release_is_refused_if_superseded_without_majority_or_wrong_cluster(node):
    with pytest.raises(Rejected, match="the request names another"):
        node.release(NAMES, cluster_id="other")
    for files in (["zz"], NAMES * 200):
        with pytest.raises(InvalidArgument):
            node.release(files)
    node.told.condition.superseded_by = 2
    for has_majority, error in ((True, Rejected), (False, Unavailable)):
        node.has_majority = has_majority
        for call in (node.page, lambda: node.release(NAMES)):
            with pytest.raises(error):
                call()
    node.has_majority, node.told.condition.superseded_by = True, 0
    assert len(node.page().unneeded) == 3


def test_file_queued_for_upload_stays_needed_after_its_repository_is_deleted(node):
    node.machine.apply(log_pb2.DeleteRepository(repository_id=KEPT, path="kept"))
    assert node.page().needed == [NAMES[5]]


def test_node_with_deletion_paused_releases_no_files(node):
    node.told.condition.deletion_pause_s = 60
    with pytest.raises(DeletionPaused):
        node.release(NAMES)
    assert len(node.page().unneeded) == 3


def test_rejected_release_command_releases_no_files(node):
    async def propose(*_):
        return result_of(node.machine.apply(log_pb2.Release(tier_id=b"other")))

    node.propose = propose
    with pytest.raises(Rejected):
        node.release([ORPHAN])


def test_pack_pushed_just_before_the_release_command_is_kept_in_the_object_store(node):
    """The node applies the push and the command only after the leader has answered."""
    unapplied = []

    async def propose(_group, command, _timeout_s):
        unapplied.append(transaction(update("refs/heads/new", 1), repository_id=KEPT, packs=[new]))
        unapplied.append(command.release)
        return log_pb2.Result()

    async def confirm():
        while unapplied:
            node.machine.apply(unapplied.pop(0))

    new = pack(6)
    node.propose = propose
    node.confirm = confirm
    assert node.release([new.digest.hex(), ORPHAN]) == [ORPHAN]


def test_listing_and_releasing_files_are_refused_if_the_object_store_tier_is_disabled(node):
    with Machine() as node.machine:
        for call in (node.page, lambda: node.release(NAMES)):
            with pytest.raises(Rejected, match="not enabled"):
                call()


def test_tier_location_has_the_key_id_only_if_the_key_file_is_readable(tmp_path):
    key = b"k" * 32
    key_file = tmp_path / "key"
    with Machine() as machine:
        node = Node(machine, key_file)
        assert node.page().place.key_id == ""

        key_file.touch(0o600)
        key_file.write_text(key.hex())
        assert node.page().place.key_id == Sealer([key]).key_id
