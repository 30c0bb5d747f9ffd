"""The calls of `tier expire`, on the real state machine."""

import asyncio
from types import SimpleNamespace

import pytest
from support.state.state_log import REPOSITORY, Machine, pack, result_of, update

from quorepo.cluster.tier.tier_config import TierSection
from quorepo.internal.v1 import core_pb2, log_pb2
from quorepo.rpc.edge.grpc import tier_releases
from quorepo.storage.errors import InvalidArgument, Rejected, Unavailable
from quorepo.v1 import tier_pb2 as pb

TIER, KEPT = b"t" * 16, "f" * 32
NAMES = [pack(number).digest.hex() for number in range(6)]


class Node:
    """Stands in for the core and the reads. Packs 0 to 2 are purged; 5 is not stored yet."""

    def __init__(self, machine):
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
        config = SimpleNamespace(tier=TierSection(), storage=storage)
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


def test_the_pages_name_each_file_once_and_only_unneeded_files_are_released(node, monkeypatch):
    monkeypatch.setattr(tier_releases, "_PAGE_FILES", 2)
    pages = [node.page()]
    while pages[-1].next_page_token:
        pages.append(node.page(pages[-1].next_page_token))
    assert len(pages) > 2
    assert [name for page in pages for name in page.unneeded] == sorted(NAMES[:3])
    assert [name for page in pages for name in page.needed] == sorted(NAMES[3:])
    orphan = "4c" + "0" * 64
    assert node.release([*NAMES, orphan]) == [*NAMES[:3], orphan]


def test_a_stale_a_superseded_and_another_cluster_s_node_release_nothing(node):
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
