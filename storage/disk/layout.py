"""Defines the paths of repositories and packs in a node's data directory, and creates and moves
these files durably.

    <data_dir>/groups/<group>/
      CURRENT, state.<generation>.sqlite3      the state machine's (cluster/state)
      quota-totals                             disposable (rpc/edge/reads/saved_totals.py)
      repositories/<id>.git/                   bare repositories without refs
          objects/pack/pack-<sha256>.pack, .idx
      quarantine/<sha256>.pack, .idx           verified and durable, invisible to readers
      quarantine/<sha256>.<kind>               what was derived from such a pack (derived.py)
      quarantine/upload-<pid>-<uuid>.tmp       a pack that is still uploading
      quarantine/spare-<uuid>.tmp              empty, for the next small pack (unsynced_packs.py)
      retired/<id>.git/                        deleted repositories
      retired/packs/pack-<sha256>.pack, .idx   packs that consolidation or a prune removed
      lfs/<two digits>/<sha256>                the files of Git LFS (lfs_files.py)
      copies/pack-<sha256>.pack, .idx          of files at the link limit (links.py)
      damaged/                                 corrupted copies of packs (cluster/packs/scrub.py)
      damaged/suspects/<sha256>, .unmapped     packs that could not be read (unreadable_packs.py)

This module decides where each file is, and a move is durable when the call returns. Every function
is idempotent: apply repeats them after a crash. OSError passes through; apply treats it as fatal.

So a pack or a repository with an unreadable inode counts as absent wherever that loses nothing: a
missing pack is fetched again, and the next start retires what was left in place.
"""

import contextlib
import itertools
import os
import shutil
import sys
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from quorepo.storage.disk.links import link_or_copy
from quorepo.storage.disk.presence import exists, is_dir, matching
from quorepo.storage.disk.syncing import fsync_dirs, fsync_paths
from quorepo.storage.errors import BAD_BLOCK
from quorepo.storage.failpoints import failpoint
from quorepo.storage.objectformat import ObjectFormat

DERIVED_PREFIX = "quorepo-"  # of files in objects/info
# Derived files. A number in the name is that of the format: other formats are never read.
DERIVED_KINDS = ("roots", "commits", "entries", "changes4", "searched")
ROOTS_KIND, COMMITS_KIND, ENTRIES_KIND, CHANGES_KIND, SEARCHED_KIND = DERIVED_KINDS
FORMER_KINDS = ("changes", "changes3")  # of older releases; they are only deleted
DIGEST_BYTES = 32  # packs are named by SHA-256, whatever the object format
# The folders of a new repository. Each takes a block, and git does without refs/heads.
_FOLDERS = ("", "refs", "objects", "objects/pack", "objects/info")
SYNCED_FOLDERS = ("objects/pack", "objects", ".")  # the others are empty, or hold derived files
_HEAD = b"ref: refs/heads/main\n"
_SYNCED_IN_NEW = ("HEAD", "config", *SYNCED_FOLDERS)

Sync = Callable[[Iterable[Path]], None]


class PackFileMissing(FileNotFoundError):
    """Raised when a pack's file is in none of its Raft group's folders.

    It lets callers tell a missing pack from any other missing file.
    """


def new_repository_id() -> str:
    """Returns a fresh repository id: 32 lowercase hex digits, never reused."""
    return uuid.uuid4().hex


def _folder_name(repository_id: str) -> str:
    if not repository_id.isalnum() or not repository_id.isascii():
        # An id becomes a folder name: it must never be able to point elsewhere.
        raise ValueError(f"repository id {repository_id!r} is not alphanumeric")
    return f"{repository_id}.git"


class GroupLayout:
    """Computes the paths of one Raft group's repositories and packs on this node's disk."""

    __slots__ = (
        "copies",
        "damaged",
        "data_dir",
        "group",
        "lfs",
        "quarantine",
        "quota_totals",
        "repositories",
        "retired",
        "retired_pack_folder",
        "state_dir",
        "state_name",
        "suspects",
    )

    def __init__(self, data_dir: Path, group: int) -> None:
        self.data_dir = Path(data_dir)
        self.group = group
        self.state_dir = self.data_dir / "groups" / str(group)
        self.state_name = self.state_dir / "CURRENT"  # checked before every read of the state
        self.quota_totals = self.state_dir / "quota-totals"
        self.quarantine = self.state_dir / "quarantine"
        self.retired = self.state_dir / "retired"
        self.copies = self.state_dir / "copies"  # created with the first copy
        self.damaged = self.state_dir / "damaged"  # created on demand
        self.suspects = self.damaged / "suspects"
        self.retired_pack_folder = self.retired / "packs"
        self.repositories = self.state_dir / "repositories"
        self.lfs = self.state_dir / "lfs"  # created with the first file

    def repository(self, repository_id: str) -> Path:
        """Returns the path of the bare repository with that id."""
        return self.repositories / _folder_name(repository_id)

    def repository_path_str(self, repository_id: str) -> str:
        """Returns the path of a repository as a string, which is several times cheaper to build
        than a `Path`.
        """
        return f"{self.repositories}/{_folder_name(repository_id)}"

    def pack_paths(self, repository_id: str, digest: bytes) -> tuple[Path, Path]:
        """Returns the paths of a pack and its index in their repository."""
        repository = self.repository(repository_id)
        pack, index = relative_pack_paths(digest)  # each `/` between paths costs time
        return repository / pack, repository / index

    def deleted_pack_paths(self, repository_id: str, digest: bytes) -> tuple[Path, Path]:
        """Returns the paths of a pack and its index in a deleted repository, which
        is in retired/."""
        stem = f"{self.repository(repository_id).name}/objects/pack/pack-{_checked_hex(digest)}"
        return self.retired / f"{stem}.pack", self.retired / f"{stem}.idx"

    def quarantine_paths(self, digest: bytes) -> tuple[Path, Path]:
        """Returns the paths of a pack and its index in quarantine."""
        name = _checked_hex(digest)
        return self.quarantine / f"{name}.pack", self.quarantine / f"{name}.idx"

    def quarantine_derived(self, digest: bytes, kind: str) -> Path:
        """Returns the path of a derived file, such as a commit graph, for a pack in quarantine."""
        return self.quarantine / f"{_checked_hex(digest)}.{kind}"

    def retired_pack_paths(self, digest: bytes) -> tuple[Path, Path]:
        """Returns the .pack and .idx of a pack that a transaction removed from its repository."""
        name = f"pack-{_checked_hex(digest)}"
        folder = self.retired_pack_folder
        return folder / f"{name}.pack", folder / f"{name}.idx"

    def pack_paths_elsewhere(self, repository_id: str, digest: bytes) -> list[tuple[Path, Path]]:
        """Returns the fallback (.pack, .idx) paths for a pack that is not in its repository's
        folder: among the retired packs, in quarantine, and in the repository's folder after its
        deletion.
        """
        return [
            self.retired_pack_paths(digest),
            self.quarantine_paths(digest),
            self.deleted_pack_paths(repository_id, digest),
        ]

    def lfs_path(self, oid: bytes) -> Path:
        """Returns the path of the LFS file with that SHA-256, which all repositories of the group
        share.
        """
        name = _checked_hex(oid)
        return self.lfs / f"{name[:2]}/{name}"

    def new_upload(self) -> Path:
        """Returns a unique temporary path in quarantine for an incoming file, without creating it.
        The name has this process's id, so that a starting edge leaves the files of its core alone.
        """
        return self.quarantine / f"upload-{os.getpid()}-{uuid.uuid4().hex}.tmp"

    def create(self) -> None:
        """Durably creates the directories in which a Raft group stores its repositories and
        packs.
        """
        groups = self.state_dir.parent
        for folder in (self.quarantine, self.retired_pack_folder, self.repositories):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for folder in (self.retired, self.state_dir, groups, self.data_dir):
            fsync_dir(folder)


def fsync_dir(path: Path) -> None:
    """Makes the entries of a folder durable."""
    if sys.platform == "win32":  # it cannot open a folder
        return
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def fsync_file(file: int | Path) -> None:
    """Makes the bytes of a file durable; `file` is a descriptor or a path."""
    if isinstance(file, int):
        os.fsync(file)
        return
    # Windows syncs only a file that is open for writing.
    descriptor = os.open(file, os.O_RDWR if sys.platform == "win32" else os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write_durably(path: Path, data: bytes, mode: int = 0o600) -> None:
    """Replaces the file at `path` with `data`: write, fsync, rename, fsync of the folder."""
    temporary = _temporary_beside(path)
    try:
        write_new(temporary, data, mode, sync=True)
        failpoint("layout.write.before_rename")
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    failpoint("layout.write.before_dir_fsync")
    fsync_dir(path.parent)


def write_unsynced(
    path: Path, data: bytes | bytearray, mode: int = 0o600, *, temporary: Path | None = None
) -> None:
    """Replaces the file at `path` by a rename, so that no reader sees a part of `data`.

    It syncs nothing, so a power cut may damage the file. The data is first written to `temporary`,
    by default beside `path`. Raises OSError.
    """
    temporary = temporary or _temporary_beside(path)
    try:
        write_new(temporary, data, mode, sync=False)
        temporary.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):  # the first error names the cause
            temporary.unlink()
        raise


def _temporary_beside(path: Path) -> Path:
    return path.with_name(f"{path.name}.{uuid.uuid4().hex}.tmp")


def overwrite(descriptor: int, data: bytes) -> None:
    """Overwrites a tiny file in place, which needs no disk space."""
    try:
        os.pwrite(descriptor, data, 0)
    except OSError as error:
        if error.errno not in BAD_BLOCK:
            raise
        # The kernel reads a block before it changes a part, so every later write would fail too.
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, data, 0)


def ensure_repository(
    layout: GroupLayout, repository_id: str, object_format: ObjectFormat, *, deleted: bool = False
) -> None:
    """Creates a bare repository that git, pygit2 and dulwich open, durably. It holds no refs.

    Restores a retired repository of this id; a replayed deletion retires it again. With `deleted`,
    the repository stays in retired/, or is created there. The refs live in the state machine; HEAD
    here only makes the folder a repository.
    """
    repository = layout.repository(repository_id)
    if is_dir(repository):
        # It may have been renamed into place by a process that died before the fsync.
        fsync_dir(layout.repositories)
        return
    retired = layout.retired / repository.name
    if is_dir(retired, on_error=False):
        if deleted:
            return
        # The state was rolled back to before the deletion: replayed entries need these packs.
        failpoint("layout.unretire.before_rename")
        retired.rename(repository)
        fsync_dir(layout.repositories)
        fsync_dir(layout.retired)
        return
    create_repositories(layout, {retired if deleted else repository: object_format})


def ensure_repositories(
    layout: GroupLayout, formats: Mapping[str, ObjectFormat], sync: Sync = fsync_paths
) -> None:
    """Creates a bare repository for each id in `formats` that has none, or moves its folder back
    from retired/. New ones share one call of `sync`.
    """
    new: dict[Path, ObjectFormat] = {}
    for repository_id, object_format in formats.items():
        repository = layout.repository(repository_id)
        if is_dir(repository):
            continue
        if is_dir(layout.retired / repository.name, on_error=False):
            ensure_repository(layout, repository_id, object_format)
        else:
            new[repository] = object_format
    create_repositories(layout, new, sync)
    fsync_dir(layout.repositories)  # a process may have died between its rename and its fsync


def create_repositories(
    layout: GroupLayout, homes: Mapping[Path, ObjectFormat], sync: Sync = fsync_paths
) -> None:
    """Creates empty bare repositories at the paths `homes`, and makes them durable with one call of
    `sync`.
    """
    first: dict[ObjectFormat, Path] = {}
    for home, object_format in homes.items():
        building = begin_repository(home)
        model = first.setdefault(object_format, building)
        for name, data in (("HEAD", _HEAD), ("config", _git_config(object_format))):
            if model is building:
                write_new(building / name, data, 0o600, sync=False)
            else:  # as in a fork: a link takes no block and no inode
                copy = f"{name}-{object_format.name}"
                link_or_copy(f"{model}/{name}", f"{building}/{name}", layout.copies, copy)
    sync(home.with_suffix(".tmp") / name for home in homes for name in _SYNCED_IN_NEW)
    finish_repositories(homes)


def begin_repository(home: Path) -> Path:
    """Creates a repository's empty folders under a temporary name, and returns that path. Only a
    complete repository gets its final name."""
    building = home.with_suffix(".tmp")
    if exists(building):
        shutil.rmtree(building)
    for folder in _FOLDERS:
        os.mkdir(f"{building}/{folder}", 0o700)
    return building


def finish_repositories(homes: Collection[Path]) -> None:
    """Renames newly built repositories from their temporary folders to their final paths `homes`,
    and fsyncs the parent directories. The folders come from `begin_repository`, and their contents
    must be durable.
    """
    for home in homes:
        failpoint("layout.repository.before_rename")
        os.rename(f"{str(home).removesuffix('.git')}.tmp", home)  # a Path costs as much again
    failpoint("layout.repository.before_dir_fsync")
    fsync_paths({home.parent for home in homes})


def promote_pack(
    layout: GroupLayout,
    repository_id: str,
    digest: bytes,
    holders: Iterable[str] = (),
    *,
    deleted: bool = False,
) -> None:
    """Moves a pack from quarantine into its repository: pack, then idx, then fsync of both folders.

    The pack may be there already. If another repository of the group took the staged file (the same
    pack was pushed to both), its file is linked. Only then are `holders` read, one by one: the ids
    of repositories that should have the pack. If none has it, the whole group is searched.
    `deleted` means that the repository is in retired/. Raises PackFileMissing, CopyFailed.
    """
    targets = (layout.deleted_pack_paths if deleted else layout.pack_paths)(repository_id, digest)
    move_pack(layout, digest, targets, holders)
    sync_moved_packs(layout, [targets[0].parent])


def sync_moved_packs(layout: GroupLayout, folders: Iterable[Path]) -> None:
    """Fsyncs the quarantine and the `folders` into which packs were moved from it."""
    failpoint("layout.promote.before_dir_fsync")
    # Also when nothing moved: an earlier attempt may have died before its fsync.
    fsync_dirs(*folders, layout.quarantine)


def move_pack(
    layout: GroupLayout, digest: bytes, targets: tuple[Path, Path], holders: Iterable[str]
) -> None:
    """Moves a pack's files from quarantine to `targets`, or hard-links them from another repository
    that has the pack. The caller syncs the folders.
    """
    likely = _likely_folders(layout, holders)
    for source, target in zip(layout.quarantine_paths(digest), targets, strict=True):
        failpoint("layout.promote.before_rename")
        if exists(target, on_error=False):
            source.unlink(missing_ok=True)
            continue
        try:
            source.rename(target)
        except FileNotFoundError:
            found = _link_from_elsewhere(layout, target, likely)
            likely = itertools.chain([found], likely)  # the index is next to its pack
            _link_derived(layout, found, target, digest)
    for kind in DERIVED_KINDS:
        if exists(staged := layout.quarantine_derived(digest, kind), on_error=False):
            with contextlib.suppress(OSError):  # a missing one is derived again
                staged.replace(derived_path(targets[0], digest, kind))


def retire_repository(layout: GroupLayout, *repository_ids: str) -> None:
    """Moves the folder of each deleted repository into retired/. A folder that is already gone is
    skipped.
    """
    for source in map(layout.repository, repository_ids):
        target = layout.retired / source.name
        failpoint("layout.retire.before_rename")
        if not exists(source, on_error=False):
            continue
        if exists(target):
            # Ids are never reused: both are of the same repository, and either may have packs that
            # the other lacks.
            _move_packs(target, source)
            shutil.rmtree(target)
        source.rename(target)
    failpoint("layout.retire.before_dir_fsync")
    fsync_dir(layout.retired)
    fsync_dir(layout.repositories)


def _move_packs(from_repository: Path, to_repository: Path) -> None:
    target = to_repository / "objects" / "pack"
    for path in matching(from_repository / "objects" / "pack", "pack-*"):
        if not exists(target / path.name, on_error=False):
            path.rename(target / path.name)
    fsync_dir(target)


def retire_packs(layout: GroupLayout, packs: Sequence[tuple[str, bytes]]) -> None:
    """Moves packs (repository id, digest) out of their repositories into retired/packs. A pack that
    has already moved is skipped.

    An open pack stays readable, and later readers find it in its new place. The same pack may
    have come from another repository of the group before.
    """
    if not is_dir(layout.retired_pack_folder):
        layout.create()  # made by a version that had no such folder
    by_repository: dict[str, list[str]] = {}
    for repository_id, digest in packs:
        by_repository.setdefault(repository_id, []).append(_checked_hex(digest))
    folders = {layout.repository(one) / "objects": names for one, names in by_repository.items()}
    for folder, names in folders.items():
        for file in (f"pack-{name}.{ending}" for name in names for ending in ("pack", "idx")):
            failpoint("layout.retire_pack.before_rename")
            source = f"{folder}/pack/{file}"  # a string: a Path costs more than the rename
            if not exists(source, on_error=False):
                continue
            os.rename(source, f"{layout.retired_pack_folder}/{file}")  # over an equal file
            with contextlib.suppress(FileNotFoundError):
                os.unlink(source)  # a rename between two links of one file does nothing
    failpoint("layout.retire_pack.before_dir_fsync")
    # One fsync per folder, not per pack: apply waits for it, and so does every later write.
    fsync_dir(layout.retired_pack_folder)
    # The others were retired as well.
    left = [folder for folder in folders if is_dir(folder, on_error=False)]
    fsync_paths(folder / "pack" for folder in left)
    for folder in left:
        _remove_derived(folder / "info", set(folders[folder]))


def _remove_derived(folder: Path, packs: set[str]) -> None:
    """Deletes the derived files of these packs, such as their commit graphs."""
    for path in matching(folder, f"{DERIVED_PREFIX}*", on_error=()):
        if path.name.removeprefix(DERIVED_PREFIX).partition(".")[0] in packs:
            path.unlink(missing_ok=True)


def derived_path(pack_path: Path, digest: bytes, kind: str) -> Path:
    """Returns the path of a lookup table that is computed from a pack, such as its commit graph, in
    the repository's `objects/info` (see derived.py).
    """
    return pack_path.parent.parent / "info" / derived_name(digest, kind)


def relative_pack_paths(digest: bytes) -> tuple[str, str]:
    """Returns the paths of a pack and its index below a repository's folder."""
    stem = f"objects/pack/pack-{_checked_hex(digest)}"
    return f"{stem}.pack", f"{stem}.idx"


def derived_name(digest: bytes, kind: str) -> str:
    """Returns the file name of a lookup table that is computed from a pack, such as its commit
    graph.
    """
    return f"{DERIVED_PREFIX}{digest.hex()}.{kind}"


def pack_copies(layout: GroupLayout, digest: bytes) -> Iterator[tuple[Path, Path]]:
    """Yields the paths of a pack and its index in each repository that has it, deleted ones last.
    The search is lazy, so only a pack that few repositories have takes long."""
    below = f"objects/pack/pack-{_checked_hex(digest)}"
    for root in (layout.repositories, layout.retired):
        for name in sorted(os.listdir(root)) if is_dir(root, on_error=False) else ():
            if name.endswith(".git") and exists(f"{root}/{name}/{below}.pack", on_error=False):
                yield root / f"{name}/{below}.pack", root / f"{name}/{below}.idx"


def _likely_folders(layout: GroupLayout, holders: Iterable[str]) -> Iterator[Path]:
    """Yields the folders to search first: that of retired packs, then those of `holders`."""
    yield layout.retired_pack_folder
    for holder in holders:
        repository = layout.repository(holder)
        yield repository / "objects/pack"
        yield layout.retired / f"{repository.name}/objects/pack"


def _all_folders(layout: GroupLayout) -> Iterator[Path]:
    """The folders that may hold any pack. Takes some 20 us for each repository."""
    yield layout.retired_pack_folder
    for parent in (layout.repositories, layout.retired):
        for repository in matching(parent, "*.git", on_error=()):
            yield repository / "objects/pack"


def _link_from_elsewhere(layout: GroupLayout, target: Path, likely: Iterable[Path]) -> Path:
    """Links the file of that name from the first folder that has it, and returns that one.

    All are searched only where state and disk disagree: the state names no holder whose files are
    there (they were lost, or came with a snapshot whose installation a crash interrupted), or the
    caller did not ask it.
    """
    for folder in itertools.chain(likely, _all_folders(layout)):
        if exists(candidate := folder / target.name, on_error=False):
            _link_durably(layout, candidate, target)
            return folder
    raise PackFileMissing(
        f"pack file {target.name!r} is neither staged nor in any repository of group {layout.group}"
    )


def _link_derived(layout: GroupLayout, folder: Path, target: Path, digest: bytes) -> None:
    """Links a shared pack's derived files too, which is safe: they never change in place."""
    for kind in DERIVED_KINDS:
        if exists(known := derived_path(folder / target.name, digest, kind), on_error=False):
            with contextlib.suppress(OSError):  # a missing one is derived again
                link_or_copy(known, derived_path(target, digest, kind), layout.copies)


def _link_durably(layout: GroupLayout, source: Path, target: Path) -> None:
    """Links a file, and syncs it before the link gets its final name. `store_pack` may have just
    written it, and nothing checks a file again once it has that name."""
    temporary = layout.quarantine / f"stage-{uuid.uuid4().hex}.tmp"
    link_or_copy(source, temporary, layout.copies, target.name)
    try:
        fsync_file(temporary)
        temporary.rename(target)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def _git_config(object_format: ObjectFormat) -> bytes:
    if object_format is ObjectFormat.SHA1:
        return b"[core]\n\trepositoryformatversion = 0\n\tfilemode = true\n\tbare = true\n"
    return (
        b"[core]\n\trepositoryformatversion = 1\n\tfilemode = true\n\tbare = true\n"
        b"[extensions]\n\tobjectformat = sha256\n"
    )


def write_new(path: Path | str, data: bytes | bytearray, mode: int, *, sync: bool) -> None:
    """Creates a file with `data`; with `sync` it fsyncs the file, but not its directory. `sync`
    makes its bytes durable, not its name.
    """
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
    descriptor = os.open(path, flags, mode)
    with open(descriptor, "wb", buffering=0) as file:
        view = memoryview(data)
        while view:
            view = view[file.write(view) :]
        if sync:
            failpoint("layout.write.before_fsync")
            os.fsync(descriptor)


def _checked_hex(digest: bytes) -> str:
    if len(digest) != DIGEST_BYTES:
        raise ValueError(f"a pack digest has {DIGEST_BYTES} bytes, not {len(digest)}")
    return digest.hex()
