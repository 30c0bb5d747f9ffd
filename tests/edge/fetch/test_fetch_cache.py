"""Finished answers: built once, kept within a limit, and for those who may see as much."""

import asyncio
import itertools
import threading
import zlib
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any

import pytest
from support.edge import EdgeUnderTest, edge_config, running_edge
from support.git import WorkTree, clone, git
from support.raw_http import FETCH_TYPE, packet, request
from support.waiting import PATIENCE_S

from quorepo.rpc.edge.fetch.fetch_cache import FetchCache, FetchFiles, ResponsePack
from quorepo.rpc.edge.fetch.fetch_keys import negotiation_key, pack_key
from quorepo.rpc.edge.fetch.pack_stream import send_pack, small_reply
from quorepo.rpc.edge.fetch.small_replies import SmallReplies
from quorepo.rpc.edge.shared_calls import Notify, SharedCalls
from quorepo.storage.errors import DamagedPack, StorageFull, Unavailable
from quorepo.storage.git.builder.fetch_jobs import BuiltPack
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.protocol.filters import ObjectFilter
from quorepo.storage.git.protocol.pktline import Marker, read_all
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.workers.jobs import Job

SHA1 = ObjectFormat.SHA1


def silence(_text: str) -> None:
    """Nobody listens."""


def run(coroutine: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(coroutine, PATIENCE_S))


def test_concurrent_waiters_share_one_call() -> None:
    calls: SharedCalls[int] = SharedCalls()
    go = asyncio.Event()
    made: list[int] = []
    heard: list[str] = []

    async def call(notify: Notify) -> int:
        made.append(1)
        await go.wait()
        notify("halfway")
        return 7

    async def scenario() -> None:
        waiting = [asyncio.create_task(calls.run("k", call, heard.append)) for _ in range(5)]
        await asyncio.sleep(0)
        waiting[0].cancel()
        await asyncio.wait({waiting[0]})
        go.set()
        assert await asyncio.gather(*waiting[1:]) == [7] * 4
        assert len(calls) == 0
        assert await calls.run("k", call, silence) == 7

    run(scenario())
    assert len(made) == 2
    assert heard == ["halfway"] * 4


def test_a_call_that_nobody_waits_for_is_cancelled_and_made_again_later() -> None:
    calls: SharedCalls[int] = SharedCalls()
    ended: list[int] = []

    async def endless(_notify: Notify) -> int:
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(1)
        return 0

    async def quick(_notify: Notify) -> int:
        return 8

    async def scenario() -> None:
        waiting = [asyncio.create_task(calls.run("k", endless, silence)) for _ in range(2)]
        await asyncio.sleep(0)
        waiting[0].cancel()
        await asyncio.wait({waiting[0]})
        assert not ended
        waiting[1].cancel()
        await asyncio.wait({waiting[1]})
        assert ended
        assert await calls.run("k", quick, silence) == 8

    run(scenario())


def test_shared_calls_failure_reaches_all_waiters_and_is_not_cached() -> None:
    calls: SharedCalls[int] = SharedCalls()

    async def broken(_notify: Notify) -> int:
        await asyncio.sleep(0)
        raise Unavailable("the worker process died")

    async def scenario() -> None:
        results = await asyncio.gather(
            *(calls.run("k", broken, silence) for _ in range(3)), return_exceptions=True
        )
        assert [type(result) for result in results] == [Unavailable] * 3
        assert len(calls) == 0

    run(scenario())


def files_in(folder: Path) -> FetchFiles:
    files = FetchFiles(folder)
    files.clear()
    return files


def test_an_edge_that_starts_before_its_core_keeps_the_data_directory_private(
    tmp_path: Path,
) -> None:
    files_in(tmp_path / "data")
    assert (tmp_path / "data").stat().st_mode & 0o777 == 0o700


def builder(size: int, built: list[int]) -> Callable[[Path, Notify], Any]:
    async def build(out: Path, _notify: Notify) -> BuiltPack:
        built.append(size)
        out.write_bytes(bytes(size))
        return result_of(out, size)

    return build


def result_of(path: Path, size: int, sealed: bool = True) -> BuiltPack:
    return BuiltPack(size, 1, ((path, 0, size),), sealed)


def test_least_recently_used_pack_is_evicted(tmp_path: Path) -> None:
    cache = FetchCache(files_in(tmp_path), 250)
    built: list[int] = []

    async def scenario() -> None:
        for key in (b"a", b"b", b"a", b"c", b"a", b"b"):
            answer = await cache.build(key, SHA1, builder(100, built), silence)
            with cache.using(key):
                assert answer.file.stat().st_size == 100

    run(scenario())
    assert len(built) == 4  # a, b, c, and b again
    assert cache.bytes_held == 200
    assert {path.stat().st_size for path in cache.paths()} == {100}
    assert cache.paths() == set((tmp_path / "tmp").iterdir())


@pytest.mark.parametrize("bytes_max", [0, 99])
def test_pack_larger_than_the_cache_is_kept_only_while_it_is_sent(
    tmp_path: Path, bytes_max: int
) -> None:
    cache = FetchCache(files_in(tmp_path), bytes_max)

    async def scenario() -> None:
        answer = await cache.build(b"a", SHA1, builder(100, []), silence)
        with cache.using(b"a"):
            with cache.using(b"a"):
                assert cache.get(b"a") is answer
            assert answer.file.exists()
        assert cache.get(b"a") is None

    run(scenario())
    assert list((tmp_path / "tmp").iterdir()) == []


@pytest.mark.parametrize(("large", "is_small_kept"), [(100, False), (101, True)])
def test_all_waiters_get_their_answer_while_a_download_fills_the_cache(
    tmp_path: Path, large: int, is_small_kept: bool
) -> None:
    cache = FetchCache(files_in(tmp_path), 100)

    async def fetch() -> bytes:
        with cache.using(b"small"):
            return (await cache.build(b"small", SHA1, builder(10, []), silence)).file.read_bytes()

    async def scenario() -> None:
        with cache.using(b"large"):
            await cache.build(b"large", SHA1, builder(large, []), silence)
            assert await asyncio.gather(fetch(), fetch(), fetch()) == [bytes(10)] * 3
        assert cache.keys() == {b"small" if is_small_kept else b"large"}

    run(scenario())


def test_cache_is_emptied_and_the_build_retried_when_the_disk_is_full(tmp_path: Path) -> None:
    cache = FetchCache(files_in(tmp_path), 1000)
    attempts: list[int] = []

    async def full(out: Path, notify: Notify) -> BuiltPack:
        attempts.append(cache.bytes_held)
        if cache.bytes_held:
            raise StorageFull("no disk space for the response")
        return await builder(50, [])(out, notify)

    async def scenario() -> None:
        await cache.build(b"a", SHA1, builder(100, []), silence)
        await cache.build(b"b", SHA1, full, silence)

    run(scenario())
    assert attempts == [100, 0]
    assert cache.bytes_held == 50


def test_a_failed_build_leaves_no_file(tmp_path: Path) -> None:
    cache = FetchCache(files_in(tmp_path), 1000)

    async def broken(out: Path, _notify: Notify) -> BuiltPack:
        out.write_bytes(b"half")
        raise Unavailable("the worker process died")

    async def scenario() -> None:
        with pytest.raises(Unavailable):
            await cache.build(b"a", SHA1, broken, silence)

    run(scenario())
    assert list((tmp_path / "tmp").iterdir()) == []


class Sink:
    """A `Reply` that keeps what it is given: at once when the client is quick, else with the next
    write, as a socket does. `quick` says it of each write in turn."""

    def __init__(self, quick: Sequence[bool] = (True,)) -> None:
        self.quick = itertools.cycle(quick)
        self.unsent: bytes | bytearray | memoryview = b""
        self.data = b""
        self.writes = 0
        self.ended = False
        self.announced: int | None = None

    def announce(self, size: int) -> None:
        self.announced = size

    async def write(self, data: bytes | bytearray | memoryview) -> bool:
        assert not self.ended
        self.data += self.unsent
        self.unsent = data
        self.writes += 1
        is_quick = next(self.quick)
        if is_quick:
            self._flush()
        return is_quick

    async def write_last(self, data: bytes | bytearray | memoryview) -> None:
        await self.write(data)
        self._flush()
        self.ended = True

    def _flush(self) -> None:
        self.data += self.unsent
        self.unsent = b""

    def close_after(self) -> None:
        raise AssertionError

    def abort(self) -> None:
        raise AssertionError


async def send(sink: Sink, request: FetchRequest, answer: ResponsePack, before: bytes) -> None:
    """As rpc/edge/fetch/fetch_handler.py does it."""
    data = small_reply(request, answer, before)
    await (send_pack(sink, request, answer, before) if data is None else sink.write_last(data))


@pytest.mark.parametrize("sealed", [True, False])
@pytest.mark.parametrize("side_band", [0, 1000, 65520])
@pytest.mark.parametrize(
    "size", [1, 65515, 65516, 4 * 65515 - 9, 4 * 65515 + 1, 700_001, 9_000_007]
)
@pytest.mark.parametrize("quick", [(True,), (False,), (True, True, False)])
def test_pack_is_sent_complete_and_in_order_with_or_without_side_band(
    tmp_path: Path, side_band: int, size: int, sealed: bool, quick: Sequence[bool]
) -> None:
    content = bytes(number * 7 % 251 for number in range(1000)) * (size // 1000 + 1)
    first, second = tmp_path / "first", tmp_path / "second"
    first.write_bytes(b"header" + content[:size] + b"rest")
    second.write_bytes(content[:9])
    parts = ((second, 0, 9), (first, 6, 6 + size))
    sent = content[:9] + content[:size]
    sink = Sink(quick)

    async def scenario() -> None:
        size = len(sent) + (0 if sealed else 20)
        answer = ResponsePack(size, 1, parts, second, 9, SHA1, sealed, file_crc32=zlib.crc32(sent))
        request = FetchRequest(2, (b"x" * 20,), side_band=side_band)
        await send(sink, request, answer, b"0008NAK\n")

    run(scenario())
    assert sink.writes <= 1 + len(sent) // (4 * 65515), "no write of little bytes alone"
    assert sink.announced in (None, len(sink.data))
    expected = sent if sealed else sent + SHA1.new_hash(sent).digest()
    if not side_band:
        assert sink.data == b"0008NAK\n" + expected
        return
    first_line, *rest, end = read_all(sink.data)
    assert (first_line, end) == (b"NAK\n", Marker.FLUSH)
    frames = [frame for frame in rest if not isinstance(frame, Marker)]
    assert {frame[0] for frame in frames} == {1}
    assert max(map(len, frames)) <= side_band - 4
    assert b"".join(frame[1:] for frame in frames) == expected


def test_missing_or_truncated_stored_pack_raises_an_error(tmp_path: Path) -> None:
    async def scenario() -> None:
        gone, sink = tmp_path / "gone", Sink()
        request = FetchRequest(2, (b"x" * 20,), side_band=65520)
        answer = ResponsePack(9, 1, ((gone, 0, 9),), gone, 0, SHA1, True)
        with pytest.raises(DamagedPack):
            await send(sink, request, answer, b"before")
        gone.write_bytes(b"short")
        with pytest.raises(DamagedPack):
            await send(sink, request, answer, b"before")
        assert not sink.writes, "the answer can be made anew"
        large = ResponsePack(300_000, 1, ((gone, 0, 300_000),), gone, 0, SHA1, True)
        with pytest.raises(Unavailable):
            await send(sink, request, large, b"before")

    run(scenario())


def test_cache_keys_differ_exactly_when_the_pack_would_differ() -> None:
    a, b, seen = b"a" * 20, b"b" * 20, b"seen"
    plain = FetchRequest(2, (a, b), ofs_delta=True)
    same = FetchRequest(0, (b, a), (b"c" * 20,), ofs_delta=True, agent="git/oxide-1", side_band=999)
    nothing = Negotiation()
    assert pack_key(seen, plain, nothing) == pack_key(seen, same, nothing)
    others = [
        pack_key(b"other", plain, nothing),
        pack_key(seen, FetchRequest(2, (a,), ofs_delta=True), nothing),
        pack_key(seen, FetchRequest(2, (a, b)), nothing),
        pack_key(seen, FetchRequest(2, (a, b), ofs_delta=True, thin_pack=True), Negotiation((b,))),
        pack_key(seen, FetchRequest(2, (a, b), ofs_delta=True, include_tag=True), nothing),
        pack_key(seen, FetchRequest(2, (a, b), ofs_delta=True, client_shallow=(a,)), nothing),
        pack_key(seen, FetchRequest(2, (a,), ofs_delta=True), Negotiation((b,))),
        pack_key(seen, plain, Negotiation((b,))),
        pack_key(seen, plain, Negotiation((), False, (b,))),
        pack_key(seen, plain, Negotiation((), False, (), (b,))),
    ]
    for limit in (0, 5):
        bound = FetchRequest(2, (a, b), ofs_delta=True, filter=ObjectFilter(limit))
        others.append(pack_key(seen, bound, nothing))
    assert len({pack_key(seen, plain, nothing), *others}) == 1 + len(others)
    deeper = FetchRequest(2, (a, b), ofs_delta=True, depth=3)
    keys = {negotiation_key(s, r, ()) for s in (seen, b"o") for r in (plain, deeper)}
    assert len(keys) == 4


@pytest.fixture
def counted(server: EdgeUnderTest, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The worker jobs that fetches started."""
    jobs: list[str] = []
    inner = server.edge.pools.workers.run

    async def counting(job: Job[Any], *arguments: Any) -> Any:
        jobs.append(job.name)
        return await inner(job, *arguments)

    monkeypatch.setattr(server.edge.pools.workers, "run", counting)
    return jobs


def test_concurrent_identical_clones_are_built_once(
    server: EdgeUnderTest, work: WorkTree, path: str, counted: list[str], tmp_path: Path
) -> None:
    for number in range(20):
        work.commit(f"change {number}", {f"{number}.txt": f"{number}\n" * 3000})
    work.git("push", server.url(path), "main")
    counted.clear()
    targets = [tmp_path / f"clone-{number}" for number in range(12)]
    threads = [threading.Thread(target=clone, args=(server.url(path), t)) for t in targets]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert counted == ["build_pack"]
    for target in targets:
        assert git("rev-parse", "HEAD", cwd=target).stdout.strip() == work.head()
        git("fsck", "--full", "--strict", cwd=target)


def test_push_invalidates_the_cached_pack(
    server: EdgeUnderTest, work: WorkTree, path: str, counted: list[str], tmp_path: Path
) -> None:
    work.commit("first", {"a.txt": "a\n"})
    work.git("push", server.url(path), "main")
    clone(server.url(path), tmp_path / "one")
    clone(server.url(path), tmp_path / "two")
    assert counted.count("build_pack") == 1
    oid = work.commit("second", {"a.txt": "b\n"})
    work.git("push", server.url(path), "main")
    target = clone(server.url(path), tmp_path / "three")
    assert git("rev-parse", "HEAD", cwd=target).stdout.strip() == oid
    assert counted.count("build_pack") == 2


def test_cached_pack_whose_file_is_gone_is_rebuilt(
    server: EdgeUnderTest,
    work: WorkTree,
    path: str,
    counted: list[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server.edge.fetch.fetches, "small_replies", SmallReplies(0))
    work.commit("first")
    work.git("push", server.url(path), "main")
    clone(server.url(path), tmp_path / "one")
    for kept in server.edge.replica.fetch_cache.paths():
        kept.unlink()
    clone(server.url(path), tmp_path / "two")
    assert counted.count("build_pack") == 2


@pytest.mark.parametrize("when", ["at once", "negotiate", "build_pack"])
def test_fetch_retries_if_its_packs_are_replaced_meanwhile(
    server: EdgeUnderTest,
    work: WorkTree,
    path: str,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    when: str,
) -> None:
    work.commit("first")
    work.git("push", server.url(path), "main")
    inner = server.edge.pools.workers.run
    failed: list[str] = []

    async def replaced(job: Job[Any], *arguments: Any) -> Any:
        if job.name == when and not failed:
            failed.append(job.name)
            raise DamagedPack("pack file 'pack-1.pack' is not on this node")
        return await inner(job, *arguments)

    def at_once(*arguments: Any) -> Negotiation | None:
        """None: a worker is asked."""
        if when == "at once" and not failed:
            failed.append(when)
            raise DamagedPack("pack file 'pack-1.pack' is not on this node")
        return None

    monkeypatch.setattr(server.edge.pools.workers, "run", replaced)
    monkeypatch.setattr("quorepo.rpc.edge.fetch.fetch_handler.try_negotiate_inline", at_once)
    target = clone(server.url(path), tmp_path / "clone")
    assert failed
    assert git("rev-parse", "HEAD", cwd=target).stdout.strip() == work.head()


def test_identical_small_fetch_is_served_from_memory(
    server: EdgeUnderTest, work: WorkTree, path: str, counted: list[str]
) -> None:
    work.git("push", server.url(path), f"{work.commit('first')}:refs/heads/main")
    body = packet(f"want {work.head()}".encode()) + b"0000" + packet(b"done\n")
    ask = ("POST", f"/{path}/git-upload-pack", body, {"Content-Type": FETCH_TYPE})
    answer = request(server, *ask).body
    assert request(server, *ask).body == answer
    counted.clear()
    for kept in server.edge.replica.fetch_cache.paths():
        kept.unlink(missing_ok=True)
    assert request(server, *ask).body == answer
    assert not counted


def test_clone_leaves_no_pack_file_behind_if_the_fetch_cache_is_disabled(
    work: WorkTree, tmp_path: Path
) -> None:
    limits = {"limits": {"fetch_cache_bytes_max": 0}}
    with running_edge(edge_config(tmp_path / "node" / "data", **limits)) as server:
        work.commit("first", {"a.txt": "a\n"})
        work.git("push", server.url("team/app"), "main")
        clone(server.url("team/app"), tmp_path / "clone")
        server.settle()
        assert list((tmp_path / "node" / "data" / "tmp").iterdir()) == []
        assert server.edge.replica.fetch_cache.bytes_held == 0


def test_a_fetch_of_one_commit_needs_no_worker(
    server: EdgeUnderTest, work: WorkTree, path: str, counted: list[str], tmp_path: Path
) -> None:
    work.commit("first", {"a.txt": "a\n", "dir/b.txt": "b\n"})
    work.git("push", server.url(path), "main")
    targets = [clone(server.url(path), tmp_path / name) for name in ("one", "two")]
    work.commit("second", {"a.txt": "a\nb\n"})
    work.git("push", server.url(path), "main")
    git("fetch", "--quiet", cwd=targets[0])  # opens what the next one needs
    server.settle()
    counted.clear()
    server.edge.fetch.fetches.small_replies = SmallReplies(0)
    git("fetch", "--quiet", cwd=targets[1])
    assert counted == []
    for target in targets:
        assert git("rev-parse", "origin/main", cwd=target).stdout.strip() == work.head()
        git("fsck", "--full", "--strict", cwd=target)


def test_pack_checksum_is_recomputed_only_after_a_failure(tmp_path: Path) -> None:
    async def scenario() -> None:
        file = tmp_path / "pack"
        answer = ResponsePack(24, 1, ((file, 0, 4),), file, 4, SHA1, False)
        answer.start_trailer()
        with pytest.raises(Unavailable, match="is gone"):
            await answer.trailer()
        file.write_bytes(b"PACK")
        for _ in range(2):
            answer.start_trailer()
            assert await answer.trailer() == SHA1.new_hash(b"PACK").digest()
            file.unlink(missing_ok=True)

    run(scenario())
