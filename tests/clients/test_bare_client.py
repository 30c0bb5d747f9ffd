"""A client that offers no capability at all: no side-band, no deltas by offset, no thin packs.

go-git and home-made tools come close to it. What is sent must stand for itself.
"""

import hashlib
import itertools
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.edge import EdgeUnderTest, edge_config, running_edge
from support.git import WorkTree, git, refs_of
from support.other_clients import ten_commits
from support.raw_http import FETCH_TYPE, PUSH_TYPE, ZERO, packet, packets, request

from quorepo.storage.errors import Unavailable
from quorepo.storage.workers.jobs import Job

OFS_DELTA, REF_DELTA = 6, 7

_numbers = itertools.count()


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EdgeUnderTest]:
    with running_edge(edge_config(tmp_path_factory.mktemp("bare") / "data")) as edge:
        yield edge


@pytest.fixture
def path() -> str:
    return f"bare/project-{next(_numbers)}"


@pytest.fixture
def work(server: EdgeUnderTest, path: str, tmp_path: Path) -> WorkTree:
    """Pushed, all of it."""
    work = ten_commits(tmp_path / "work")
    work.git("push", "--quiet", server.url(path), "main", "topic", "v1")
    return work


def fetch(server: EdgeUnderTest, path: str, wants: list[str], haves: list[str]) -> bytes:
    """Everything after the acknowledgment."""
    body = b"".join(packet(f"want {oid}\n".encode()) for oid in wants) + b"0000"
    body += b"".join(packet(f"have {oid}\n".encode()) for oid in haves) + packet(b"done\n")
    answer = request(server, "POST", f"/{path}/git-upload-pack", body, {"Content-Type": FETCH_TYPE})
    assert answer.status == 200
    acknowledged = f"ACK {haves[0]}\n" if haves else "NAK\n"
    first = packet(acknowledged.encode())
    assert answer.body.startswith(first + b"PACK")
    return answer.body[len(first) :]


def entry_types(pack: bytes) -> list[int]:
    """The type of every entry, from the entries themselves."""
    types = []
    position = 12
    for _ in range(int.from_bytes(pack[8:12], "big")):
        first = byte = pack[position]
        position += 1
        while byte & 0x80:
            byte = pack[position]
            position += 1
        types.append(first >> 4 & 7)
        if types[-1] == REF_DELTA:
            position += 20
        elif types[-1] == OFS_DELTA:
            while pack[position] & 0x80:
                position += 1
            position += 1
        inflate = zlib.decompressobj()
        inflate.decompress(pack[position:])
        position = len(pack) - len(inflate.unused_data)
    assert position == len(pack) - 20
    return types


def index(pack: bytes, directory: Path) -> Path:
    """A repository with the objects of the pack; every delta's base has to be in it."""
    git("init", "--quiet", "--bare", str(directory))
    (directory / "in.pack").write_bytes(pack)
    git("index-pack", str(directory / "in.pack"), cwd=directory)
    for file in ("in.pack", "in.idx"):
        (directory / file).rename(directory / "objects/pack" / f"pack-{file}")
    return directory


def test_clone_gets_a_pack_without_ofs_deltas_or_side_band(
    server: EdgeUnderTest, work: WorkTree, path: str, tmp_path: Path
) -> None:
    pack = fetch(server, path, [work.head()], [])
    assert OFS_DELTA not in entry_types(pack)
    stored = index(pack, tmp_path / "bare")
    git("update-ref", "refs/heads/main", work.head(), cwd=stored)
    git("fsck", "--full", "--strict", cwd=stored)


@pytest.mark.parametrize("behind", [1, 4])
def test_fetch_gets_a_self_contained_pack(
    server: EdgeUnderTest, work: WorkTree, path: str, behind: int, tmp_path: Path
) -> None:
    """`index-pack` without --fix-thin finds the base of every delta."""
    have = work.git("rev-parse", f"HEAD~{behind}").stdout.strip()
    pack = fetch(server, path, [work.head()], [have])
    assert OFS_DELTA not in entry_types(pack)
    stored = index(pack, tmp_path / "bare")
    new = work.git("rev-list", "--objects", "HEAD", f"^{have}").stdout.splitlines()
    kinds = git("cat-file", "--batch-all-objects", "--batch-check", cwd=stored).stdout
    assert {line.split()[0] for line in new} <= {line.split()[0] for line in kinds.splitlines()}


def test_client_that_offers_ofs_delta_gets_ofs_deltas(
    server: EdgeUnderTest, work: WorkTree, path: str
) -> None:
    """The counter-check: this history has deltas that a bare client must not get."""
    body = packet(f"want {work.head()} ofs-delta\n".encode()) + b"0000" + packet(b"done\n")
    answer = request(server, "POST", f"/{path}/git-upload-pack", body, {"Content-Type": FETCH_TYPE})
    assert OFS_DELTA in entry_types(answer.body[8:])


def test_frames_of_the_small_side_band_have_at_most_1000_bytes(
    server: EdgeUnderTest, work: WorkTree, path: str
) -> None:
    body = packet(f"want {work.head()} side-band\n".encode()) + b"0000" + packet(b"done\n")
    answer = request(server, "POST", f"/{path}/git-upload-pack", body, {"Content-Type": FETCH_TYPE})
    acknowledged = packet(b"NAK\n")
    assert answer.body.startswith(acknowledged)
    frames = packets(answer.body[len(acknowledged) :])
    assert frames.pop() is None
    assert max(4 + len(frame or b"") for frame in frames) == 1000
    carried = b"".join(frame[1:] for frame in frames if frame and frame[0] == 1)
    assert carried.startswith(b"PACK")
    assert hashlib.sha1(carried[:-20]).digest() == carried[-20:]


def test_failed_clone_without_side_band_aborts_the_connection(
    server: EdgeUnderTest, work: WorkTree, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a band there is no word for a failure, and silence would be a complete answer."""
    run = server.edge.pools.workers.run
    failed: list[str] = []

    async def failing(job: Job[Any], *arguments: Any) -> Any:
        if job.name != "build_pack":
            return await run(job, *arguments)
        failed.append(job.name)
        raise Unavailable("the worker process died")

    monkeypatch.setattr(server.edge.pools.workers, "run", failing)
    with pytest.raises(ConnectionError):
        fetch(server, path, [work.head()], [])
    assert failed


def test_push_without_report_status_succeeds_with_an_empty_response(
    server: EdgeUnderTest, work: WorkTree, path: str, tmp_path: Path
) -> None:
    """Without report-status there is no word for success: an empty answer."""
    other = path + "-bare"
    pack = fetch(server, path, [work.head()], [])
    command = packet(f"{ZERO} {work.head()} refs/heads/main\n".encode()) + b"0000"
    answer = request(
        server, "POST", f"/{other}/git-receive-pack", command + pack, {"Content-Type": PUSH_TYPE}
    )
    assert (answer.status, answer.body) == (200, b"")
    assert refs_of(server.url(other))["refs/heads/main"] == work.head()


def test_want_of_an_unknown_object_gets_an_err_line(
    server: EdgeUnderTest, work: WorkTree, path: str
) -> None:
    body = packet(f"want {'ab' * 20}\n".encode()) + b"0000" + packet(b"done\n")
    answer = request(server, "POST", f"/{path}/git-upload-pack", body, {"Content-Type": FETCH_TYPE})
    assert packets(answer.body)[0].startswith(f"ERR upload-pack: not our ref {'ab' * 20}".encode())
