"""`--accept-state` brings back what only lost its row, and names what it cannot."""

import contextlib
import errno
import hashlib
import re
import sqlite3
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from support.state.damage import zero_page
from support.state.lfs_files import adding
from support.state.state_log import Machine, pruning, replacement, transaction, update
from support.state.stopped_node import DIRECTORY, STORAGE, StoppedNode
from support.state.wrong_rows import change_rows

from quorepo.cluster.repair import acceptance
from quorepo.cluster.repair.lost_packs import recreate_pack_rows
from quorepo.cluster.repair.lost_paths import add_spare_paths
from quorepo.cluster.repair.lost_refs import recreate_refs
from quorepo.cluster.repair.salvage import Loss
from quorepo.cluster.state.lookups.forks import pushed_packs
from quorepo.internal.v1 import log_pb2 as pb
from quorepo.internal.v1.access_pb2 import ChangeAccess
from quorepo.rpc.cli.node.clear_disk_error import clear_disk_error
from quorepo.rpc.config import node_config

DESCRIBED = "repository_id, digest, index_digest, pack_bytes, index_bytes, object_count"


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(acceptance, "sync_file_system", lambda _: None)  # it waits for other tests
    return StoppedNode(tmp_path / "node")


def test_lost_pack_rows_are_recreated_from_the_pack_files(node):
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
    assert node.rows(STORAGE, "SELECT added_counter FROM packs WHERE repository_id = 'a'") == {(2,)}


@pytest.mark.parametrize("fault", ["pack", "index", "other index", "removed"])
def test_row_of_a_damaged_or_removed_pack_is_not_recreated(node, fault):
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


def test_no_pack_row_is_recreated_unless_the_packs_table_lost_rows(node):
    node.push("a", 1)
    node.pack("a", 2)
    node.apply()
    change_rows(node.path(STORAGE), "DELETE FROM refs")

    assert "packs" not in node.accept()


def test_pack_rows_of_a_permanently_deleted_repository_are_not_recreated(node):
    node.push("gone", 1, is_deleted=True)
    node.storage(pb.DeleteRepository(repository_id="gone"))
    node.apply()
    change_rows(node.path(STORAGE), "DELETE FROM packs")

    assert not node.accept()


def test_journal_replay_after_recreating_pack_rows_applies_a_prune_and_later_pushes(node):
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


def recreate_packs(node, losses, unapplied=()):
    """Deletes all rows of `packs`. Returns the fixes, and the time of each pack that is back."""
    with contextlib.closing(sqlite3.connect(node.path(STORAGE))) as state:
        state.execute("DELETE FROM packs")
        fixes = recreate_pack_rows(state, node.layouts[STORAGE], losses, unapplied)
        arrivals = dict(state.execute("SELECT digest, arrived_ms FROM packs"))
    return [fix.row_count for fix in fixes], arrivals


def test_only_pack_rows_in_a_lost_key_range_are_recreated(node):
    _, middle, high = sorted(node.push("a", number).digest for number in (1, 2, 3))
    node.push("b", 4)
    node.apply()
    losses = [Loss("packs", ("a", middle), ("a", high)), Loss("refs")]

    counts, arrivals = recreate_packs(node, losses)

    assert (counts, arrivals.keys()) == ([2], {middle, high})


def test_recreated_pack_row_gets_an_arrival_time_just_old_enough_for_its_prune_to_replay(node):
    log, pruned, other = node.logs[STORAGE], node.push("a", 1), node.push("b", 2)
    node.apply()
    now_ms = log.entries[-1].time_ms
    of_lfs = pruning([], [], computed_from=1, before_ms=now_ms - 900, repository_id="b")
    of_lfs.lfs_files.append(bytes(32))
    refused = pruning([1], [], computed_from=0, before_ms=now_ms - 100, repository_id="a")
    of_packs = pruning([1], [], computed_from=1, before_ms=now_ms - 500, repository_id="a")
    unapplied = [log.noop(), *map(log.command, (of_lfs, refused, of_packs))]

    _, arrivals = recreate_packs(node, [Loss("packs")], unapplied)

    assert arrivals == {pruned.digest: now_ms - 501, other.digest: now_ms}


def fail_to_read_packs(monkeypatch, number):
    def fail(*_):
        raise OSError(number, "cannot read")

    monkeypatch.setattr(hashlib, "file_digest", fail)


def test_packs_table_row_is_not_recreated_for_a_pack_file_that_gives_eio(node, monkeypatch):
    node.push("a", 1)
    node.apply()
    fail_to_read_packs(monkeypatch, errno.EIO)

    assert recreate_packs(node, [Loss("packs")]) == ([1], {})


def test_enomem_while_reading_a_pack_aborts_instead_of_dropping_the_pack(node, monkeypatch):
    node.push("a", 1)
    node.apply()
    fail_to_read_packs(monkeypatch, errno.ENOMEM)

    with pytest.raises(OSError, match="cannot read"):
        recreate_packs(node, [Loss("packs")])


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


@pytest.mark.parametrize(
    ("losses", "expected"),
    [
        ([Loss("refs")], {"a": {"x", "y"}, "b": {"x", "y"}}),
        ([Loss("packs")], {}),
        ([Loss("refs", ("a", b"refs/heads/y"), ("b", b"refs/heads/x"))], {"a": {"y"}, "b": {"x"}}),
        ([Loss("refs"), Loss("ref_changes", ("b", 1, 0))], {"a": {"x", "y"}}),
        ([Loss("refs"), Loss("ref_changes")], {}),
    ],
)
def test_only_refs_in_a_lost_range_and_with_an_intact_history_come_back(losses, expected):
    with Machine() as machine:
        for key in "ab":
            machine.push(update("refs/heads/x", 1), update("refs/heads/y", 2), repository_id=key)
        detach = pb.SetHead(repository_id="a", detached_oid=bytes([1]) * 20, any_old=True)
        assert not machine.rejection(detach)
        machine.connection.execute("DELETE FROM refs")

        fixes = recreate_refs(machine.connection, losses)

        assert {key: {*refs} for key in "ab" if (refs := machine.refs(key))} == expected
        assert bool(fixes) == bool(expected)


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


def test_no_lost_and_found_path_is_created_unless_the_paths_table_lost_rows(node):
    create(node, "team/app")
    node.push("unfinished", 1)
    node.apply()
    change_rows(node.path(DIRECTORY), "DELETE FROM requests")

    assert not node.accept()


def test_repository_is_not_put_in_lost_and_found_if_the_journal_deletes_it_or_frees_its_path(node):
    create(node, "team/kept", "team/lost")
    node.apply()
    node.directory(pb.ReleasePath(path="team/kept", repository_id="kept"))
    node.storage(pb.DeleteRepository(repository_id="lost"))
    change_rows(node.path(DIRECTORY), "DELETE FROM paths WHERE path = 'team/lost'")

    assert not node.accept()

    assert not node.rows(DIRECTORY, "SELECT path FROM paths")


def test_lost_and_found_path_avoids_an_existing_path():
    with Machine(DIRECTORY) as machine, Machine(DIRECTORY) as damaged:
        machine.apply(pb.ReservePath(path="lost-and-found/app", repository_id="b", group=STORAGE))
        state = machine.connection

        [fix] = add_spare_paths(state, damaged.connection, {"app": STORAGE, "b": STORAGE}, ["b"])

        paths = dict(state.execute("SELECT repository_id, path FROM paths"))
    assert paths == {"app": "lost-and-found/app-", "b": "lost-and-found/app"}
    assert fix.names == ["lost-and-found/app-"]


def run_command(node, monkeypatch):
    """Accepts the states with the command, and returns what it has listed."""
    node.write_journal()
    config = SimpleNamespace(node=SimpleNamespace(data_dir=node.folder))
    monkeypatch.setattr(node_config, "load_config", lambda _: config)
    words = ["--config", __file__, "--accept-state", "--accept-lost-access", "--yes"]
    return CliRunner().invoke(clear_disk_error, words, catch_exceptions=False).stderr


def test_output_lists_some_affected_paths_and_the_report_file_lists_all(node, monkeypatch):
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


def test_accept_state_prints_recreated_users_and_likely_old_paths_of_recovered_repositories(
    node, monkeypatch
):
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


def test_lost_key_range_with_malformed_bounds_is_assumed_to_affect_any_repository():
    assert Loss("packs", (7, b""), (7, b"")).touches("a")
    assert not Loss("packs", ("a", None), ("a", None)).touches("b")
    assert Loss("packs", ("a", None), ("a", None)).touches("a", bytes(32))
