"""Packs written from bytes that a log has: whole under their names, wherever the file came from."""

import hashlib
import os
from pathlib import Path
from unittest import mock

import pytest

from quorepo.storage.disk import unsynced_packs
from quorepo.storage.disk.layout import GroupLayout, ensure_repository
from quorepo.storage.disk.unsynced_packs import precreate_temporary_file, store_pack, sync_packs
from quorepo.storage.objectformat import ObjectFormat

REPOSITORY = "a" * 32
PACK, INDEX = b"a pack", b"its index"
DIGEST = hashlib.sha256(PACK).digest()
FLAGS = {name: value for name, value in vars(os).items() if name.startswith("O_")}


@pytest.fixture
def layout(tmp_path: Path) -> GroupLayout:
    layout = GroupLayout(tmp_path, 1)
    layout.create()
    return layout


def contents(layout: GroupLayout) -> list[bytes]:
    return [path.read_bytes() for path in layout.pack_paths(REPOSITORY, DIGEST)]


@pytest.mark.parametrize("swept", [(), (0,), (1,), (0, 1)])
def test_precreated_temp_files_are_used_and_a_deleted_one_is_replaced(
    layout: GroupLayout, swept: tuple[int, ...]
) -> None:
    ensure_repository(layout, REPOSITORY, ObjectFormat.SHA1)
    spares = [precreate_temporary_file(layout), precreate_temporary_file(layout)]
    inodes = [os.stat(path).st_ino for path in reversed(spares)]
    for position in swept:
        os.unlink(spares[position])
    store_pack(layout, REPOSITORY, DIGEST, PACK, INDEX, spares)
    assert contents(layout) == [PACK, INDEX]
    assert spares == []
    assert not list(layout.quarantine.iterdir())
    if not swept:
        assert [p.stat().st_ino for p in layout.pack_paths(REPOSITORY, DIGEST)] == inodes


def test_storing_a_pack_in_a_missing_repository_raises(layout: GroupLayout) -> None:
    """A missing repository looks like a spare file that was swept."""
    with pytest.raises(FileNotFoundError):
        store_pack(layout, REPOSITORY, DIGEST, PACK, INDEX, [precreate_temporary_file(layout)])
    assert not list(layout.quarantine.iterdir())


def test_each_file_is_opened_once_and_short_writes_continue(layout: GroupLayout) -> None:
    ensure_repository(layout, REPOSITORY, ObjectFormat.SHA1)
    with mock.patch.object(unsynced_packs, "os", wraps=os, **FLAGS) as calls:
        calls.write.side_effect = lambda descriptor, data: os.write(descriptor, data[:4])
        store_pack(layout, REPOSITORY, DIGEST, PACK, INDEX)
    assert contents(layout) == [PACK, INDEX]
    assert calls.open.call_count == 2


def test_syncing_a_pack_fsyncs_it_its_index_its_folder_and_the_quarantine_folder(
    layout: GroupLayout,
) -> None:
    ensure_repository(layout, REPOSITORY, ObjectFormat.SHA1)
    store_pack(layout, REPOSITORY, DIGEST, PACK, INDEX)
    synced = []
    with mock.patch.object(os, "fsync", lambda one: synced.append(os.fstat(one).st_ino)):
        sync_packs(layout, [(REPOSITORY, DIGEST)])
    pack, index = layout.pack_paths(REPOSITORY, DIGEST)
    assert {one.stat().st_ino for one in (pack, index, pack.parent, layout.quarantine)} <= {*synced}
