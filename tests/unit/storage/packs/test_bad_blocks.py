"""A pack or index that goes bad, even while it is mapped, is reported and enters no write."""

import os
import random
import signal
import subprocess
import sys

import pytest
from support.repositories.packing import (
    PackStore,
    PackWriter,
    copy,
    delta,
    object_id,
)

from quorepo.storage.disk.unreadable_packs import take_unreadable
from quorepo.storage.errors import DamagedPack
from quorepo.storage.git.builder.pack_builder import build_pack
from quorepo.storage.git.protocol.fetch_request import FetchRequest, Negotiation
from quorepo.storage.git.tables.commit_reader import CommitReader
from quorepo.storage.operations.new_objects import NewObjects
from quorepo.storage.packs.pack_set import PackCache
from quorepo.storage.packs.packfile import BLOB

BLOBS = [random.Random(number).randbytes(100) for number in range(700)]
FIRST, LAST = object_id(BLOB, BLOBS[0]), object_id(BLOB, BLOBS[-1])

# A mapped page beyond the end of its file causes SIGBUS, as an unreadable page does.
READS_A_BAD_BLOCK = """
import hashlib, mmap, resource, sys, threading
from quorepo.storage.disk.mapped_files import report_bus_errors
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
report_bus_errors()
with open(sys.argv[1], "r+b") as file:
    contents = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    file.truncate(0)
read = bytes if sys.argv[2] == "copy" else hashlib.sha256
threading.Thread(target=read, args=[contents]).start()
"""


@pytest.fixture
def store(tmp_path):
    store, writer = PackStore(tmp_path), PackWriter()
    for blob in BLOBS:
        writer.whole(BLOB, blob)
    store.add(writer.finish())
    return store


def misdirect(store):
    """Makes the open index lead from the first blob to the last."""
    (pack,) = store.packs.packs
    with pack.path.with_suffix(".idx").open("r+b") as file:
        file.seek(1032 + 24 * pack.object_count + 4 * list(pack.iter_oids()).index(FIRST))
        file.write(pack.find(LAST).to_bytes(4))


def test_a_bad_index_is_refused_when_it_is_opened(store):
    misdirect(store)
    os.utime(store.packs.packs[0].path.with_suffix(".idx"), (1, 1))  # new to this process
    store.cache = PackCache()
    with pytest.raises(DamagedPack):
        store.packs.get(FIRST)
    assert take_unreadable(store.layout) == set(store.digests)


@pytest.mark.parametrize("write", ["commit", "thin push", "push of a known object"])
def test_write_that_reads_through_a_corrupt_index_fails_as_damaged_pack(store, write):
    misdirect(store)
    assert store.packs.get(FIRST)[1] == BLOBS[-1]
    writer = PackWriter()
    if write == "thin push":
        writer.ref_delta(FIRST, delta(100, 50, copy(0, 50)))
    else:
        writer.whole(BLOB, BLOBS[0])

    with pytest.raises(DamagedPack):
        NewObjects(store.packs).get(FIRST) if write == "commit" else store.add(writer.finish())
    assert take_unreadable(store.layout) == set(store.digests)


@pytest.mark.parametrize("read", ["copy", "hash"], ids=["with the GIL", "without it"])
def test_after_one_reader_dies_of_sigbus_on_a_pack_later_readers_get_a_damaged_pack_error(
    store, read
):
    path = store.packs.packs[0].path
    sound = path.read_bytes()
    ended = subprocess.run([sys.executable, "-c", READS_A_BAD_BLOCK, path, read], check=False)
    assert ended.returncode == -signal.SIGBUS
    assert take_unreadable(store.layout) == set(store.digests)

    path.write_bytes(sound)
    assert store.packs.get(FIRST)[1] == BLOBS[0]
    os.truncate(path, 20_000)
    with pytest.raises(DamagedPack):
        store.packs.get(LAST)
    assert store.packs.get(object_id(BLOB, BLOBS[1]))[1] == BLOBS[1]


def test_building_a_pack_from_damaged_data_fails(tmp_path):
    store, writer, blob = PackStore(tmp_path), PackWriter(), os.urandom(700_000)
    writer.whole(BLOB, blob)
    store.add(writer.finish())
    request = FetchRequest(2, (object_id(BLOB, blob),), done=True, ofs_delta=True)
    build_pack(CommitReader(store.packs), request, Negotiation(), [], tmp_path / "sound")

    with store.packs.packs[0].path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes(4096), 4096)
    with pytest.raises(DamagedPack):
        build_pack(CommitReader(store.packs), request, Negotiation(), [], tmp_path / "damaged")
