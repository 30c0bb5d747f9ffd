"""A large LFS file waits only for a majority with the leader, and a pack yields busy CPUs."""

import asyncio
import collections
from types import SimpleNamespace

import pytest
from support.core_parts import proposal_driver

from quorepo.cluster import upload_copies
from quorepo.cluster.packs.copies import brief_cause
from quorepo.cluster.upload_copies import UploadCopies
from quorepo.internal.v1 import core_pb2, log_pb2, peer_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import StorageFull, Unavailable

MIB = 1024 * 1024
SIZE = 64 * MIB
VOTERS = ("me", "leader", "other")


class Peers:
    """The pack exchange of a node whose peers take a stream as fast as the test lets them."""

    def __init__(self, layout: GroupLayout) -> None:
        self.upload = layout.new_upload()
        with self.upload.open("wb") as file:
            file.truncate(SIZE)
        self.taken: collections.Counter[str] = collections.Counter()
        self.paused: dict[str, asyncio.Event] = {}
        self.full: set[str] = set()
        replicas = [
            log_pb2.Replica(replica_id=name, node=name, votes=name in VOTERS, stores_packs=True)
            for name in (*VOTERS, "learner")
        ]
        status = SimpleNamespace(leader="leader", configuration=SimpleNamespace(replicas=replicas))
        self.driver = proposal_driver(
            SimpleNamespace(status=lambda _: status), self, self, "me", None
        )
        self.copies = UploadCopies(self.driver, self, self, self, {1: layout})

    def tell(self, readable: int) -> asyncio.Task[None]:
        request = core_pb2.ReplicateUploadRequest(
            group=1,
            upload=self.upload.name,
            file=log_pb2.LfsFile(oid=bytes(32), size=SIZE),
            readable_bytes=readable,
            timeout_ms=60_000,
        )
        return asyncio.create_task(self.copies.replicate_upload(request))

    async def until_taken(self, node: str, size: int) -> None:
        async with asyncio.timeout(60):
            while self.taken[node] < size:
                await asyncio.sleep(0)

    async def adopt(self, header) -> None:
        pass

    async def read(self, function, *arguments):
        return function(*arguments)

    async def stream(self, peer, header, batches, progress, is_grown) -> None:
        async for batch in batches:
            if peer.node in self.full:
                raise StorageFull("no room")
            if peer.node in self.paused:
                await self.paused[peer.node].wait()
            self.taken[peer.node] += len(batch)
            progress.wrote(len(batch), 0)

    async def stage(self, peer, header, progress) -> None:
        await asyncio.Event().wait()  # whoever waits for this copy, waits for ever


@pytest.fixture
async def peers(tmp_path):
    (layout := GroupLayout(tmp_path, 1)).create()
    yield (peers := Peers(layout))
    await peers.copies.close()
    await peers.driver.close()


async def test_upload_waits_for_the_copy_to_the_leader_but_not_to_a_learner(peers: Peers) -> None:
    for readable in (SIZE // 2, SIZE):
        resume = peers.paused["leader"] = asyncio.Event()
        told = peers.tell(readable)
        await peers.until_taken("other", readable)
        assert not (await asyncio.wait([told], timeout=0.02))[0]
        resume.set()
        await told
    assert peers.taken == {"leader": SIZE, "other": SIZE}


async def test_upload_does_not_wait_for_a_stalled_voter_unless_the_majority_needs_it(
    peers: Peers,
) -> None:
    peers.paused = {"leader": asyncio.Event(), "other": asyncio.Event()}
    told = peers.tell(SIZE // 2)
    assert not (await asyncio.wait([told], timeout=0.05))[0]
    peers.paused["leader"].set()
    await told
    await peers.tell(SIZE)
    assert peers.taken == {"leader": SIZE}
    peers.paused["other"].set()
    await peers.until_taken("other", SIZE)


async def test_retried_upload_joins_the_running_copies_of_the_first_attempt(peers: Peers) -> None:
    resume = peers.paused["leader"] = asyncio.Event()
    await peers.tell(0)
    first = peers.tell(SIZE)
    await peers.until_taken("other", SIZE)
    gone = core_pb2.ReplicateUploadRequest(upload=peers.upload.name, abandoned=True)
    await peers.copies.replicate_upload(gone)
    peers.upload = peers.upload.rename(peers.upload.with_name(f"upload-{'0' * 32}.tmp"))
    await peers.tell(0)
    second = peers.tell(SIZE)
    assert not (await asyncio.wait([second], timeout=0.02))[0]
    resume.set()
    await asyncio.gather(first, second)
    assert peers.taken == {"leader": SIZE, "other": SIZE}


async def test_an_upload_is_refused_as_soon_as_no_majority_takes_it(peers: Peers) -> None:
    peers.full = {"leader", "other"}
    with pytest.raises(Unavailable, match="leader: no room; other: no room"):
        await peers.tell(SIZE // 2)


async def test_pack_stream_pauses_on_busy_cpus_until_the_push_waits_for_it(
    peers: Peers, monkeypatch, tmp_path
) -> None:
    async def delayed_read(function, *arguments):
        await asyncio.sleep(0.01)
        return function(*arguments)

    monkeypatch.setattr(peers, "read", delayed_read)
    monkeypatch.setattr(upload_copies, "_PAUSE_PER_DELAY", 1e6)
    monkeypatch.setattr(upload_copies, "_PAUSE_S_MAX", 1e6)
    news = core_pb2.ReplicateUploadRequest(group=1, upload=peers.upload.name, readable_bytes=SIZE)
    await peers.copies.replicate_upload(news)
    await peers.until_taken("leader", MIB)
    more = asyncio.create_task(peers.until_taken("leader", 2 * MIB))
    assert not (await asyncio.wait([more], timeout=0.2))[0]
    more.cancel()

    header = peer_pb2.PackHeader(group=1, digest=bytes(32), pack_bytes=SIZE)
    peers.upload.rename(GroupLayout(tmp_path, 1).quarantine_paths(header.digest)[0])
    async with asyncio.timeout(60):
        assert "leader" in await peers.copies.replicate_pack(header, 60)


def test_copy_failure_is_shown_to_the_client_without_raw_grpc_text():
    failed = "peer n2 at n2:7423: unavailable: "
    raw = "failed to connect to all addresses; last error: UNKNOWN: ipv4:10.99.0.2:7423: refused"
    assert brief_cause(failed + raw) == "not reachable"
    assert brief_cause(failed + "it is stopping") == "it is stopping"
