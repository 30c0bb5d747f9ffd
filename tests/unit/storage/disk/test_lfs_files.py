"""An LFS file gets its name only when it is durable, and the name is durable on return."""

import hashlib
import os
from pathlib import Path

import pytest

from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.disk.lfs_files import LfsWriter, store_lfs_files

CONTENT = b"content"
OID = hashlib.sha256(CONTENT).digest()


@pytest.mark.parametrize("is_small", [False, True])
def test_file_is_synced_before_its_rename_and_new_folders_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_small: bool
) -> None:
    (layout := GroupLayout(tmp_path, 1)).create()
    target, synced = layout.lfs_path(OID), []
    monkeypatch.setattr(
        os, "fsync", lambda fd: synced.append((os.fstat(fd).st_ino, target.exists()))
    )
    if is_small:
        store_lfs_files(layout, {OID: CONTENT})
    else:
        LfsWriter(layout, OID, len(CONTENT)).finish([CONTENT])
    folders = (target.parent, layout.lfs, layout.state_dir)
    assert synced[0] == (target.stat().st_ino, False)
    assert sorted(synced[1:]) == sorted((one.stat().st_ino, True) for one in folders)
    assert (target.read_bytes(), os.listdir(layout.quarantine)) == (CONTENT, [])
