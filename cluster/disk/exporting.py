"""Writes the repositories of a stopped node as plain bare repositories, and checks them.

    <target>/<path>.git                  a repository
    <target>/deleted/<id>/<path>.git     a deleted repository whose packs are still there
    <target>/unnamed/<id>.git            a repository whose path is unknown or fits no folder

LFS files lie in each repository's `lfs/objects`, where git-lfs looks for them. Needs no cluster.
Repositories that shared a pack or an LFS file share its exported file. Evicted files come from the
tier straight into the export.
"""

import contextlib
import dataclasses
import errno
import hashlib
import itertools
import shutil
import sqlite3
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from dulwich.repo import Repo

from quorepo.cluster.disk.pending import PendingChange, describe, revocations_first
from quorepo.cluster.disk.stopped_disk import StoppedDisk, locking_data_dir, noting_unread
from quorepo.cluster.groups import GROUP_DIRECTORY
from quorepo.cluster.state.database import finding_damage
from quorepo.cluster.state.machine import repositories
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.lookups.lfs import lfs_files_page
from quorepo.cluster.state.machine.lookups.pack_table import pack_holders
from quorepo.cluster.state.machine.lookups.tier import stored_among
from quorepo.cluster.state.machine.repository_row import Repository
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import GroupLayout, pack_copies
from quorepo.storage.disk.lfs_files import lfs_name, lfs_oid
from quorepo.storage.disk.links import link_or_copy
from quorepo.storage.disk.presence import exists
from quorepo.storage.disk.syncing import sync_file_system
from quorepo.storage.errors import NO_SPACE, DamagedState, FatalError, Rejected
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.verify.bare_check import first_fault

# Writes a stored file, or a stored pack and its index. Returns why it could not, or nothing.
Load = Callable[[log_pb2.PackAddition, Sequence[Path]], str]


@dataclasses.dataclass(frozen=True, slots=True)
class ExportedRepository:
    """The result of exporting one repository. `fault` is empty if the repository is intact."""

    path: str
    repository_id: str
    deleted: bool
    folder: str
    refs: int
    fault: str


@dataclasses.dataclass(frozen=True, slots=True)
class Export:
    """The result of exporting a stopped node's data as bare Git repositories. `faults` lists the
    errors that belong to no single repository.
    """

    repositories: list[ExportedRepository]
    faults: list[str]
    left_out: list[PendingChange]  # an entry that cannot be applied, and the changes after it


def export_node(
    data_dir: Path,
    groups: Sequence[int],
    target: Path,
    below: str = "",
    on_progress: Callable[[int, int], None] = lambda done, total: None,
    load: Load = lambda file, targets: "no store was given",
) -> Export:
    """Durably exports a stopped node's repositories to `target` as bare Git repositories: those
    under the normalized path `below`, or all if it is empty.

    Raises Rejected before it writes anything, and FatalError, sqlite3.Error or OSError later.
    """
    _refuse_folders(data_dir, target)
    with locking_data_dir(data_dir), contextlib.ExitStack() as stack:
        target.mkdir(mode=0o700, parents=True, exist_ok=True)
        # No part of a repository's path ends in ".lock".
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(".lock", dir=target)))
        disk = StoppedDisk(data_dir, groups, scratch, stack)
        exported: list[ExportedRepository] = []
        paths = _paths(disk)
        for group in (group for group in groups if group != GROUP_DIRECTORY):
            layout = GroupLayout(data_dir, group)
            if (state := _state_or_files(disk, layout, target / "unnamed")) is None:
                continue
            writer = _Writer(disk, layout, state, target, scratch, load)
            chosen = list(_chosen(disk, state, paths, below))
            for done, (repository, path) in enumerate(chosen, 1):
                with _noting_damage(disk, path or repository.repository_id):
                    exported += filter(None, [writer.write(repository, path)])
                on_progress(done, len(chosen))

        left_out = revocations_first(
            change
            for entry in disk.left_out()
            for change in describe(entry, lambda key: paths.get(key, key))
        )
    sync_file_system(target)
    return Export(exported, disk.faults, left_out)


def _refuse_folders(data_dir: Path, target: Path) -> None:
    if not any(exists(data_dir / name, on_error=True) for name in ("node.json", "groups")):
        raise Rejected(
            f"{data_dir} holds no data of a node; nothing was written",
            next_step="check node.data_dir, and that its disk is mounted",
        )
    if target.resolve().is_relative_to(data_dir.resolve()):
        raise Rejected(
            f"{target} lies in the data directory, and would be lost with it; nothing was written",
            next_step="choose a folder outside it",
        )
    if exists(target) and any(entry.name != "lost+found" for entry in target.iterdir()):
        raise Rejected(f"{target} is not empty; nothing was written", next_step="name a new folder")


def _state_or_files(
    disk: StoppedDisk, layout: GroupLayout, unnamed: Path
) -> sqlite3.Connection | None:
    """Returns a group's state. If that is unreadable, it copies the packs and LFS files to
    `unnamed` as they are, and returns None.
    """
    unread: list[OSError] = []
    with noting_unread(unread):
        if (state := disk.state(layout.group)) is None:
            disk.faults.append(f"the disk has no state of group {layout.group}")
        return state
    disk.faults.append(f"all refs are missing, and {unnamed} has only the files: {unread[0]}")

    for source, copy in (layout.repositories, unnamed), (layout.lfs, unnamed / "lfs"):
        try:
            if exists(source):
                shutil.copytree(source, copy, dirs_exist_ok=True)
        except OSError as error:  # it has copied all other files
            disk.faults.append(f"some files of {source} are missing: {str(error)[:500]}")
    return None


def _paths(disk: StoppedDisk) -> dict[str, str]:
    """Returns the path of each repository id; nothing if the directory is unreadable."""
    try:
        if directory := disk.state(GROUP_DIRECTORY):
            return dict(directory.execute("SELECT repository_id, path FROM paths"))
    except (FatalError, sqlite3.Error, OSError) as error:
        disk.faults.append(f"the paths cannot be read: {str(error).partition(';')[0]}")
    return {}


@contextlib.contextmanager
def _noting_damage(disk: StoppedDisk, what: str) -> Iterator[None]:
    """Turns an unreadable page of the state into a fault, so that the export continues."""
    try:
        with finding_damage():
            yield
    except DamagedState as damage:
        disk.faults.append(f"the export of {what} is missing or incomplete: {damage.finding}")


def _chosen(
    disk: StoppedDisk, state: sqlite3.Connection, paths: dict[str, str], below: str
) -> Iterator[tuple[Repository, str]]:
    """Yields the repositories at or under `below`, and those whose path is unknown."""
    repository_ids = set(paths)  # they also find the rows after an unreadable page
    with _noting_damage(disk, "repositories without a path"):
        for (repository_id,) in state.execute("SELECT repository_id FROM repositories"):
            repository_ids.add(repository_id)

    for repository_id in sorted(repository_ids):
        repository = None
        with _noting_damage(disk, paths.get(repository_id, repository_id)):
            repository = repositories.load(state, repository_id)
        if repository is None:
            continue  # its row is unreadable, or its path is only reserved

        path = repository.deleted_path or paths.get(repository_id, "")
        if not below or not path or f"{path}/".startswith(f"{below}/"):
            yield repository, path


@dataclasses.dataclass(slots=True)
class _Writer:
    """Exports the repositories of one group as bare Git repositories."""

    disk: StoppedDisk
    layout: GroupLayout
    state: sqlite3.Connection
    target: Path
    scratch: Path
    load: Load
    written: dict[bytes, Path] = dataclasses.field(default_factory=dict)  # whole files, by digest
    verdicts: dict[bytes, str] = dataclasses.field(default_factory=dict)  # forks repeat them
    unloaded: dict[bytes, str] = dataclasses.field(default_factory=dict)  # why, by name

    def write(self, repository: Repository, path: str) -> ExportedRepository | None:
        """Exports one repository. Returns None for a deleted one whose files may be gone."""
        repository_id = repository.repository_id
        query = "SELECT name, oid FROM refs WHERE repository_id = ? ORDER BY name"
        refs = self.state.execute(query, (repository_id,)).fetchall()
        query = "SELECT digest, index_digest FROM packs WHERE repository_id = ? ORDER BY digest"
        packs = self.state.execute(query, (repository_id,)).fetchall()

        is_deleted = repository.deleted_ms is not None
        if is_deleted and (not packs or self._was_swept(repository)):
            return None

        object_format = ObjectFormat.from_number(repository.object_format)
        folder = self._new_folder(repository, path)
        Repo.init_bare(folder, object_format=object_format.value).close()
        lacking = []
        for digests in packs:
            if not self._write_pack(repository_id, digests, folder / "objects/pack"):
                lacking.append(digests[0])

        detached = repository.detached_head
        head = detached.hex().encode() if detached else b"ref: " + repository.head
        lines = b"".join(b"%s %s\n" % (oid.hex().encode(), name) for name, oid in refs)
        (folder / "packed-refs").write_bytes(lines)
        (folder / "HEAD").write_bytes(head + b"\n")
        (folder / "description").write_text(f"{repository.description}\n", encoding="utf-8")

        # Forks with the same refs and packs share one check of their objects.
        content = hashlib.sha256(repr((head, lines, packs, lacking)).encode()).digest()
        if content not in self.verdicts:
            tips = [*refs, (b"HEAD", detached)] if detached else refs
            self.verdicts[content] = first_fault(folder, tips, object_format)

        faults = [self.verdicts[content]]
        if lacking:
            faults.append(f"pack {self._lack(lacking[0])}")
        faults.append(self._write_lfs_files(repository_id, folder / "lfs"))
        fault = "; ".join(one for one in faults if one)
        return ExportedRepository(path, repository_id, is_deleted, str(folder), len(refs), fault)

    def _was_swept(self, deleted: Repository) -> bool:
        if (deleted.purge_ms or 0) > load_position(self.state).log_time_ms:
            return False
        folder = self.layout.repository(deleted.repository_id)
        places = folder, self.layout.retired / folder.name
        return not any(exists(place, on_error=True) for place in places)

    def _new_folder(self, repository: Repository, path: str) -> Path:
        parent = self.target
        if repository.deleted_ms is not None:
            parent = self.target / "deleted" / repository.repository_id
        if path:
            try:
                (folder := parent / f"{path}.git").mkdir(parents=True)
                return folder
            except OSError as error:  # a file system may ignore case
                if error.errno not in (errno.ENAMETOOLONG, errno.EEXIST):
                    raise
        (folder := self.target / "unnamed" / f"{repository.repository_id}.git").mkdir(parents=True)
        return folder

    def _write_lfs_files(self, repository_id: str, folder: Path) -> str:
        """Exports a repository's LFS files; returns the fault, or "". A damaged file goes to `bad`,
        as in git-lfs's own check."""
        lacking, after = [], b""
        while page := lfs_files_page(self.state, repository_id, after):
            after = page[-1].oid
            for oid in (row.oid for row in page):
                name = oid.hex()
                target = folder / "objects" / name[:2] / name[2:4] / name
                target.parent.mkdir(parents=True, exist_ok=True)
                if written := self.written.get(lfs_name(oid)):
                    link_or_copy(written, target, self.scratch / "copies")
                elif _copied_whole(self.layout.lfs_path(oid), target, oid) or self._loaded(
                    lfs_name(oid), [target]
                ):
                    self.written[lfs_name(oid)] = target
                else:
                    lacking.append(lfs_name(oid))
                    if exists(target):
                        (folder / "bad").mkdir(exist_ok=True)
                        target.rename(folder / "bad" / name)
        more = f", and {len(lacking) - 1} more" if len(lacking) > 1 else ""
        return f"LFS file {self._lack(lacking[0])}{more}" if lacking else ""

    def _write_pack(self, repository_id: str, digests: tuple[bytes, bytes], folder: Path) -> bool:
        """Exports a pack and its index; returns whether both are intact. A damaged file stays,
        because most of it may be good."""
        own, is_whole = self.layout.pack_paths(repository_id, digests[0]), True
        for part, digest in enumerate(digests):
            target = folder / own[part].name
            if digest in self.written:
                link_or_copy(self.written[digest], target, self.scratch / "copies")
                continue
            if inline := self.disk.inline_pack(digests[0]):
                target.write_bytes(inline[part])
            else:
                places = itertools.chain(
                    [own, *self.layout.pack_paths_elsewhere(repository_id, digests[0])],
                    self._other_places(digests[0]),
                )
                if not any(_copied_whole(place[part], target, digest) for place in places):
                    targets = [folder / path.name for path in own]
                    if self._loaded(digests[0], targets):
                        self.written.update(zip(digests, targets, strict=True))
                        return True
                    is_whole = False
                    continue
            self.written[digest] = target
        return is_whole

    def _other_places(self, digest: bytes) -> Iterator[Sequence[Path]]:
        """Yields the paths of a pack's other copies. For a pack in the tier it tries only the
        holders, because a search of all folders for each evicted pack would take days."""
        if stored_among(self.state, [digest]):
            yield from (
                self.layout.pack_paths(one, digest) for one in pack_holders(self.state, digest)
            )
        else:
            with contextlib.suppress(OSError):  # the pack is then reported as missing
                yield from pack_copies(self.layout, digest)

    def _loaded(self, name: bytes, targets: Sequence[Path]) -> bool:
        if name in self.unloaded or not (stored := stored_among(self.state, [name])):
            return False
        if why := self.load(stored[0], targets):
            self.unloaded[name] = why
        return not why

    def _lack(self, name: bytes) -> str:
        digest = (lfs_oid(name) or name).hex()
        if why := self.unloaded.get(name):
            return f"{digest} could not be loaded from the tier ({why})"
        return f"{digest} is missing or damaged"


def _copied_whole(source: Path, target: Path, digest: bytes) -> bool:
    try:
        shutil.copyfile(source, target)
    except OSError as error:
        if error.errno in NO_SPACE or error.errno == errno.EACCES:
            raise
        return False  # the next place may have the file
    with target.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest() == digest
