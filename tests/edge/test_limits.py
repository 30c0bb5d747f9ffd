"""Every limit of a push or a fetch is refused by its name, and leaves nothing behind."""

import asyncio
import random
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from support.configured_keys import configured_keys
from support.edge import EdgeUnderTest, edge_config, running_edge
from support.git import ENVIRONMENT
from support.raw_http import FETCH_TYPE, ZERO, Answer, commands, packet, push, request
from support.repositories.packing import PackWriter, copy, delta, insert, object_id
from support.waiting import PATIENCE_S, eventually

from quorepo.internal.v1 import log_pb2
from quorepo.storage.limits import StorageLimits
from quorepo.storage.packs.packfile import BLOB

NARROW: dict[str, Any] = {
    "push_bytes_max": 20_000,
    "inline_pack_bytes_max": 2000,
    "push_objects_max": 8,
    "object_bytes_max": 4000,
    "push_inflated_bytes_max": 12_000,
    "delta_result_bytes_max": 3000,
    "delta_depth_max": 3,
    "refs_per_push_max": 2,
    "ref_name_bytes_max": 64,
    "ref_name_levels_max": 4,
    "push_options_max": 2,
    "push_options_bytes_max": 50,
    "filters_combined_max": 3,
    "negotiation_lines_max": 100,
    "fetch_request_bytes_max": 8192,
}
# The other limits, each with a file whose tests set it.
ELSEWHERE = {
    "lfs_file_bytes_max": "edge/lfs/test_lfs_transfers.py",
    "worker_memory_bytes_max": "unit/storage/workers/test_worker_pool.py",
    "worker_cache_bytes_max": "unit/storage/verify/test_ingest.py",
    "batch_requests_max": "edge/grpc/test_grpc_limits.py",
    "session_commands_max": "edge/http/test_smart_http.py",
    "request_idle_s": "edge/http/test_early_refusals.py",
    "request_bytes_per_s_min": "edge/http/test_slow_clients.py",
    "refs_per_transaction_max": "edge/writes/test_push_in_parts.py",
    "open_packs_max": "edge/reads/test_views.py",
    "bundle_url_s": "edge/fetch/test_bundles.py",
    "fetch_replies_bytes_max": "edge/fetch/test_small_replies.py",
    "fetch_cache_bytes_max": "edge/fetch/test_fetch_cache.py",
}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EdgeUnderTest]:
    directory = tmp_path_factory.mktemp("narrow") / "data"
    workers = {"count": 1, "queue_max": 1}
    queue = {"create_on_push": True, "waiting_max": 1}
    config = edge_config(directory, limits=NARROW, workers=workers, push=queue)
    with running_edge(config) as server:
        yield server


def chain(length: int) -> tuple[bytes, bytes]:
    """A pack of one blob and `length` deltas, each upon the one before; the last one's id."""
    writer = PackWriter()
    content = b"x" * 40
    offset = writer.whole(BLOB, content)
    for number in range(length):
        step = b"%04d" % number
        offset = writer.ofs_delta(offset, delta(len(content), 44, copy(0, 40), insert(step)))
        content = content[:40] + step
    return writer.finish(), object_id(BLOB, content)


def blobs(*contents: bytes) -> tuple[bytes, bytes]:
    writer = PackWriter()
    for content in contents:
        writer.whole(BLOB, content)
    return writer.finish(), object_id(BLOB, contents[0])


def delta_bomb() -> tuple[bytes, bytes]:
    """Six bytes of a delta say 64 KiB."""
    writer = PackWriter()
    base = writer.whole(BLOB, b"x" * 1000)
    writer.ofs_delta(base, delta(1000, 10_000, *[copy(0, 1000)] * 10))
    return writer.finish(), object_id(BLOB, b"x" * 10_000)


PACKS = {
    "push_objects_max": blobs(*(b"%d" % number for number in range(9))),
    "object_bytes_max": blobs(b"\0" * 4001),
    "push_inflated_bytes_max": blobs(*(b"%d" % number * 3000 for number in range(5))),
    "delta_result_bytes_max": delta_bomb(),
    "delta_depth_max": chain(4),
}


@pytest.mark.parametrize("key", PACKS)
def test_pack_over_a_limit_is_refused_with_the_name_of_the_limit(
    server: EdgeUnderTest, path: str, key: str
) -> None:
    pack, oid = PACKS[key]
    answer = push(server, path, commands(f"{ZERO} {oid.hex()} refs/tags/x") + pack)
    first, second = answer.report()
    assert f"limits.{key} is {NARROW[key]}" in first
    assert second == f"ng refs/tags/x unpacker error: {first.removeprefix('unpack ')}"
    assert b"refs/tags" not in advertised(server, path)


def test_large_file_refusal_gives_a_command_that_finds_its_path(server, path, tmp_path) -> None:
    def shell(line: str) -> subprocess.CompletedProcess[str]:
        command = ["sh", "-c", line]
        return subprocess.run(
            command, cwd=tmp_path, env=ENVIRONMENT, capture_output=True, text=True, check=False
        )

    (tmp_path / "poster.psd").write_bytes(bytes(NARROW["object_bytes_max"] + 1))
    commit = "git -c user.name=a -c user.email=a@example.com commit -qm m"
    shell(f"git init -q && git add . && {commit} && git rm -q poster.psd && {commit}")
    refusal = shell(f"git push {server.url(path)} HEAD:refs/heads/main").stderr
    assert shell(refusal.split("`")[1]).stdout.endswith("4001 poster.psd\n")


def test_pack_exactly_at_the_limits_is_accepted(server: EdgeUnderTest, path: str) -> None:
    for number, (pack, oid) in enumerate([chain(3), blobs(b"\0" * 4000)]):
        name = f"refs/tags/{number}"
        answer = push(server, path, commands(f"{ZERO} {oid.hex()} {name}") + pack)
        assert answer.report() == ["unpack ok", f"ok {name}"]


def test_inline_pack_bytes_max_decides_whether_a_pack_is_copied_before_its_log_entry(
    server: EdgeUnderTest, path: str
) -> None:
    """The one limit that refuses nothing: it chooses the way of a pack, its index counted."""
    index_bytes = 8 + 4 * 256 + 20 + 4 + 4 + 2 * 20  # of one object
    noise = random.Random(1).randbytes(NARROW["inline_pack_bytes_max"])
    small, large = (
        next(made for size in range(len(noise)) if len((made := blobs(noise[:size]))[0]) == wanted)
        for wanted in (2000 - index_bytes, 2001 - index_bytes)
    )
    for number, (pack, oid) in enumerate([small, large]):
        line = f"{ZERO} {oid.hex()} refs/tags/{number}"
        assert push(server, path, commands(line) + pack).report()[0] == "unpack ok"
        (added,) = server.core.commands[-1].transaction.packs_added
        assert (added.pack_bytes, added.index_bytes) == (len(pack), index_bytes)
        inline = added.encoding == log_pb2.PACK_ENCODING_INLINE
        copied = added.digest in [copied.digest for copied in server.core.replicated]
        assert (inline, copied) == ((True, False), (False, True))[number]


def test_push_bytes_max_counts_the_bytes_on_the_wire(server: EdgeUnderTest, path: str) -> None:
    body = commands(f"{ZERO} {'ab' * 20} refs/tags/x") + bytes(30_000)
    answer = push(server, path, (body[i : i + 1000] for i in range(0, len(body), 1000)))
    assert "limits.push_bytes_max" in answer.report()[0]


COMMAND_LISTS = [
    ("refs_per_push_max", ["refs/tags/a", "refs/tags/b", "refs/tags/c"], []),
    ("ref_name_bytes_max", ["refs/tags/" + "n" * 60], []),
    ("push_options_max", ["refs/tags/a"], ["a", "b", "c"]),
    ("push_options_bytes_max", ["refs/tags/a"], ["a" * 60]),
]


@pytest.mark.parametrize(("key", "names", "options"), COMMAND_LISTS)
def test_command_list_over_a_limit_is_refused_with_the_name_of_the_limit(
    server: EdgeUnderTest, path: str, key: str, names: list[str], options: list[str]
) -> None:
    pack, oid = blobs(b"content")
    capabilities = "report-status side-band-64k push-options"
    body = commands(*(f"{ZERO} {oid.hex()} {n}" for n in names), capabilities=capabilities)
    body += b"".join(packet(option.encode()) for option in options) + b"0000"
    answer = push(server, path, body + pack)
    assert f"limits.{key}".encode() in answer.body
    assert b"unpack ok" not in answer.body
    assert b"refs/tags" not in advertised(server, path)


def fetch(server: EdgeUnderTest, path: str, *lines: str, version: int = 2) -> Answer:
    asked = [packet(line.encode()) for line in lines if not line.startswith("have ")]
    haves = [packet(line.encode()) for line in lines if line.startswith("have ")]
    if version == 2:
        asked.insert(0, packet(b"command=fetch") + b"0001")
    else:
        asked.append(b"0000")
    body = b"".join([*asked, *haves, b"0000"])
    headers = {"Content-Type": FETCH_TYPE, "Git-Protocol": f"version={version}"}
    return request(server, "POST", f"/{path}/git-upload-pack", body, headers)


def advertised(server: EdgeUnderTest, path: str) -> bytes:
    return request(server, "GET", f"/{path}/info/refs?service=git-receive-pack").body


FETCHES = [
    ("negotiation_lines_max", [f"have {number:040x}" for number in range(1, 102)]),
    ("fetch_request_bytes_max", ["deepen-not " + "x" * 9000]),
    ("filters_combined_max", ["filter combine:tree:1+tree:2+tree:3+tree:4"]),
    ("filters_combined_max", ["filter combine:combine:combine:combine:tree:1"]),
]


@pytest.mark.parametrize("version", [0, 2])
@pytest.mark.parametrize(("key", "lines"), FETCHES)
def test_fetch_over_a_limit_is_refused_with_the_name_of_the_limit(
    server: EdgeUnderTest, path: str, key: str, lines: list[str], version: int
) -> None:
    pack, oid = blobs(b"content")
    push(server, path, commands(f"{ZERO} {oid.hex()} refs/tags/x") + pack)
    answer = fetch(server, path, f"want {oid.hex()}", *lines, version=version)
    assert answer.body[4:8] == b"ERR "
    assert f"limits.{key}".encode() in answer.body


def test_nested_filters_within_the_limit_are_served(server: EdgeUnderTest, path: str) -> None:
    pack, oid = blobs(b"content")
    push(server, path, commands(f"{ZERO} {oid.hex()} refs/tags/x") + pack)
    nested = "filter combine:combine:tree%3a1%2bblob%3anone"
    assert b"PACK" in fetch(server, path, f"want {oid.hex()}", nested, "done").body


def test_second_command_in_one_request_is_refused(server: EdgeUnderTest, path: str) -> None:
    pack, oid = blobs(b"content")
    push(server, path, commands(f"{ZERO} {oid.hex()} refs/tags/x") + pack)
    one = packet(b"command=ls-refs") + b"0000"
    headers = {"Content-Type": FETCH_TYPE, "Git-Protocol": "version=2"}
    answer = request(server, "POST", f"/{path}/git-upload-pack", one + one, headers)
    assert b"ERR only one command per request is served, after 'ls-refs'" in answer.body
    answer = request(server, "POST", f"/{path}/git-upload-pack", one, headers)
    assert f"{oid.hex()} refs/tags/x".encode() in answer.body


def test_fetches_queue_for_a_slot_and_are_refused_when_the_queue_is_full(
    server: EdgeUnderTest, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pack, oid = blobs(b"content")
    push(server, path, commands(f"{ZERO} {oid.hex()} refs/tags/x") + pack)
    run = server.edge.pools.workers.run
    running = asyncio.Event()
    released = asyncio.Event()

    async def held(*arguments: Any) -> Any:
        running.set()
        await released.wait()
        return await run(*arguments)

    def ask(*lines: str) -> bytes:
        return fetch(server, path, f"want {oid.hex()}", *lines, "done").body

    monkeypatch.setattr(server.edge.pools.workers, "run", held)
    with ThreadPoolExecutor(2) as pool:
        try:
            first = pool.submit(ask)
            eventually(running.is_set, what="a worker is asked")
            second = pool.submit(ask, "filter blob:none")
            eventually(lambda: b"quorepo_fetches_waiting 1.0" in server.edge.base.metrics.text())
            third = ask("filter tree:0")
        finally:
            server.loop.call_soon_threadsafe(released.set)
        assert b"PACK" in first.result(timeout=PATIENCE_S)
        assert b"PACK" in second.result(timeout=PATIENCE_S)
    assert b"ERR this node is busy: 1 fetches are queued (push.waiting_max)" in third
    assert b"try again later, or try another node" in third


def test_ref_name_levels_max_refuses_only_the_deeper_name(server: EdgeUnderTest, path: str) -> None:
    pack, oid = blobs(b"content")
    lines = (f"{ZERO} {oid.hex()} refs/tags/{name}" for name in ("a/b", "c/d/e"))
    _, taken, refused = push(server, path, commands(*lines) + pack).report()
    assert taken == "ok refs/tags/a/b"
    assert "limits.ref_name_levels_max is 4" in refused
    assert b"refs/tags/c" not in advertised(server, path)


def test_worker_timeout_s_ends_a_push(tmp_path: Path, path: str) -> None:
    pack, oid = chain(3)
    with running_edge(edge_config(tmp_path / "data", limits={"worker_timeout_s": 1e-9})) as server:
        answer = push(server, path, commands(f"{ZERO} {oid.hex()} refs/tags/x") + pack)
        assert "took longer than 1e-09 s" in answer.report()[0]
        assert b"refs/tags" not in advertised(server, path)


def test_every_limit_has_a_test() -> None:
    """Each has a case in a table above, a test of its name, or another file that sets it."""
    limits = vars(StorageLimits()).keys()
    cases = {*PACKS, *(key for key, *_ in COMMAND_LISTS + FETCHES)}
    named = {key for key in limits for name in globals() if name.startswith(f"test_{key}_")}
    elsewhere = {key for key, file in ELSEWHERE.items() if key in configured_keys(file)}
    assert cases | named | elsewhere == limits
