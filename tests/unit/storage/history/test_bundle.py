"""A bundle is written from the stored packs: git accepts it, and it has no damaged bytes."""

import io
import os
import random

import pytest
from support.repositories.packing import PackStore, PackWriter, git_bytes, object_id

from quorepo.storage.errors import DamagedPack
from quorepo.storage.git.builder.pack_builder import build_pack
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.history.archives.bundle import write_bundle
from quorepo.storage.history.history_source import History
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.packfile import BLOB

BLOBS = [random.Random(number).randbytes(600_000) for number in range(4)]
# Which blobs each pack has, and which are wanted.
SHAPES = {
    "a whole pack": ([[0, 1]], [0, 1]),
    "two whole packs": ([[0, 1], [2, 3]], [0, 1, 2, 3]),
    "most of a pack": ([[0, 1, 2]], [0, 2]),
    "a little of a pack": ([[0, 1, 2]], [0]),
    "a whole pack between others": ([[2], [0, 1], [3, 2]], [0, 1, 3]),
}


def stored(tmp_path, shape, object_format=ObjectFormat.SHA1):
    packs, wanted = SHAPES[shape]
    store = PackStore(tmp_path / "data", object_format)
    for numbers in packs:
        writer = PackWriter(object_format)
        for number in numbers:
            writer.whole(BLOB, BLOBS[number])
        store.add(writer.finish())
    return store, [(b"refs/tags/%d" % n, object_id(BLOB, BLOBS[n], object_format)) for n in wanted]


def bundle_of(store, refs, tmp_path):
    out = io.BytesIO()
    write_bundle(History(store.packs), refs, [], out, tmp_path / "temporary", 1 << 30)
    return out.getvalue()


@pytest.mark.parametrize("object_format", ObjectFormat)
@pytest.mark.parametrize("shape", SHAPES)
def test_bundle_holds_the_same_pack_as_a_clone_and_git_can_fetch_from_it(
    tmp_path, shape, object_format
):
    store, refs = stored(tmp_path, shape, object_format)
    bundle = bundle_of(store, refs, tmp_path)
    assert not (tmp_path / "temporary").exists()

    request = FetchRequest(2, tuple(oid for _, oid in refs), done=True, ofs_delta=True)
    build_pack(History(store.packs).reader, request, Negotiation(), [], tmp_path / "copied")
    assert bundle.partition(b"\n\n")[2] == (tmp_path / "copied").read_bytes()

    (tmp_path / "bundle").write_bytes(bundle)
    git_bytes("init", "--bare", f"--object-format={object_format.value}", "copy", cwd=tmp_path)
    git_bytes("fetch", "../bundle", "refs/*:refs/*", cwd=tmp_path / "copy")
    assert len(git_bytes("for-each-ref", cwd=tmp_path / "copy").splitlines()) == len(refs)


@pytest.mark.parametrize(
    ("shape", "offset"),
    [
        ("a whole pack", 11),
        ("a whole pack", 4096),
        ("a whole pack", -1),
        ("most of a pack", 4096),
        ("a little of a pack", 4096),
    ],
)
def test_bundling_a_pack_with_a_flipped_bit_fails_with_a_damaged_pack_error(
    tmp_path, shape, offset
):
    store, refs = stored(tmp_path, shape)
    bundle_of(store, refs, tmp_path)

    path = store.packs.packs[0].path
    content = path.read_bytes()
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([content[offset] ^ 1]), offset % len(content))
    with pytest.raises(DamagedPack):
        bundle_of(store, refs, tmp_path)
