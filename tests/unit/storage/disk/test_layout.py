"""The data directory on disk: durable writes, repositories, promotion, retirement."""

import contextlib
import errno
import os
from pathlib import Path

import pytest
from support.bad_inodes import make_unreadable
from support.repositories.packing import git_bytes

from quorepo.storage import failpoints
from quorepo.storage.disk.cold_folders import evict_pack
from quorepo.storage.disk.inventory import is_stored, packs_anywhere
from quorepo.storage.disk.layout import (
    ROOTS_KIND,
    GroupLayout,
    PackFileMissing,
    derived_path,
    ensure_repository,
    new_repository_id,
    promote_pack,
    retire_packs,
    retire_repository,
    write_durably,
    write_unsynced,
)
from quorepo.storage.objectformat import ObjectFormat

DIGEST = bytes(range(32))


@pytest.fixture
def layout(tmp_path: Path) -> GroupLayout:
    layout = GroupLayout(tmp_path / "data", 1)
    layout.create()
    return layout


def stage(layout: GroupLayout, digest: bytes = DIGEST) -> None:
    for path in layout.quarantine_paths(digest):
        path.write_bytes(path.suffix.encode())


def new_repository(layout: GroupLayout) -> str:
    repository_id = new_repository_id()
    ensure_repository(layout, repository_id, ObjectFormat.SHA1)
    return repository_id


@pytest.mark.parametrize("object_format", list(ObjectFormat))
def test_newly_created_repository_is_a_valid_bare_repository_for_git(
    layout: GroupLayout, object_format: ObjectFormat
) -> None:
    repository_id = new_repository_id()
    ensure_repository(layout, repository_id, object_format)
    ensure_repository(layout, repository_id, object_format)
    path = layout.repository(repository_id)
    assert git_bytes("rev-parse", "--is-bare-repository", cwd=path) == b"true\n"
    shown = git_bytes("rev-parse", "--show-object-format", cwd=path)
    assert shown == object_format.name_bytes + b"\n"
    git_bytes("fsck", "--strict", cwd=path)


def test_a_half_built_repository_is_built_again(layout: GroupLayout) -> None:
    repository_id = new_repository_id()
    with (
        failpoints.enabled("layout.repository.before_rename", "error"),
        pytest.raises(OSError, match="failpoint"),
    ):
        ensure_repository(layout, repository_id, ObjectFormat.SHA1)
    assert not layout.repository(repository_id).exists()
    ensure_repository(layout, repository_id, ObjectFormat.SHA1)
    assert git_bytes("rev-parse", "--git-dir", cwd=layout.repository(repository_id)) == b".\n"


def test_non_alphanumeric_repository_id_is_refused(layout: GroupLayout) -> None:
    for name in ("", "..", "a/b", "a.b", "ä"):
        with pytest.raises(ValueError, match="alphanumeric"):
            layout.repository(name)


def test_promoted_pack_moves_from_quarantine_to_its_repository(layout: GroupLayout) -> None:
    repository_id = new_repository(layout)
    stage(layout)
    promote_pack(layout, repository_id, DIGEST)
    promote_pack(layout, repository_id, DIGEST)
    assert [p.read_bytes() for p in layout.pack_paths(repository_id, DIGEST)] == [b".pack", b".idx"]
    assert os.listdir(layout.quarantine) == []


def test_derived_files_move_with_their_pack(layout: GroupLayout) -> None:
    repository_id = new_repository(layout)
    stage(layout)
    layout.quarantine_derived(DIGEST, ROOTS_KIND).write_bytes(b"roots")
    promote_pack(layout, repository_id, DIGEST)
    pack, _ = layout.pack_paths(repository_id, DIGEST)
    assert derived_path(pack, DIGEST, ROOTS_KIND).read_bytes() == b"roots"
    assert os.listdir(layout.quarantine) == []
    fork = new_repository(layout)
    promote_pack(layout, fork, DIGEST, [repository_id])
    pack, _ = layout.pack_paths(fork, DIGEST)
    assert derived_path(pack, DIGEST, ROOTS_KIND).read_bytes() == b"roots"


def test_promotion_interrupted_between_pack_and_index_can_be_retried(layout: GroupLayout) -> None:
    repository_id = new_repository(layout)
    stage(layout)
    with (
        failpoints.enabled("layout.promote.before_rename", "error", first_hit=2),
        pytest.raises(OSError, match="failpoint"),
    ):
        promote_pack(layout, repository_id, DIGEST)
    assert DIGEST not in packs_anywhere(layout)
    promote_pack(layout, repository_id, DIGEST)
    assert packs_anywhere(layout) == {DIGEST}
    assert all(path.exists() for path in layout.pack_paths(repository_id, DIGEST))


def test_staged_pack_can_be_promoted_to_several_repositories(layout: GroupLayout) -> None:
    first, second, third = (new_repository(layout) for _ in range(3))
    stage(layout)
    for repository_id in (first, second):
        promote_pack(layout, repository_id, DIGEST)
    retire_repository(layout, first)
    retire_repository(layout, second)
    promote_pack(layout, third, DIGEST)
    assert [p.read_bytes() for p in layout.pack_paths(third, DIGEST)] == [b".pack", b".idx"]


def test_pack_and_index_in_different_folders_are_both_linked(layout: GroupLayout) -> None:
    """A power cut may leave the two files in two folders."""
    first, second, third = (new_repository(layout) for _ in range(3))
    stage(layout)
    promote_pack(layout, first, DIGEST)
    layout.pack_paths(first, DIGEST)[1].rename(layout.retired_pack_paths(DIGEST)[1])
    promote_pack(layout, second, DIGEST, [third, first])
    assert [p.read_bytes() for p in layout.pack_paths(second, DIGEST)] == [b".pack", b".idx"]


def test_promoting_a_pack_again_removes_its_quarantined_copy(layout: GroupLayout) -> None:
    repository_id = new_repository(layout)
    stage(layout)
    promote_pack(layout, repository_id, DIGEST)
    stage(layout)
    promote_pack(layout, repository_id, DIGEST)
    assert os.listdir(layout.quarantine) == []


def test_promoting_a_missing_pack_fails(layout: GroupLayout) -> None:
    with pytest.raises(FileNotFoundError):
        promote_pack(layout, new_repository(layout), DIGEST)


def test_retiring_a_repository_moves_its_folder_aside_and_keeps_its_packs(
    layout: GroupLayout,
) -> None:
    repository_id = new_repository(layout)
    stage(layout)
    promote_pack(layout, repository_id, DIGEST)
    retire_repository(layout, repository_id)
    retire_repository(layout, repository_id)
    assert not layout.repository(repository_id).exists()
    assert (layout.retired / f"{repository_id}.git").is_dir()
    assert packs_anywhere(layout) == {DIGEST}


def test_pack_without_an_index_is_not_listed(layout: GroupLayout) -> None:
    other = bytes(32)
    stage(layout)
    stage(layout, other)
    layout.quarantine_paths(other)[1].unlink()
    (layout.quarantine / "upload-1.tmp").touch()
    (layout.quarantine / f"{'x' * 64}.pack").touch()
    (layout.quarantine / f"{'x' * 64}.idx").touch()
    assert packs_anywhere(layout) == {DIGEST}


def test_a_failed_write_keeps_the_old_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    write_durably(path, b"old")
    with (
        failpoints.enabled("layout.write.before_rename", "error"),
        pytest.raises(OSError, match="failpoint"),
    ):
        write_durably(path, b"new")
    assert path.read_bytes() == b"old"
    assert os.listdir(tmp_path) == ["file"]
    write_durably(path, b"new")
    assert path.read_bytes() == b"new"


def test_an_unsynced_write_leaves_an_open_reader_its_old_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    write_unsynced(path, b"old")
    with path.open("rb") as reader:
        write_unsynced(path, b"new")
        assert reader.read() == b"old"
    assert path.read_bytes() == b"new"
    assert path.stat().st_mode & 0o777 == 0o600


def test_a_failed_unsynced_write_leaves_no_temporary_file(tmp_path: Path) -> None:
    (tmp_path / "folder").mkdir()
    with pytest.raises(IsADirectoryError):
        write_unsynced(tmp_path / "folder", b"new")
    assert os.listdir(tmp_path) == ["folder"]


def test_pack_eviction_raises_and_deletes_nothing_if_the_pack_folder_cannot_be_listed(
    layout, monkeypatch
) -> None:
    repository_id = new_repository(layout)
    stage(layout)
    promote_pack(layout, repository_id, DIGEST)
    pack, _ = layout.pack_paths(repository_id, DIGEST)

    fail_once_to_list(pack.parent, monkeypatch)
    with pytest.raises(OSError, match="bad block"):
        evict_pack(layout.repository(repository_id), bytes(32), contextlib.ExitStack())
    assert pack.exists()


def test_pack_eviction_does_not_list_all_other_packs(layout, monkeypatch) -> None:
    folder = layout.repository(new_repository(layout))
    for number in range(100):
        (folder / f"objects/pack/pack-{number:064x}.pack").touch()
    listed, scandir = [], os.scandir

    class Noting(contextlib.ExitStack):
        def __init__(self, path):
            super().__init__()
            self.entries = self.enter_context(scandir(path))

        def __iter__(self):
            return self

        def __next__(self):
            listed.append(entry := next(self.entries))
            return entry

    monkeypatch.setattr(os, "scandir", Noting)
    with contextlib.ExitStack() as opened:
        evict_pack(folder, bytes(32), opened)

    assert sum(entry.name.endswith(".pack") for entry in listed) == 1


def test_retiring_a_repository_again_raises_and_keeps_packs_if_they_cannot_be_listed(
    layout, monkeypatch
) -> None:
    repository_id = new_repository(layout)
    stage(layout)
    promote_pack(layout, repository_id, DIGEST)
    retire_repository(layout, repository_id)
    (layout.repository(repository_id) / "objects/pack").mkdir(parents=True)
    pack, _ = layout.deleted_pack_paths(repository_id, DIGEST)

    fail_once_to_list(pack.parent, monkeypatch)
    with pytest.raises(OSError, match="bad block"):
        retire_repository(layout, repository_id)
    assert pack.exists()


def test_pack_with_a_bad_inode_counts_as_missing_and_does_not_stop_apply(layout) -> None:
    source, fork = new_repository(layout), new_repository(layout)
    for path in layout.pack_paths(source, DIGEST):
        make_unreadable(path)
    make_unreadable(layout.repository(source) / "objects/info")

    assert not is_stored(layout.repositories, source, DIGEST)
    with pytest.raises(PackFileMissing):  # apply then has it fetched
        promote_pack(layout, fork, DIGEST, [source])
    retire_packs(layout, [(source, DIGEST)])


def fail_once_to_list(folder: Path, monkeypatch) -> None:
    scandir = os.scandir

    def failing(path):
        if str(path).rstrip("/") != str(folder):
            return scandir(path)
        monkeypatch.undo()
        raise OSError(errno.EIO, "bad block")

    monkeypatch.setattr(os, "scandir", failing)
