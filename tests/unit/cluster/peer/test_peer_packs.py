"""Packs between real nodes on loopback: staging, fetching, and everything that may go wrong."""

import asyncio
import errno
import os
import random
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
import pytest_asyncio
from grpc import aio
from support.peer_nodes import Lab, Node, Pack, make_pack, wait_until

from quorepo.cluster.packs import derived_files, pack_files, receiver, sender, transfers
from quorepo.cluster.packs.durable_packs import PackLost
from quorepo.cluster.packs.exchange import PackLimits
from quorepo.cluster.packs.transfers import Progress
from quorepo.cluster.peer.clients import PeerAddress, from_rpc_error
from quorepo.internal.v1 import peer_pb2
from quorepo.storage import failpoints
from quorepo.storage.disk import growing_file
from quorepo.storage.disk.layout import ensure_repository, promote_pack
from quorepo.storage.errors import FatalError, InvalidArgument, NotFound, StorageFull, Unavailable
from quorepo.storage.objectformat import ObjectFormat

SMALL = make_pack(b"PACK" + bytes(3000), b"index" * 100)
LARGE = make_pack(random.Random(7).randbytes(5_000_000), random.Random(8).randbytes(300_001))
SIZES = [SMALL, LARGE, make_pack(bytes(1024 * 1024), b"i"), make_pack(b"p", bytes(262_144))]


@pytest_asyncio.fixture
async def lab(tmp_path: Path) -> AsyncIterator[Lab]:
    lab = Lab(tmp_path)
    yield lab
    failpoints.disable_all()
    await lab.close()


def counted(node: Node, action: str, outcome: str = "ok") -> float:
    return float(node.metrics.packs.labels(action, outcome)._value.get())


def copied_bytes(node: Node, action: str) -> float:
    return float(node.metrics.pack_bytes.labels(action)._value.get())


def assert_holds(node: Node, pack: Pack) -> None:
    assert node.held.has(1, pack.header.digest)
    paths = node.layout.quarantine_paths(pack.header.digest)
    assert [path.read_bytes() for path in paths] == [pack.pack, pack.index]
    assert sorted(node.layout.quarantine.iterdir()) == sorted(paths)


async def assert_lacks(node: Node, pack: Pack) -> None:
    assert not node.held.has(1, pack.header.digest)
    # The discard of temporary files is not waited for by the call that failed.
    await wait_until(lambda: not list(node.layout.quarantine.iterdir()))


@pytest.mark.parametrize("pack", SIZES, ids=["small", "large", "batch", "index-heavy"])
async def test_staged_pack_is_stored_on_the_receiver(lab: Lab, pack: Pack) -> None:
    one, two = await lab.node("n1"), await lab.node("n2")
    pack.put(one.layout)
    await one.sender.stage(two.peer, pack.header)
    assert_holds(two, pack)
    assert counted(one, "stage_out") == counted(two, "stage_in") == 1
    assert copied_bytes(two, "stage_in") == len(pack.pack) + len(pack.index)


@pytest.mark.parametrize("way", ["staged", "fetched"])
async def test_pack_transfer_includes_the_files_derived_from_the_pack_unless_they_are_too_large(
    lab, way, monkeypatch
):
    """All but those that are too large for it, which the receiver derives itself."""
    monkeypatch.setattr(derived_files, "_BYTES_MAX", 1_000_000)
    one, two = await lab.node("n1"), await lab.node("n2")
    pack = make_pack(b"pack", bytes(100_000))
    pack.put(one.layout)
    digest = pack.header.digest
    files = {"roots": b"roots", "commits": os.urandom(700_000), "changes4": bytes(400_000)}
    for kind, content in files.items():
        one.layout.quarantine_derived(digest, kind).write_bytes(content)
    if way == "staged":
        await one.sender.stage(two.peer, pack.header)
    else:
        ensure_repository(one.layout, "a1b2", ObjectFormat.SHA1)
        promote_pack(one.layout, "a1b2", digest)
        pack.header.repository_id = "a1b2"
        await two.receiver.fetch([one.peer], pack.header)
    came = {path.suffix[1:]: path.read_bytes() for path in two.layout.quarantine.iterdir()}
    del files["changes4"]
    assert came == {"pack": b"pack", "idx": bytes(100_000), **files}


async def test_a_derived_file_of_an_unknown_kind_is_dropped(lab):
    incoming = derived_files.IncomingDerived((await lab.node("n1")).layout)
    incoming.take(peer_pb2.DerivedChunk(kind="pack", data=b"would replace the pack"))
    assert not incoming


@pytest.mark.parametrize("pack", SIZES, ids=["small", "large", "batch", "index-heavy"])
async def test_fetched_pack_is_stored_locally(lab: Lab, pack: Pack) -> None:
    one, two = await lab.node("n1"), await lab.node("n2")
    pack.put(one.layout)
    await two.receiver.fetch([one.peer], pack.header)
    assert_holds(two, pack)
    await two.receiver.fetch([], pack.header)  # held: nobody is asked


async def test_pack_that_the_receiver_already_has_is_not_sent_again(lab: Lab) -> None:
    one, two = await lab.node("n1"), await lab.node("n2")
    big = make_pack(bytes(30_000_000), b"index")
    big.put(one.layout)
    await one.sender.stage(two.peer, big.header)
    before = copied_bytes(one, "stage_out")
    await one.sender.stage(two.peer, big.header)
    assert counted(one, "stage_out", "already_held") == 1
    assert copied_bytes(one, "stage_out") - before < 10_000_000
    SMALL.put(one.layout)
    await one.sender.stage(two.peer, SMALL.header)  # the channel is still fine
    assert two.held.digests(1) == {big.header.digest, SMALL.header.digest}


async def test_pack_that_the_disk_lost_is_transferred_again(lab: Lab) -> None:
    """It was said to be held, and a push could be acknowledged that no disk had."""
    one, two = await lab.node("n1"), await lab.node("n2")
    LARGE.put(one.layout)
    await one.sender.stage(two.peer, LARGE.header)
    for node in (one, two):
        for path in node.layout.quarantine_paths(LARGE.header.digest):
            path.unlink()
    await one.receiver.keep(LARGE.header, LARGE.pack + LARGE.index)
    await one.sender.stage(two.peer, LARGE.header)
    for node in (one, two):
        assert all(p.exists() for p in node.layout.quarantine_paths(LARGE.header.digest))


@pytest.mark.parametrize("part", [0, 1])
@pytest.mark.parametrize("pack", [SMALL, LARGE], ids=["small", "large"])
async def test_pack_with_a_wrong_digest_is_refused_and_leaves_no_file(
    lab: Lab, pack: Pack, part: int
) -> None:
    one, two = await lab.node("n1"), await lab.node("n2")
    pack.put(one.layout)
    damaged = one.layout.quarantine_paths(pack.header.digest)[part]
    content = bytearray(damaged.read_bytes())
    content[-1] ^= 1
    damaged.write_bytes(content)
    with pytest.raises(InvalidArgument, match="announced was"):
        await one.sender.stage(two.peer, pack.header)
    await assert_lacks(two, pack)
    with pytest.raises(Unavailable, match="announced was"):
        await two.receiver.fetch([one.peer], pack.header)
    await assert_lacks(two, pack)
    pack.put(one.layout)
    await one.sender.stage(two.peer, pack.header)
    assert_holds(two, pack)


async def test_transfer_of_a_missing_or_truncated_pack_fails_with_a_clear_error(lab: Lab) -> None:
    one, two = await lab.node("n1"), await lab.node("n2")
    with pytest.raises(NotFound, match=SMALL.header.digest.hex()):
        await one.sender.stage(two.peer, SMALL.header)
    with pytest.raises(Unavailable, match="is not on this node"):
        await two.receiver.fetch([one.peer], SMALL.header)
    SMALL.put(one.layout)
    one.layout.quarantine_paths(SMALL.header.digest)[0].write_bytes(b"short")
    with pytest.raises(NotFound, match="5 bytes here, 3004 were expected"):
        await one.sender.stage(two.peer, SMALL.header)


async def test_pack_counts_as_lost_only_if_the_peer_that_should_have_it_confirms_the_loss(
    lab: Lab,
) -> None:
    """And nobody who may have it fails to answer in another way."""
    one, two, three = await lab.node("n1"), await lab.node("n2"), await lab.node("n3")
    away = PeerAddress("n4", "127.0.0.1:1")
    LARGE.put(two.layout)
    damaged = two.layout.quarantine_paths(LARGE.header.digest)[0]
    damaged.write_bytes(bytes(len(LARGE.pack)))
    for peers in ([one.peer, two.peer, away], [two.peer, one.peer]):
        with pytest.raises(PackLost, match=LARGE.header.digest.hex()):
            await three.receiver.fetch(peers, LARGE.header)
    with pytest.raises(Unavailable) as caught:
        await three.receiver.fetch([away, one.peer], LARGE.header)
    assert not isinstance(caught.value, PackLost)
    await assert_lacks(three, LARGE)


async def send_by_hand(node: Node, *requests: peer_pb2.StagePackRequest) -> Any:
    stub: Any = node.clients.stub(node.peer)
    return stub.StagePack(iter(requests))


def header_but(**changes: Any) -> peer_pb2.StagePackRequest:
    header = peer_pb2.PackHeader()
    header.CopyFrom(SMALL.header)
    for name, value in changes.items():
        setattr(header, name, value)
    return peer_pb2.StagePackRequest(header=header)


def chunk(data: bytes) -> peer_pb2.StagePackRequest:
    return peer_pb2.StagePackRequest(chunk=data)


@pytest.mark.parametrize(
    ("requests", "code", "text"),
    [
        ([], "INVALID_ARGUMENT", "header"),
        ([chunk(b"x")], "INVALID_ARGUMENT", "header"),
        ([header_but(digest=b"x")], "INVALID_ARGUMENT", "32 bytes"),
        ([header_but(index_digest=b"../../../../../../../../etc/pass")], "INVALID_ARGUMENT", ""),
        ([header_but(pack_bytes=0)], "INVALID_ARGUMENT", "0 bytes"),
        ([header_but(pack_bytes=2**60)], "INVALID_ARGUMENT", "are accepted"),
        ([header_but(group=77)], "NOT_FOUND", "group 77"),
        ([header_but()], "INVALID_ARGUMENT", "3004 bytes early"),
        ([header_but(), chunk(SMALL.pack)], "INVALID_ARGUMENT", "500 bytes early"),
        (
            [header_but(), chunk(SMALL.pack + SMALL.index + b"x")],
            "INVALID_ARGUMENT",
            "more bytes",
        ),
    ],
)
async def test_malformed_stage_request_is_refused(
    lab: Lab, requests: list[peer_pb2.StagePackRequest], code: str, text: str
) -> None:
    node = await lab.node("n1")
    call = await send_by_hand(node, *requests)
    assert (await call.code()).name == code
    assert text in await call.details()
    await assert_lacks(node, SMALL)


async def test_endless_transfer_is_cut_off_at_the_announced_size(lab: Lab) -> None:
    limits = PackLimits(batch_bytes=100_000, drain_bytes_max=1_000_000)
    node = await lab.node("n1", pack_limits=limits)
    stub: Any = node.clients.stub(node.peer)

    async def endless() -> AsyncIterator[peer_pb2.StagePackRequest]:
        yield header_but()
        while True:
            yield chunk(bytes(50_000))

    call = stub.StagePack(endless())
    # INTERNAL when grpc.aio was in the middle of a write: who does not stop may not learn why.
    assert (await call.code()).name in {"INVALID_ARGUMENT", "INTERNAL"}
    await assert_lacks(node, SMALL)


async def test_promoted_pack_is_fetched_from_its_repository(lab: Lab) -> None:
    one, two = await lab.node("n1"), await lab.node("n2")
    SMALL.put(one.layout)
    ensure_repository(one.layout, "a1b2", ObjectFormat.SHA1)
    header = peer_pb2.PackHeader()
    header.CopyFrom(SMALL.header)
    header.repository_id = "a1b2"
    pack, _index = one.layout.quarantine_paths(header.digest)
    pack.rename(one.layout.pack_paths("a1b2", header.digest)[0])  # half-way through a promotion
    await two.receiver.fetch([one.peer], header)
    assert_holds(two, SMALL)
    promote_pack(one.layout, "a1b2", header.digest)
    third = await lab.node("n3")
    await third.receiver.fetch([one.peer], header)
    assert_holds(third, SMALL)
    fourth = await lab.node("n4")
    await one.sender.stage(fourth.peer, SMALL.header)  # found without its repository's id too
    assert_holds(fourth, SMALL)


async def test_interrupted_fetch_resumes_at_its_offset_from_another_peer(lab: Lab) -> None:
    one, two, three = await lab.node("n1"), await lab.node("n2"), await lab.node("n3")
    LARGE.put(one.layout)
    LARGE.put(two.layout)
    proxy = await lab.proxy(lambda: one.port)
    proxy.cut_after_bytes = 3_000_000
    await three.receiver.fetch([one.through(proxy), two.peer], LARGE.header)
    assert_holds(three, LARGE)
    total = len(LARGE.pack) + len(LARGE.index)
    # How much the first one wrote says nothing: buffers on the way may have taken all of it.
    assert 0 < copied_bytes(two, "fetch_out") < total - 1_000_000


def test_write_to_a_closed_stream_is_reported_as_a_closed_connection() -> None:
    """These are grpc.aio's words if a write notices a dead peer before the call's status does."""
    failed = aio.AioRpcError(
        grpc.StatusCode.INTERNAL, aio.Metadata(), aio.Metadata(), "Internal error from Core"
    )
    error = from_rpc_error(PeerAddress("n2", "n2:7423"), failed)
    assert isinstance(error, Unavailable)
    assert str(error) == "peer n2 at n2:7423: unavailable: the connection closed during a write"


async def test_one_bad_source_does_not_spoil_a_fetch(lab: Lab) -> None:
    one, two, three = await lab.node("n1"), await lab.node("n2"), await lab.node("n3")
    SMALL.put(one.layout)
    one.layout.quarantine_paths(SMALL.header.digest)[0].write_bytes(bytes(len(SMALL.pack)))
    SMALL.put(two.layout)
    dead = PeerAddress("n9", "127.0.0.1:1")
    await three.receiver.fetch([dead, one.peer, two.peer], SMALL.header)
    assert_holds(three, SMALL)


async def test_fetch_without_any_source_gives_up(lab: Lab) -> None:
    node = await lab.node("n1")
    with pytest.raises(Unavailable, match=r"n9 at 127\.0\.0\.1:1"):
        await node.receiver.fetch([PeerAddress("n9", "127.0.0.1:1")], SMALL.header)
    with pytest.raises(Unavailable, match="no peer"):
        await node.receiver.fetch([], SMALL.header)
    await assert_lacks(node, SMALL)


async def test_concurrent_arrivals_of_one_pack_share_a_transfer(lab: Lab) -> None:
    one, two = await lab.node("n1"), await lab.node("n2")
    LARGE.put(one.layout)
    fetches = [two.receiver.fetch([one.peer], LARGE.header) for _ in range(5)]
    stages = [one.sender.stage(two.peer, LARGE.header) for _ in range(3)]
    await asyncio.gather(*fetches, *stages)
    assert_holds(two, LARGE)
    assert counted(two, "fetch_in") + counted(two, "stage_in") == 1
    assert counted(one, "stage_out", "already_held") >= 2


async def test_stalled_fetch_completes_when_a_peer_sends_the_same_pack_unasked(
    lab: Lab, monkeypatch
) -> None:
    one, two = await lab.node("n1"), await lab.node("n2")
    LARGE.put(one.layout)
    asked = asyncio.Event()

    async def silent(*_):
        asked.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(two.receiver, "_fetch_from", silent)
    fetch = asyncio.ensure_future(two.receiver.fetch([one.peer], LARGE.header))
    await asked.wait()
    await one.sender.stage(two.peer, LARGE.header)
    await fetch
    assert_holds(two, LARGE)


async def test_cancelled_transfers_leave_nothing(lab: Lab) -> None:
    one, two = await lab.node("n1"), await lab.node("n2")
    big = make_pack(bytes(60_000_000), b"index")
    big.put(one.layout)

    def arriving() -> bool:
        return bool(list(two.layout.quarantine.glob("stage-*-pack.tmp")))

    for transfer in (
        one.sender.stage(two.peer, big.header),
        two.receiver.fetch([one.peer], big.header),
    ):
        task = asyncio.ensure_future(transfer)
        await wait_until(arriving)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await assert_lacks(two, big)
    await two.receiver.fetch([one.peer], big.header)
    assert_holds(two, big)


async def test_full_disk_fails_a_transfer_but_not_the_receiver(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = await lab.node("n1"), await lab.node("n2")
    SMALL.put(one.layout)

    def full(_descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr("os.fsync", full)
        with pytest.raises(StorageFull, match="no disk space"):
            await one.sender.stage(two.peer, SMALL.header)
        with pytest.raises(StorageFull, match="no disk space"):
            await two.receiver.fetch([one.peer], SMALL.header)
    assert two.fatal == []
    await assert_lacks(two, SMALL)
    await one.sender.stage(two.peer, SMALL.header)
    assert_holds(two, SMALL)


async def test_transfer_is_aborted_if_the_disk_fills_meanwhile(lab: Lab) -> None:
    one, two = await lab.node("n1"), await lab.node("n2")
    LARGE.put(one.layout)
    asked: list[int] = []

    def check(size_bytes: int) -> None:
        asked.append(size_bytes)
        if len(asked) > 2:  # somebody else writes too
            raise StorageFull("below the reserve")

    two.receiver.check_space = check
    with pytest.raises(StorageFull, match="below the reserve"):
        await one.sender.stage(two.peer, LARGE.header)
    assert asked[0] == len(LARGE.pack) + len(LARGE.index)
    assert len(asked) == 3
    assert two.receiver.lacks_space == {1}
    await assert_lacks(two, LARGE)


async def test_incoming_pack_on_a_full_disk_is_stored_after_evictions_free_space(lab: Lab) -> None:
    one, two = await lab.node("n1"), await lab.node("n2")
    LARGE.put(one.layout)
    freed: list[int] = []

    def check(size_bytes: int) -> None:
        if size_bytes > sum(freed):
            raise StorageFull("below the reserve")

    async def reclaim_space(size_bytes: int) -> None:
        freed.append(size_bytes)

    two.receiver.check_space, two.receiver.reclaim_space = check, reclaim_space
    await one.sender.stage(two.peer, LARGE.header)
    assert_holds(two, LARGE)
    assert not two.receiver.lacks_space


async def test_concurrent_transfers_cannot_reserve_the_same_free_space(lab: Lab) -> None:
    one, two = await lab.node("n1"), await lab.node("n2")
    other = make_pack(LARGE.pack[::-1], LARGE.index)
    for pack in (LARGE, other):
        pack.put(one.layout)
    goes_on = asyncio.Event()

    async def pace(_size: int) -> None:
        await goes_on.wait()

    def check(size_bytes: int) -> None:
        if size_bytes > 1.5 * len(LARGE.pack):
            raise StorageFull("below the reserve")

    two.receiver.check_space = check
    first = asyncio.ensure_future(two.receiver.fetch([one.peer], LARGE.header, pace=pace))
    await wait_until(lambda: bool(two.receiver._arrivals))
    with pytest.raises(StorageFull, match="below the reserve"):
        await two.receiver.fetch([one.peer], other.header)
    goes_on.set()
    await first
    assert_holds(two, LARGE)
    await two.receiver.fetch([one.peer], other.header)
    assert two.held.has(1, other.header.digest)


@pytest.mark.parametrize("edge", ["before_fsync", "before_rename", "before_folder_fsync"])
async def test_disk_error_is_fatal_for_the_receiver(lab: Lab, edge: str) -> None:
    one, two = await lab.node("n1"), await lab.node("n2")
    SMALL.put(one.layout)
    with failpoints.enabled(f"peer.stage.{edge}", "error"):
        with pytest.raises(Unavailable, match="going down"):
            await one.sender.stage(two.peer, SMALL.header)
        assert [error.exit_code for error in two.fatal] == [FatalError.EXIT_IO_ERROR]
        with pytest.raises(FatalError, match="check the disk"):
            await two.receiver.fetch([one.peer], SMALL.header)
    assert not two.held.has(1, SMALL.header.digest)
    await two.receiver.fetch([one.peer], SMALL.header)  # as after a restart: it is written anew
    assert_holds(two, SMALL)


async def test_registering_a_local_pack_as_held_fails_unless_its_files_exist(lab: Lab) -> None:
    node = await lab.node("n1")
    with pytest.raises(NotFound):
        await node.receiver.adopt(SMALL.header)
    SMALL.put(node.layout)
    await node.receiver.adopt(SMALL.header)
    assert node.held.has(1, SMALL.header.digest)


async def test_sending_calls_the_rate_limiter_for_every_byte(lab: Lab) -> None:
    one, two = await lab.node("n1"), await lab.node("n2")
    LARGE.put(one.layout)
    paces: list[int] = []

    async def pace(size: int) -> None:
        paces.append(size)

    one.sender._pace = pace
    await two.receiver.fetch([one.peer], LARGE.header)
    assert sum(paces) == len(LARGE.pack) + len(LARGE.index)


async def test_pull_succeeds_only_if_the_pack_is_on_the_target_nodes_disk(lab):
    one, two, three = [await lab.node(name) for name in ("n1", "n2", "n3")]
    with pytest.raises(Unavailable):
        await one.sender.pull(three.peer, two.peer, Progress(), LARGE.header)
    LARGE.put(two.layout)
    await one.sender.pull(three.peer, two.peer, Progress(), LARGE.header)
    assert_holds(three, LARGE)
    three.layout.quarantine_paths(LARGE.header.digest)[0].unlink()
    with pytest.raises(NotFound):
        await one.sender.pull(three.peer, two.peer, Progress(), LARGE.header)


@pytest.mark.parametrize("cause", ["silent", "unreached"])
async def test_a_sender_that_stalls_does_not_hold_up_a_fetch(lab, monkeypatch, cause):
    monkeypatch.setattr(transfers, "_POLL_INTERVAL_S", 0.01)
    one, two, three = [await lab.node(name) for name in ("n1", "n2", "n3")]
    SMALL.put(two.layout)
    three.receiver.links._is_unreached = lambda node: cause == "unreached" and node == "n1"
    three.receiver.limits = PackLimits(silence_s=0.05 if cause == "silent" else 3600)
    call = one.clients.stub(three.peer).StagePack()
    await call.write(peer_pb2.StagePackRequest(header=SMALL.header))
    assert "no progress" in await call.details()
    three.receiver.limits = PackLimits()
    await three.receiver.fetch([two.peer], SMALL.header)
    assert three.held.has(1, SMALL.header.digest)


@pytest.mark.parametrize("is_grown", [True, False])
async def test_fetch_waits_for_an_incoming_stream_unless_the_client_is_still_uploading(
    lab, monkeypatch, is_grown
):
    monkeypatch.setattr(receiver, "_GROWN_WAIT_S", 0)
    one, two, resume = await lab.node("n1"), await lab.node("n2"), asyncio.Event()
    SMALL.put(one.layout)

    async def batches():
        yield SMALL.pack
        await resume.wait()
        yield SMALL.index

    stream = asyncio.create_task(
        one.sender.stream(two.peer, SMALL.header, batches(), Progress(), lambda: is_grown)
    )
    await wait_until(lambda: any(incoming.received_bytes for incoming in two.receiver._streams))
    fetch = asyncio.create_task(two.receiver.fetch([one.peer], SMALL.header))
    await (asyncio.sleep(0) if is_grown else fetch)
    resume.set()
    await asyncio.gather(stream, fetch)
    assert counted(two, "fetch_in") == (not is_grown)


async def start_slow_fetch(node, source):
    """Returns a fetch of LARGE that has received one chunk and gets no further."""
    chunks = []

    async def pace(size):
        chunks.append(size)
        if len(chunks) > 1:
            await asyncio.Event().wait()

    fetch = asyncio.create_task(node.receiver.fetch([source.peer], LARGE.header, pace=pace))
    await wait_until(lambda: len(chunks) > 1)
    return fetch


async def test_slow_pack_fetch_is_superseded_by_a_later_request_to_pull_from_a_nearer_peer(lab):
    far, near, node = [await lab.node(name) for name in ("n1", "n2", "n3")]
    LARGE.put(far.layout)
    LARGE.put(near.layout)
    fetch = await start_slow_fetch(node, far)
    await far.sender.pull(node.peer, near.peer, Progress(), LARGE.header)
    await fetch
    assert node.held.has(1, LARGE.header.digest)
    assert counted(near, "fetch_out") == 1


async def test_slow_pack_fetch_is_superseded_by_an_incoming_stream_once_the_client_upload_ends(
    lab, monkeypatch
):
    monkeypatch.setattr(receiver, "_GROWN_WAIT_S", 0)
    one, two = await lab.node("n1"), await lab.node("n2")
    LARGE.put(one.layout)
    grown = asyncio.Event()

    async def batches():
        yield LARGE.pack[:100]
        await grown.wait()
        yield LARGE.pack[100:] + LARGE.index

    stream = asyncio.create_task(
        one.sender.stream(two.peer, LARGE.header, batches(), Progress(), grown.is_set)
    )
    await wait_until(lambda: two.receiver._streams)
    fetch = await start_slow_fetch(two, one)
    grown.set()
    await asyncio.gather(stream, fetch)
    assert two.held.has(1, LARGE.header.digest)
    assert counted(two, "fetch_in") == 0


@pytest.mark.parametrize(
    ("write_s", "sizes_kib"),
    [
        ([0] * 6, [256] * 4 + [1024] * 2),
        ([1] * 12, [256] * 12),
        ([0, 0, 0, 0, 4, 1, 1, 1, 1], [256] * 4 + [1024] + [256] * 4),
    ],
    ids=["fast", "slow", "slow once its buffers are full"],
)
async def test_chunk_size_shrinks_on_a_slow_link(lab, monkeypatch, write_s, sizes_kib):
    one, pack, sizes = await lab.node("n1"), make_pack(bytes(3 * 2**20 - 1), b"i"), []
    pack.put(one.layout)
    clock = SimpleNamespace(monotonic=lambda: sum(write_s[: len(sizes)]))
    monkeypatch.setattr(sender, "time", clock)

    async def write(response):
        sizes.append(len(response.chunk) // 1024)

    await one.sender.serve_fetch(peer_pb2.FetchPackRequest(pack=pack.header), write)
    assert sizes == sizes_kib


async def test_a_large_pack_is_synced_while_it_arrives(lab, monkeypatch):
    monkeypatch.setattr(growing_file, "_UNSYNCED_BYTES_MAX", 2 * 2**20)
    one, two, synced = await lab.node("n1"), await lab.node("n2"), []
    LARGE.put(one.layout)
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor).st_size))
    await one.sender.stage(two.peer, LARGE.header)
    assert synced[:2] == [2 * 2**20, 4 * 2**20]


def stream_unnamed(source, target, start, named):
    """Streams `start` without a name, and the rest of LARGE once the event `named` is set."""
    header = peer_pb2.PackHeader(group=1)

    async def batches():
        for offset in range(0, len(start), 2**20):
            yield start[offset : offset + 2**20]
        await named.wait()
        header.CopyFrom(LARGE.header)

    stream = source.sender.stream(target.peer, header, batches(), Progress(), lambda: False)
    return asyncio.create_task(stream)


@pytest.mark.parametrize(
    "start",
    [b"", LARGE.pack[:5], LARGE.pack[:3_000_000], bytes(12) + LARGE.pack[12:3_000_000]],
    ids=["nothing", "a few bytes", "most", "with another header"],
)
async def test_transfer_reuses_the_bytes_streamed_before_the_digest_was_known(
    lab, monkeypatch, start
):
    monkeypatch.setattr(pack_files, "_REHASH_BYTES", 1_500_000)
    one, two, named = await lab.node("n1"), await lab.node("n2"), asyncio.Event()
    LARGE.put(one.layout)
    named.set()
    await stream_unnamed(one, two, start, named)
    assert_holds(two, LARGE)
    assert copied_bytes(one, "stage_out") == len(LARGE.pack) + len(LARGE.index)


@pytest.mark.parametrize("start", [bytes(13), bytes(6_000_000)], ids=["other", "too many"])
async def test_wrong_bytes_streamed_before_the_digest_was_known_are_refused(lab, start):
    one, two, named = await lab.node("n1"), await lab.node("n2"), asyncio.Event()
    LARGE.put(one.layout)
    named.set()
    with pytest.raises(InvalidArgument):
        await stream_unnamed(one, two, start, named)
    await assert_lacks(two, LARGE)


async def test_slow_pack_fetch_is_superseded_by_an_incoming_stream_once_its_digest_is_known(lab):
    one, two, named = await lab.node("n1"), await lab.node("n2"), asyncio.Event()
    LARGE.put(one.layout)
    stream = stream_unnamed(one, two, LARGE.pack[:3_000_000], named)
    fetch = await start_slow_fetch(two, one)
    named.set()
    await asyncio.gather(stream, fetch)
    assert counted(two, "fetch_in") == 0
    await wait_until(lambda: len(list(two.layout.quarantine.iterdir())) == 2)
    assert_holds(two, LARGE)


async def test_stream_without_a_digest_may_use_only_half_of_the_free_space(lab, monkeypatch):
    one, two, named = await lab.node("n1"), await lab.node("n2"), asyncio.Event()
    LARGE.put(one.layout)

    def check_space(size):
        if size + sum(file.stat().st_size for file in two.layout.quarantine.iterdir()) > 6_000_000:
            raise StorageFull("no space")

    monkeypatch.setattr(two.receiver, "check_space", check_space)
    named.set()
    with pytest.raises(StorageFull):
        await stream_unnamed(one, two, LARGE.pack[: 4 * 2**20], named)
    await assert_lacks(two, LARGE)
    await one.sender.stage(two.peer, LARGE.header)
