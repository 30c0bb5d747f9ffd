"""Notes what a running cluster has at some moments, and compares restores with those notes."""

import contextlib
import hashlib
import shutil
import sqlite3
import time

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.replay import LATEST, Moment, rebuild
from quorepo.cluster.backup.archive.unpacking import fetch_packs, fetched_paths, plan_packs
from quorepo.cluster.groups import GROUPS
from quorepo.cluster.state.database import connect_reader
from quorepo.cluster.state.machine.apply import load_position
from quorepo.cluster.state.machine.export import export_lines
from quorepo.cluster.state.machine.lookups.pack_table import live_packs
from support.git import git
from support.repositories.packing import git_bytes


class Chronicle:
    """The nodes need `environment`, which makes them write many segments and bases."""

    def __init__(self, folder, chance):
        self._folder, self._chance = folder, chance
        self._url = (folder / "archive").as_uri()
        self._had = {}  # the digest of all rows, by group and index
        self.environment = {
            "QUOREPO_BACKUP__URL": self._url,
            "QUOREPO_BACKUP__SEGMENT_INTERVAL_S": "0.5",
            "QUOREPO_BACKUP__BASE_INTERVAL_S": "7.0",
        }

    def watch(self, demo, seconds):
        """Looks at some node's states every half second."""
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            self._note(self._chance.choice(list(demo.nodes.values())))
            time.sleep(min(left, 0.5))

    def _note(self, node):
        for group in GROUPS:
            folder = node.data_dir / "groups" / str(group)
            # The node may be starting, or switching to a snapshot.
            with contextlib.suppress(FileNotFoundError, sqlite3.OperationalError):
                path = folder / (folder / "CURRENT").read_text().strip()
                with contextlib.closing(connect_reader(path, 5)) as state:
                    state.execute("BEGIN")
                    self._had[group, load_position(state).applied_index] = _digest(state)

    def check(self, demo, moments):
        """Restores the present, and so many of the noted moments."""
        demo.cli("backup", "now")
        for group in GROUPS:
            assert self._restored(group, LATEST), f"the present of group {group} is not whole"
        chosen = self._chance.sample(sorted(self._had), min(moments, len(self._had)))
        whole = {
            key: got for key in chosen if (got := self._restored(key[0], Moment(index=key[1])))
        }
        print(f"{len(whole)} of {len(chosen)} moments came back whole", flush=True)
        assert whole
        assert whole == {key: self._had[key] for key in whole}

    def _restored(self, group, moment):
        """The digest; None if the restore says that it lacks something. A leader that lost its
        disk or a pack may leave such a moment."""
        log, scratch = ArchivedLog(Archive.open(self._url), 1, group), self._folder / "restored"
        with contextlib.closing(rebuild(log, scratch, moment)) as rebuilt:
            digest = _digest(rebuilt.state)
            faults = [one.fault for one in fetch_packs(log, plan_packs(rebuilt), scratch)]
            if lacking := "".join([rebuilt.missing, *faults]):
                print(lacking, flush=True)
            else:
                _check_with_git(rebuilt.state, scratch)
        shutil.rmtree(scratch)
        return None if lacking else digest


def _digest(state):
    """Covers refs, packs, history, paths and the checksums of the repositories."""
    return hashlib.sha256(b"".join(export_lines(state))).hexdigest()


def _check_with_git(state, scratch):
    """git finds everything that a repository's refs reach in that repository's packs."""
    for pack in live_packs(state):
        folder = scratch / f"{pack.repository_id}.git"
        if not folder.exists():
            form = f"--object-format={pack.object_format.name.lower()}"
            git("init", "--quiet", "--bare", "--template=", form, str(folder))
        for file in fetched_paths(scratch, pack.digest):
            (folder / "objects" / "pack" / f"pack-{file.name}").hardlink_to(file)
    for repository_id, tips in state.execute(
        "SELECT repository_id, group_concat(hex(oid), char(10)) FROM refs"
        " JOIN repositories USING (repository_id) WHERE deleted_ms IS NULL GROUP BY repository_id"
    ):
        folder = scratch / f"{repository_id}.git"
        git_bytes("rev-list", "--objects", "--quiet", "--stdin", cwd=folder, stdin=tips.encode())
