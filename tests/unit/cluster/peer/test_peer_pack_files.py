"""Arriving packs as files: any chunking, any crash."""

import hashlib
import itertools
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorepo.cluster.packs import durable_packs as held_module
from quorepo.cluster.packs.durable_packs import DurablePacks
from quorepo.cluster.packs.pack_files import PackReader, PackWriter, sweep_temporary
from quorepo.internal.v1 import peer_pb2
from quorepo.storage.disk.inventory import unplaced_packs
from quorepo.storage.disk.layout import GroupLayout, ensure_repository, fsync_dir, promote_pack
from quorepo.storage.objectformat import ObjectFormat


def header_of(pack: bytes, index: bytes) -> peer_pb2.PackHeader:
    return peer_pb2.PackHeader(
        group=1,
        digest=hashlib.sha256(pack).digest(),
        index_digest=hashlib.sha256(index).digest(),
        pack_bytes=len(pack),
        index_bytes=len(index),
    )


@pytest.fixture
def layout(tmp_path: Path) -> GroupLayout:
    layout = GroupLayout(tmp_path, 1)
    layout.create()
    return layout


@settings(max_examples=25, deadline=None)
@given(
    pack=st.binary(min_size=1, max_size=200),
    index=st.binary(min_size=1, max_size=100),
    cuts=st.lists(st.integers(0, 300), max_size=8),
    offset=st.integers(0, 300),
    size=st.integers(1, 100),
)
def test_pack_and_index_arrive_intact_however_the_transfer_is_split_into_chunks(
    tmp_path_factory: pytest.TempPathFactory,
    pack: bytes,
    index: bytes,
    cuts: list[int],
    offset: int,
    size: int,
) -> None:
    layout = GroupLayout(tmp_path_factory.mktemp("data"), 1)
    layout.quarantine.mkdir(parents=True)
    header = header_of(pack, index)
    joined = pack + index
    edges = [0, *sorted(min(cut, len(joined)) for cut in cuts), len(joined)]
    chunks = [joined[a:b] for a, b in itertools.pairwise(edges)]
    writer = PackWriter(layout, header)
    writer.write(chunks[: len(chunks) // 2])
    writer.finish(chunks[len(chunks) // 2 :])
    writer.discard()
    paths = layout.quarantine_paths(header.digest)
    assert [path.read_bytes() for path in paths] == [pack, index]
    assert sorted(layout.quarantine.iterdir()) == sorted(paths)
    reader = PackReader(layout, header, min(offset, len(joined)))
    reader.open()
    pieces = []
    while piece := reader.read(size):
        pieces.append(piece)
    reader.close()
    assert b"".join(pieces) == joined[offset:]


def test_restarted_transfer_discards_its_earlier_bytes(layout: GroupLayout) -> None:
    header = header_of(b"right pack", b"right index")
    writer = PackWriter(layout, header)
    writer.write([b"wrong"])
    writer.restart()
    writer.finish([b"right packright index"])
    assert layout.quarantine_paths(header.digest)[0].read_bytes() == b"right pack"


CRASHING = """
import sys
from quorepo.cluster.packs.pack_files import PackWriter
from quorepo.internal.v1 import peer_pb2
from quorepo.storage.disk.layout import GroupLayout
from pathlib import Path
header = peer_pb2.PackHeader.FromString(bytes.fromhex(sys.argv[2]))
writer = PackWriter(GroupLayout(Path(sys.argv[1]), 1), header)
writer.write([b"pack"])
writer.finish([b"index"])
print("survived")
"""


@pytest.mark.parametrize(
    ("edge", "held"),
    [
        ("before_fsync", False),
        ("before_rename", False),
        ("between_renames", False),
        ("between_renames=kill@2", True),  # both names are there; the scan makes them durable
        ("before_folder_fsync", True),
    ],
)
def test_kill_leaves_a_complete_pack_or_only_temporary_files(
    layout: GroupLayout, edge: str, held: bool
) -> None:
    header = header_of(b"pack", b"index")
    action = "" if "=" in edge else "=kill"
    command = [sys.executable, "-c", CRASHING, str(layout.data_dir)]
    ended = subprocess.run(
        [*command, header.SerializeToString().hex()],
        env={**os.environ, "QUOREPO_FAILPOINTS": f"peer.stage.{edge}{action}"},
        capture_output=True,
        check=False,
    )
    assert ended.returncode == -signal.SIGKILL, ended.stderr
    sweep_temporary(layout)
    assert not list(layout.quarantine.glob("*.tmp"))
    assert DurablePacks.scan({1: layout}).has(1, header.digest) is held
    writer = PackWriter(layout, header)  # a later copy of the same pack is fine in any case
    writer.finish([b"packindex"])
    assert DurablePacks.scan({1: layout}).digests(1) == {header.digest}


def test_scan_finds_complete_packs_in_quarantine_and_in_repositories(layout: GroupLayout) -> None:
    for number in range(3):
        pack = bytes([number])
        writer = PackWriter(layout, header_of(pack, b"index"))
        writer.finish([pack, b"index"])
    ensure_repository(layout, "r1", ObjectFormat.SHA1)
    promote_pack(layout, "r1", hashlib.sha256(b"\0").digest())
    layout.quarantine_paths(hashlib.sha256(b"\1").digest())[1].unlink()  # half a pack
    held = DurablePacks.scan({1: layout})
    wanted = {hashlib.sha256(pack).digest() for pack in (b"\0", b"\2")}
    assert all(held.has(1, digest, "r1") for digest in wanted)
    assert held.digests(1) == wanted
    assert not held.has(2, next(iter(wanted)))
    held.discard(1, hashlib.sha256(b"\2").digest())
    held.add(0, b"x")
    assert held.digests(1) == {hashlib.sha256(b"\0").digest()}
    assert held.digests(0) == {b"x"}


def test_retired_pack_is_still_served_to_lagging_peers(layout: GroupLayout) -> None:
    from quorepo.storage.disk.layout import retire_packs

    header = header_of(b"PACK", b"index")
    for path, content in zip(
        layout.quarantine_paths(header.digest), (b"PACK", b"index"), strict=True
    ):
        path.write_bytes(content)
    ensure_repository(layout, "r", ObjectFormat.SHA1)
    promote_pack(layout, "r", header.digest)
    retire_packs(layout, [("r", header.digest)])
    header.repository_id = "r"
    reader = PackReader(layout, header)
    reader.open()
    assert reader.read(100) == b"PACKindex"
    reader.close()
    assert DurablePacks.scan({1: layout}).has(1, header.digest)


def test_quarantine_folder_is_synced_before_its_packs_count_as_durable(
    layout: GroupLayout, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A process may have died between the rename of a pack and the sync of its folder; a leader
    counts this node for the entry once the pack is held."""
    did: list[object] = []

    def synced(path: Path) -> None:
        did.append(path)
        fsync_dir(path)

    def read(layout: GroupLayout) -> set[bytes]:
        did.append("read")
        return unplaced_packs(layout)

    monkeypatch.setattr(held_module, "fsync_dir", synced)
    monkeypatch.setattr(held_module, "unplaced_packs", read)
    DurablePacks.scan({1: layout})
    assert did == [layout.quarantine, "read"]
