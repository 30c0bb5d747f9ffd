"""The check of a file before its download, over a file in memory."""

import asyncio
import hashlib
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from quorepo.rpc.edge.http import checked_files
from quorepo.rpc.edge.http.checked_files import CheckedFiles, unchecked_charset
from quorepo.rpc.edge.memory_caches import MemoryCaches
from quorepo.storage.errors import DamagedPack

BLOCK_BYTES = 4


@pytest.fixture
def stored(tmp_path, monkeypatch):
    """Returns a function that makes a file of tiny blocks."""
    monkeypatch.setattr(checked_files, "_BLOCK_BYTES", BLOCK_BYTES)
    return lambda content: File(content, SimpleNamespace(damaged=tmp_path / "damaged"))


class File:
    """A `RawFile` whose reader, like zlib, finds damage only after the last byte."""

    repository = "app"
    new_hash = hashlib.sha256

    def __init__(self, content, layout):
        self.content, self.size, self.layout = content, len(content), layout
        self.oid = hashlib.sha256(content).digest()
        self.is_damaged = False
        self.reads = self.bytes_read = 0

    async def chunks(self, start):
        self.reads += 1
        await asyncio.sleep(0)  # lets other requests begin, as a disk does
        for byte in self.content[start:]:
            self.bytes_read += 1
            yield bytes([byte])
        if self.is_damaged:
            raise DamagedPack("wrong checksum")

    async def report_damage(self):
        return DamagedPack("wrong id")


async def pieces(files, file, stop=None):
    verified = await files.read(file, range(stop or file.size))
    return [piece async for piece in verified.pieces]


async def test_requests_that_wait_for_a_check_fail_with_it_and_read_nothing(stored):
    files, file = CheckedFiles(MemoryCaches()), stored(b"four" * checked_files._BLOCKS_PER_STEP)
    file.is_damaged = True

    reads = (files.read(file, range(1)) for _ in range(2))
    results = await asyncio.gather(*reads, return_exceptions=True)

    assert ([type(result) for result in results], file.reads) == ([DamagedPack] * 2, 1)


@pytest.mark.parametrize("blocks", [[b"full", b"full"], [b"full", b"end"]])
async def test_file_is_sent_in_blocks_of_which_none_is_empty(stored, blocks):
    assert await pieces(CheckedFiles(MemoryCaches()), stored(b"".join(blocks))) == blocks


async def test_range_of_a_checked_file_is_read_only_up_to_its_last_block(stored):
    files, file = CheckedFiles(MemoryCaches()), stored(b"0123456789")
    assert await pieces(files, file, stop=2) == [b"01"]
    assert await pieces(files, file, stop=2) == [b"01"]
    assert (file.reads, file.bytes_read) == (3, file.size + 2 * BLOCK_BYTES)


async def test_check_hashes_a_few_blocks_at_a_time(stored, monkeypatch):
    monkeypatch.setattr(checked_files, "_BLOCKS_PER_STEP", 2)
    monkeypatch.setattr(checked_files, "_hashed", hashed := Mock(wraps=checked_files._hashed))
    await CheckedFiles(MemoryCaches()).read(stored(b"four" * 4), range(1))
    assert [call.args[1] for call in hashed.call_args_list] == [[b"four", b"four"]] * 2


async def test_file_of_one_block_is_read_once(stored):
    file = stored(b"four")
    assert (await pieces(CheckedFiles(MemoryCaches()), file), file.reads) == ([b"four"], 1)


@pytest.mark.parametrize(
    ("content", "charset"),
    [
        pytest.param(b"abc\xc3", "", id="the file ends within a character"),
        pytest.param("abcä".encode() + b"\xff" * 20, "utf-8", id="the first block does"),
    ],
)
async def test_charset_comes_from_the_first_block_with_and_without_a_check(
    stored, content, charset
):
    file = stored(content)
    verified = await CheckedFiles(MemoryCaches()).read(file, range(1))
    assert (verified.charset, await unchecked_charset(file)) == (charset, charset)
