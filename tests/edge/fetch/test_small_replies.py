"""Whole small answers to fetches that are kept in memory, and sent for the very same request."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from support.edge import edge_config, running_edge
from support.git import WorkTree
from support.raw_http import FETCH_TYPE, packet, request

from quorepo.rpc.edge.fetch.fetch_handler import FetchHandler
from quorepo.rpc.edge.fetch.small_replies import SmallReplies, SmallReply
from quorepo.rpc.edge.shared_calls import Notify
from quorepo.storage.errors import DamagedPack
from quorepo.storage.git.builder.small_fetch import small_pack
from quorepo.storage.git.protocol.fetch_request import FetchRequest
from quorepo.storage.packs.read_budget import TooMuchWork
from quorepo.storage.workers.jobs import Job


def test_fetch_reply_cache_evicts_the_least_recently_used_to_stay_within_its_size() -> None:
    """limits.fetch_replies_bytes_max"""
    replies = SmallReplies(10_000)
    request = FetchRequest(2, (b"x" * 20,))
    keys = [(b"seen", 2, b"request %d" % number) for number in range(4)]
    for key in keys[:3]:
        replies.put(key, SmallReply(request, bytes(2000), 1900))
    assert replies.get(keys[0]) is not None  # used last: the others go first
    replies.put(keys[3], SmallReply(request, bytes(2000), 1900))
    assert [key in keys and replies.get(key) is not None for key in keys] == [
        True,
        False,
        True,
        True,
    ]
    assert 0 < replies.bytes_held <= 10_000
    held, large = replies.bytes_held, (b"seen", 2, bytes(9000))
    replies.put(large, SmallReply(request, bytes(2000), 1900))
    assert (replies.get(large), replies.bytes_held) == (None, held)


@pytest.mark.parametrize("bytes_max", [0, 100_000])
def test_fetch_replies_are_cached_unless_fetch_replies_bytes_max_is_zero(
    work: WorkTree, tmp_path: Path, bytes_max: int
) -> None:
    limits = {"fetch_replies_bytes_max": bytes_max}
    with running_edge(edge_config(tmp_path / "node" / "data", limits=limits)) as server:
        want = packet(f"want {work.commit('first')} side-band-64k ofs-delta".encode())
        work.git("push", server.url("team/app"), "main")
        body = want + b"0000" + packet(b"done")
        ask = ("POST", "/team/app/git-upload-pack", body, {"Content-Type": FETCH_TYPE})
        for _ in range(2):  # the first one opens the packs
            assert b"PACK" in request(server, *ask).body
            server.settle()
        assert bool(server.edge.fetch.small_replies.bytes_held) == bool(bytes_max)


def test_reply_whose_preamble_was_already_sent_is_not_cached(
    work: WorkTree, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What was told of the work took the preamble along, the packs were replaced, and the second
    attempt was quick: others who asked the same got its answer without a preamble."""
    limits = {"limits": {"fetch_cache_bytes_max": 0}}
    with running_edge(edge_config(tmp_path / "node" / "data", **limits)) as server:
        first = work.commit("first", {"a.txt": "a\n"})
        work.git("push", server.url("team/app"), "main")
        second = work.commit("second", {"a.txt": "a\nb\n"})
        work.git("push", server.url("team/app"), "main")
        want = packet(f"want {second} side-band-64k ofs-delta\n".encode()) + b"0000"
        body = want + packet(f"have {first}\n".encode()) + packet(b"done\n")
        ask = ("POST", "/team/app/git-upload-pack", body, {"Content-Type": FETCH_TYPE})
        kept = server.edge.fetch.small_replies
        monkeypatch.setattr(server.edge.fetch.fetches, "small_replies", SmallReplies(0))
        request(server, *ask)  # opens what the next one needs
        server.settle()
        whole = request(server, *ask).body
        monkeypatch.setattr(server.edge.fetch.fetches, "small_replies", kept)
        happened: list[str] = []
        begun = asyncio.Event()
        run_job, take_preamble = server.edge.pools.workers.run, FetchHandler._take_preamble

        async def telling(job: Job[Any], repository: Any, timeout_s: float, notify: Notify) -> Any:
            if job.name == "build_pack":
                notify("Counting objects\n")
                await begun.wait()
            return await run_job(job, repository, timeout_s, notify)

        def taken(fetch: FetchHandler) -> bytes:
            begun.set()
            return take_preamble(fetch)

        def long_at_first(*arguments: Any) -> bytes:
            happened.append("at once")
            if len(happened) == 1:
                raise TooMuchWork
            return small_pack(*arguments)

        def replaced(*_arguments: Any) -> bytes:
            happened.append("replaced")
            raise DamagedPack("pack file 'pack-1.pack' is not on this node")

        monkeypatch.setattr(server.edge.pools.workers, "run", telling)
        monkeypatch.setattr(FetchHandler, "_take_preamble", taken)
        monkeypatch.setattr("quorepo.rpc.edge.fetch.fetch_handler.small_pack", long_at_first)
        monkeypatch.setattr("quorepo.rpc.edge.fetch.fetch_handler.small_reply", replaced)
        assert b"Counting objects" in request(server, *ask).body
        assert happened == ["at once", "replaced", "at once"]
        assert request(server, *ask).body == whole
