"""An LFS file is read on the event loop only where that does not wait for the disk."""

import asyncio
import errno
import os
import random
import threading

import pytest

from quorepo.rpc.edge.lfs.content import OpenFile
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import DamagedPack

OID, CONTENT = bytes(32), random.Random(1).randbytes(1_000_000)


@pytest.fixture
def layout(tmp_path):
    return GroupLayout(tmp_path, 1)


@pytest.fixture
def file(layout):
    os.makedirs(os.path.dirname(layout.lfs_path(OID)))
    with open(layout.lfs_path(OID), "wb") as stored:
        stored.write(CONTENT)
    file = OpenFile(layout, OID, len(CONTENT))
    yield file
    file.close()


@pytest.mark.parametrize("cache", ["whole", "part", errno.EAGAIN, errno.EOPNOTSUPP])
async def test_only_reads_that_miss_the_page_cache_use_a_thread(file, monkeypatch, cache):
    pread, preadv, readers, turns = os.pread, os.preadv, [], []

    def from_cache(descriptor, buffers, offset, flags):
        assert flags == os.RWF_NOWAIT
        if isinstance(cache, int):
            raise OSError(cache, os.strerror(cache))
        part = memoryview(buffers[0])[: 4096 if cache == "part" else None]
        return preadv(descriptor, [part], offset)

    def from_disk(*arguments):
        readers.append(threading.current_thread())
        return pread(*arguments)

    monkeypatch.setattr(os, "RWF_NOWAIT", 8, raising=False)  # conda-forge's Python lacks it
    monkeypatch.setattr(os, "preadv", from_cache)
    monkeypatch.setattr(os, "pread", from_disk)
    asyncio.get_running_loop().call_soon(turns.append, "other task")
    assert b"".join([piece async for piece in file.pieces(7, 900_000)]) == CONTENT[7:900_000]
    assert turns
    assert bool(readers) == (cache != "whole")
    assert threading.current_thread() not in readers


async def test_a_truncated_file_is_reported_and_not_padded(layout, file):
    os.truncate(layout.lfs_path(OID), 1000)
    with pytest.raises(DamagedPack):
        await anext(file.pieces())
