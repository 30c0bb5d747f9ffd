"""Puts rebuilt states and their packs into a data directory, which may hold older states.

The caller holds the directory's lock, has closed its states and its journal, and keeps a file
that stops a node from starting until all groups are installed. Both steps can be repeated.
"""

import contextlib
from collections.abc import Callable, Container
from pathlib import Path
from sqlite3 import Connection
from typing import Protocol

from quorepo.cluster.backup.archive.derived_piece import link_derived
from quorepo.cluster.backup.archive.unpacking import fetched_paths
from quorepo.cluster.raft.entries import NO_OP, encode_entry
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.raft.votes import VoteFile
from quorepo.cluster.state.generations import install
from quorepo.cluster.state.machine.apply import Position
from quorepo.cluster.state.machine.lookups.lfs import live_lfs_files, live_lfs_page
from quorepo.cluster.state.machine.lookups.pack_table import live_packs
from quorepo.storage.disk.layout import (
    ROOTS_KIND,
    GroupLayout,
    ensure_repositories,
    fsync_dir,
)
from quorepo.storage.disk.lfs_files import lfs_oid
from quorepo.storage.disk.links import link_or_copy
from quorepo.storage.disk.placing import RepositoryPacks, place_packs
from quorepo.storage.disk.presence import exists, matching
from quorepo.storage.disk.syncing import sync_file_system
from quorepo.storage.failpoints import failpoint


class Installable(Protocol):
    """A group's state in a temporary SQLite file, which a restore or takeover can install in a
    node's data directory.

    `RebuiltState` is one implementation.
    """

    path: Path
    state: Connection

    @property
    def position(self) -> Position:
        """The last log entry that the scratch state has applied."""

    def close(self) -> None:
        """Closes the connection to the temporary state file."""


def install_packs(
    data_dir: Path,
    rebuilt: Installable,
    fetched: Path,
    lost: Container[bytes] = (),
    stored: Container[bytes] = (),
) -> None:
    """Links the state's packs and LFS files into their places, durably, except the `lost`
    and those that are `stored` in the tier.

    `fetched` is the folder of `fetch_packs`, on the same file system. It must not be the
    quarantine, where a node trusts every file. It keeps its files, for a second run. A pack that is
    not there must be somewhere in the group. Raises PackFileMissing, CopyFailed.
    """
    layout = GroupLayout(data_dir, rebuilt.position.group)
    layout.create()
    _install_lfs_files(layout, rebuilt.state, fetched, lambda name: name in lost or name in stored)
    places = [place for place in live_packs(rebuilt.state) if place.digest not in stored]
    if not places:
        return
    formats = {place.repository_id: place.object_format for place in places}
    # This sync also makes the fetched files durable before they get their final names.
    ensure_repositories(layout, formats, sync=lambda _paths: sync_file_system(layout.state_dir))
    held, with_derived = [], {path.stem for path in matching(fetched, f"*.{ROOTS_KIND}")}
    for place in (one for one in places if one.digest not in lost):
        targets = layout.pack_paths(place.repository_id, place.digest)
        for source, target in zip(fetched_paths(fetched, place.digest), targets, strict=True):
            failpoint("restore.install.before_link")
            try:
                link_or_copy(source, target, layout.copies)
            except FileNotFoundError, FileExistsError:
                if not exists(target):
                    held.append(
                        RepositoryPacks(place.repository_id, place.object_format, {place.digest})
                    )
                    break
        if place.digest.hex() in with_derived:
            link_derived(fetched, targets[0], place.digest, layout.copies)
    place_packs(layout, held)
    sync_file_system(layout.state_dir)


def _install_lfs_files(
    layout: GroupLayout, state: Connection, fetched: Path, is_left_out: Callable[[bytes], bool]
) -> None:
    if not live_lfs_page(state):
        return
    sync_file_system(layout.state_dir)  # a node trusts a file that has its final name
    layout.lfs.mkdir(mode=0o700, exist_ok=True)
    for place in live_lfs_files(state):
        oid = lfs_oid(place.digest)
        assert oid is not None
        if not is_left_out(place.digest) and not exists(target := layout.lfs_path(oid)):
            failpoint("restore.install.before_link")
            target.parent.mkdir(mode=0o700, exist_ok=True)
            link_or_copy(fetched_paths(fetched, place.digest)[0], target, layout.copies)
    sync_file_system(layout.state_dir)


def install_state(data_dir: Path, rebuilt: Installable) -> None:
    """Closes the temporary state file `rebuilt`, makes it the group's active state in `data_dir`,
    and restarts the Raft log at its applied index.
    """
    position, layout = rebuilt.position, GroupLayout(data_dir, rebuilt.position.group)
    rebuilt.close()
    layout.create()
    layout.state_dir.chmod(0o700)  # the directory's state holds secrets
    (data_dir / "votes").mkdir(mode=0o700, exist_ok=True)
    fsync_dir(data_dir)
    votes = VoteFile(data_dir / "votes" / f"group-{layout.group}.vote")
    if votes.term < position.applied_term:
        votes.store(position.applied_term, None)
    install(layout, layout.group, rebuilt.path)
    failpoint("restore.install.before_journal")
    with contextlib.closing(Journal.open(data_dir / "journal")) as journal:
        first = encode_entry(NO_OP, position.log_time_ms, b"")
        journal.restart_at(layout.group, position.applied_index, position.applied_term, first)
