"""`--accept-state` brings back what only lost its row, and names what it cannot."""

import contextlib
import hashlib
import io
import re
import sqlite3
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from support.state.damage import zero_page
from support.state.lfs_files import adding
from support.state.state_log import Log, RecordingFiles, pruning, replacement, transaction, update
from support.state.wrong_rows import change_rows

from quorepo.cluster.raft import entries as raft_entries
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.repair import acceptance
from quorepo.cluster.repair.salvage import Loss
from quorepo.cluster.state.generations import current_generation, state_path
from quorepo.cluster.state.lookups.forks import pushed_packs
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.checks import check_everything
from quorepo.internal.v1 import log_pb2 as pb
from quorepo.internal.v1.access_pb2 import ChangeAccess
from quorepo.rpc.cli.node.clear_disk_error import clear_disk_error
from quorepo.rpc.config import node_config
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.objectformat import ObjectFormat
from quorepo.storage.packs.packindex import write_index

DIRECTORY, STORAGE = 0, 1
DESCRIBED = "repository_id, digest, index_digest, pack_bytes, index_bytes, object_count"


class Files(RecordingFiles):
    def evicted(self, stored):
        return set()


class Node:
    """A stopped node's data directory."""

    def __init__(self, folder):
        self.folder = folder
        self.logs = {group: Log(group) for group in (DIRECTORY, STORAGE)}
        self.layouts = {group: GroupLayout(folder, group) for group in self.logs}
        self.directory, self.storage = self.logs[DIRECTORY].command, self.logs[STORAGE].command
        for layout in self.layouts.values():
            layout.create()

    def pack(self, key, number, *, is_deleted=False):
        """Writes a pack into a repository's folder, and returns its addition."""
        data = b"PACK %d" % number
        trailer = ObjectFormat.SHA1.new_hash()
        trailer.update(data)
        data += trailer.digest()
        index = io.BytesIO()
        size, index_digest = write_index(
            index, {bytes([number]) * 20: 0}, [12], [0], trailer.digest(), ObjectFormat.SHA1
        )

        digest, layout = hashlib.sha256(data).digest(), self.layouts[STORAGE]
        paths = (layout.deleted_pack_paths if is_deleted else layout.pack_paths)(key, digest)
        paths[0].parent.mkdir(parents=True, exist_ok=True)
        for path, content in zip(paths, (data, index.getvalue()), strict=True):
            path.write_bytes(content)
        return pb.PackAddition(
            digest=digest,
            index_digest=index_digest,
            pack_bytes=len(data),
            index_bytes=size,
            object_count=1,
            encoding=pb.PACK_ENCODING_FILE,
        )

    def push(self, key, number, *, prune_epoch=0, **where):
        pack, ref = self.pack(key, number, **where), update(f"refs/heads/b{number}", number)
        self.storage(transaction(ref, packs=[pack], repository_id=key, prune_epoch=prune_epoch))
        return pack

    def apply(self):
        for group, log in self.logs.items():
            with contextlib.closing(StateStore.open(self.layouts[group])) as store:
                store.apply_batch(log.entries, Files())
                store.read("checking", check_everything)

    def path(self, group):
        return state_path(self.layouts[group], current_generation(self.layouts[group]))

    def rows(self, group, query):
        with contextlib.closing(sqlite3.connect(self.path(group))) as state:
            return {*state.execute(query)}

    def write_journal(self):
        with Journal.open(self.folder / "journal") as journal:
            for one in (entry for log in self.logs.values() for entry in log.entries):
                data = raft_entries.encode_entry(raft_entries.COMMAND, one.time_ms, one.data)
                journal.append(one.group, one.index, one.term, data)
            journal.sync()

    def accept(self):
        """Accepts the states, applies the rest of the journal, and returns the fixes' lines."""
        self.write_journal()
        with acceptance.drafted(self.folder) as drafts:
            acceptance.accept(self.folder, drafts)
        self.apply()
        return "\n".join(str(fix) for draft in drafts for fix in draft.fixes)


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(acceptance, "sync_file_system", lambda _: None)  # it waits for other tests
    return Node(tmp_path / "node")


def test_packs_that_lost_their_rows_come_back_from_their_folders(node):
    node.storage(pb.EnableTier(tier_id=b"tier"))
    node.push("a", 1)
    node.push("a", 2)
    node.push("deleted", 3, is_deleted=True)
    node.storage(pb.DeleteRepository(repository_id="deleted", retention_ms=10**9))
    node.storage(pb.ForkRepository(repository_id="fork", source_id="a"))
    node.pack("fork", 1)
    node.pack("fork", 2)
    node.push("fork", 4)
    node.apply()
    queries = f"SELECT {DESCRIBED} FROM packs", "SELECT name FROM backlog", "SELECT * FROM tier"
    before = [node.rows(STORAGE, query) for query in queries]
    change_rows(node.path(STORAGE), "DELETE FROM packs")

    assert "recreated from their files: 6" in node.accept()

    assert [node.rows(STORAGE, query) for query in queries] == before
    with contextlib.closing(sqlite3.connect(node.path(STORAGE))) as state:
        assert not pushed_packs(state, "fork")  # or its readers could see the source's objects


@pytest.mark.parametrize("fault", ["pack", "index", "other index", "removed"])
def test_a_damaged_or_removed_pack_does_not_come_back(node, fault):
    doubtful, sound = node.push("a", 1), node.push("a", 2)
    if fault == "removed":  # the node stopped before it moved the file away
        merge = replacement([], [], repository_id="a")
        merge.removed.append(doubtful.digest)
        merge.added.append(sound)
        node.storage(merge)
    node.apply()
    pack, index = node.layouts[STORAGE].pack_paths("a", doubtful.digest)
    if fault == "other index":
        index.write_bytes(node.layouts[STORAGE].pack_paths("a", sound.digest)[1].read_bytes())
    elif path := {"pack": pack, "index": index}.get(fault):
        content = bytearray(path.read_bytes())
        content[-41 if fault == "index" else 0] ^= 1
        path.write_bytes(content)
    change_rows(node.path(STORAGE), "DELETE FROM packs")

    assert "damaged or were once removed: 1" in node.accept()

    assert node.rows(STORAGE, "SELECT digest FROM packs") == {(sound.digest,)}


def test_a_pack_gets_no_row_if_none_is_lost(node):
    node.push("a", 1)
    node.pack("a", 2)
    node.apply()
    change_rows(node.path(STORAGE), "DELETE FROM refs")

    assert "packs" not in node.accept()


def test_a_repository_that_is_permanently_deleted_gets_no_packs(node):
    node.push("gone", 1, is_deleted=True)
    node.storage(pb.DeleteRepository(repository_id="gone"))
    node.apply()
    change_rows(node.path(STORAGE), "DELETE FROM packs")

    assert not node.accept()


def test_the_journal_still_prunes_a_recreated_pack_and_applies_later_pushes(node):
    old = node.push("a", 1)
    horizon_ms = node.logs[STORAGE].now_ms = node.logs[STORAGE].now_ms + 1000
    node.logs[STORAGE].now_ms += 1000
    kept = node.push("a", 2)
    node.apply()
    [(counter,)] = node.rows(STORAGE, "SELECT counter FROM repositories")
    prune = pruning([], [], computed_from=counter, before_ms=horizon_ms, repository_id="a")
    prune.removed.append(old.digest)
    node.storage(prune)
    late = node.push("a", 3, prune_epoch=1)
    change_rows(node.path(STORAGE), "DELETE FROM packs")

    node.accept()

    assert node.rows(STORAGE, "SELECT digest FROM packs") == {(kept.digest,), (late.digest,)}
    assert len(node.rows(STORAGE, "SELECT name FROM refs")) == 3


@pytest.fixture
def with_history(node):
    """Returns the refs of a node on which one has moved, one is deleted, and HEAD has changed."""
    for change in ("main", 1), ("gone", 1), ("other", 3), ("main", 2, 1), ("gone", None, 1):
        name, *values = change
        node.storage(transaction(update(f"refs/heads/{name}", *values), repository_id="a"))
    node.storage(pb.SetHead(repository_id="a", branch=b"refs/heads/other", any_old=True))
    node.apply()
    refs = node.rows(STORAGE, "SELECT * FROM refs")
    assert len(refs) == 2
    return refs


def test_lost_refs_come_back_from_their_history(node, with_history, monkeypatch):
    change_rows(node.path(STORAGE), "DELETE FROM refs")

    listed = run_command(node, monkeypatch)

    assert "lost refs recreated from their history: 2" in listed
    assert "group 1: its checks find no wrong or lost row" in listed
    assert node.rows(STORAGE, "SELECT * FROM refs") == with_history


def test_a_damaged_history_gives_no_ref_an_older_value(node, with_history):
    change_rows(node.path(STORAGE), "DELETE FROM refs")
    change_rows(node.path(STORAGE), "DELETE FROM ref_changes WHERE old_oid IS NOT NULL")
    node.accept()
    assert not node.rows(STORAGE, "SELECT * FROM refs")


def create(node, *paths):
    """Creates repositories, each with its path's last part as its id."""
    for path in paths:
        key = path.rpartition("/")[2]
        node.directory(pb.ReservePath(path=path, repository_id=key, group=STORAGE))
        node.push(key, 1)


def test_repositories_that_lost_their_paths_go_to_lost_and_found_for_admins(node):
    node.directory(pb.RaiseLevel(level=14))
    for grant in ("@anyone / read", "@admins / admin", "@finders lost-and-found/ write"):
        subject, scope, role = grant.split()
        node.directory(ChangeAccess(set_grant={"subject": subject, "scope": scope, "role": role}))
    create(node, "team/kept", "team/lost", "team/deleted")
    node.push("late", 1)
    node.apply()
    node.directory(pb.ReservePath(path="team/late", repository_id="late", group=STORAGE))
    node.storage(pb.DeleteRepository(repository_id="deleted"))
    create(node, "team/unapplied")
    change_rows(node.path(DIRECTORY), "DELETE FROM paths WHERE path != 'team/kept'")

    assert "put into lost-and-found/: 1" in node.accept()

    assert node.rows(DIRECTORY, "SELECT path, repository_id, group_id FROM paths") == {
        ("lost-and-found/lost", "lost", STORAGE),
        *((f"team/{key}", key, STORAGE) for key in ("kept", "late", "unapplied")),
    }
    grants = node.rows(DIRECTORY, "SELECT subject, role FROM grants WHERE scope = 'lost'")
    assert grants == {("@anyone", "none"), ("@finders", "none")}


def test_a_repository_gets_no_path_if_none_is_lost(node):
    create(node, "team/app")
    node.push("unfinished", 1)
    node.apply()
    change_rows(node.path(DIRECTORY), "DELETE FROM requests")

    assert not node.accept()


def run_command(node, monkeypatch):
    """Accepts the states with the command, and returns what it has listed."""
    node.write_journal()
    config = SimpleNamespace(node=SimpleNamespace(data_dir=node.folder))
    monkeypatch.setattr(node_config, "load_config", lambda _: config)
    words = ["--config", __file__, "--accept-state", "--accept-lost-access", "--yes"]
    return CliRunner().invoke(clear_disk_error, words, catch_exceptions=False).stderr


def test_losses_and_fixes_name_some_paths_and_a_file_names_all(node, monkeypatch):
    create(node, *(f"team/r{number:02}" for number in range(25)))
    node.storage(adding(b"file", repository_id="r07"))
    node.apply()
    change_rows(node.path(STORAGE), "DELETE FROM repositories WHERE repository_id = 'r03'")
    change_rows(node.path(STORAGE), "DELETE FROM lfs_files")
    change_rows(node.path(STORAGE), "DELETE FROM refs")
    change_rows(node.path(STORAGE), "DELETE FROM ref_changes")

    listed = run_command(node, monkeypatch)

    assert "of a new one: 1 (team/r03)" in listed
    assert "totals of LFS files corrected: 1 (team/r07)" in listed
    assert re.search(r"table refs, .*repositories: 25 \(team/r00, .*r19, and 5 more\)", listed)
    assert re.search(r"table refs, [^;]*; about 100 % of them are missing;", listed)
    [report] = node.folder.glob("before-accept/*/losses.txt")
    assert str(report) in listed
    assert "team/r24" in report.read_text()


def test_lost_users_and_the_former_paths_of_repositories_are_named(node, monkeypatch):
    node.directory(pb.RaiseLevel(level=14))
    token = {"user": "alice", "kind": "token", "digest": bytes(32)}
    node.directory(ChangeAccess(add_user={"token": token}))
    create(node, "team/app")
    node.apply()
    change_rows(node.path(DIRECTORY), "DELETE FROM users")
    [(page,)] = node.rows(DIRECTORY, "SELECT pageno FROM dbstat WHERE name = 'paths'")
    zero_page(node.path(DIRECTORY), page)

    listed = run_command(node, monkeypatch)

    assert "lost users recreated as disabled: 1 (alice)" in listed
    assert "(lost-and-found/app was probably team/app)" in listed


def test_a_lost_row_with_a_malformed_key_may_be_of_any_repository():
    assert Loss("packs", (7, b""), (7, b"")).touches("a")
    assert not Loss("packs", ("a", None), ("a", None)).touches("b")
    assert Loss("packs", ("a", None), ("a", None)).touches("a", bytes(32))
