"""A node that cannot use its data directory says so, and has changed no byte of it."""

import contextlib
import shutil
import sqlite3
from pathlib import Path

import pytest
from support.backup.lost_cluster import contents
from support.state.state_log import Log, RecordingFiles

from quorepo.cluster.disk import boots
from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.cluster.disk.usable_disk import refuse_unusable_disk
from quorepo.cluster.raft import segment, votes
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.state.generations import out_of_service_file
from quorepo.cluster.state.levels import BASE_LEVEL, LEVEL, LEVEL_MIN, Registration, Wait
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.head import schema_crc
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.node import serve as serve_module
from quorepo.rpc.node.init import InitPlan, initialize
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import FatalError

PLAN = InitPlan(
    bootstrap=True, expect=None, join=(), name="n1", advertise="localhost", base_port=7420
)

HELD = Registration("0.14.0", BASE_LEVEL, Wait.HELD).encode()


def write_disk(data_dir, level, *, node="n1", is_killed=False, registered=(), removed=()):
    """Writes a node's disk. A killed node has its level only in the write-ahead log."""
    running = data_dir.with_name("running")
    layout, log = GroupLayout(running, 0), Log(0)
    layout.create()
    log.command(log_pb2.RaiseLevel(level=level))
    for name, stored in registered:
        log.command(log_pb2.RegisterNode(name=name, replica_id=f"{name}@a", version=stored))
    if removed:
        log.configuration(log_pb2.Configuration(removed_replica_ids=removed))
    with contextlib.closing(StateStore.open(layout)) as store:
        store.apply_batch(log.entries, RecordingFiles())
        if not is_killed:
            store.close()
        shutil.copytree(running, data_dir, dirs_exist_ok=True)
    NodeIdentity.new(node).save(data_dir)


def edit_state(data_dir, statement, *, is_damage):
    (path,) = data_dir.glob("groups/0/state.*.sqlite3")
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as state:
        state.execute(statement)
        if not is_damage:
            state.execute("UPDATE local_sums_head SET schema_crc = ?", (schema_crc(state),))


@pytest.fixture
def data_dir(tmp_path):
    return tmp_path / "node" / "data"


@pytest.fixture
def refusal(data_dir, monkeypatch, capfd):
    """Returns a function that starts the node, and returns why it has exited."""
    config = initialize(data_dir.parent, PLAN).config
    monkeypatch.setattr(serve_module, "prepare", lambda *_: pytest.fail("the node starts"))

    def refusal():
        before = contents(data_dir.parent)
        assert serve_module.serve(str(config)) == FatalError.EXIT_CONFIG
        assert contents(data_dir.parent) == before
        return capfd.readouterr().err

    return refusal


@pytest.mark.parametrize("is_killed", [False, True])
def test_disk_with_a_newer_feature_level_is_refused(data_dir, refusal, is_killed):
    write_disk(data_dir, LEVEL + 1, is_killed=is_killed)
    assert "start the newer quorepo again" in refusal()


@pytest.mark.parametrize("is_killed", [False, True])
def test_startup_is_refused_if_this_node_holds_the_feature_level_below_the_minimum(
    data_dir, refusal, monkeypatch, is_killed
):
    write_disk(data_dir, BASE_LEVEL - 1, is_killed=is_killed)
    monkeypatch.setenv("QUOREPO_HOLD_LEVEL", "1")
    said = refusal()
    assert f"level {BASE_LEVEL} or more for the cluster, remove QUOREPO_HOLD_LEVEL" in said
    assert "From an older release" in said


@pytest.mark.parametrize("hold", ["0", "1"])
def test_startup_is_refused_if_other_nodes_hold_the_feature_level_below_the_minimum(
    data_dir, refusal, monkeypatch, hold
):
    write_disk(data_dir, BASE_LEVEL - 1, registered=[(n, HELD) for n in ("n1", "n2", "n3")])
    monkeypatch.setenv("QUOREPO_HOLD_LEVEL", hold)
    said = refusal()
    assert "is held by n2, n3" in said
    assert "quorepo cluster finish-upgrade" in said


@pytest.mark.parametrize(
    ("level", "name", "stored", "removed"),
    [
        (BASE_LEVEL, "n2", HELD, []),
        (BASE_LEVEL - 1, "n1", HELD, []),
        (BASE_LEVEL - 1, "n2", HELD, ["n2@a"]),
        (BASE_LEVEL - 2, "n2", Registration("0.13.0", BASE_LEVEL - 1, Wait.HELD).encode(), []),
    ],
    ids=["finished", "own", "removed", "too old"],
)
def test_startup_disk_check_accepts_a_feature_level_hold_that_blocks_no_write(
    data_dir, level, name, stored, removed
):
    write_disk(data_dir, level, registered=[(name, stored)], removed=removed)
    before = contents(data_dir)
    refuse_unusable_disk(data_dir, "n1", holds_level=False)
    assert contents(data_dir) == before


def test_state_database_of_a_newer_format_is_refused_at_startup(data_dir, refusal):
    write_disk(data_dir, LEVEL)
    edit_state(data_dir, "PRAGMA user_version=99", is_damage=False)
    assert "newer state format 99" in refusal()


def test_the_disk_of_another_node_is_refused(data_dir, refusal):
    write_disk(data_dir, LEVEL, node="n2")
    assert "belongs to node 'n2'" in refusal()


@pytest.mark.parametrize(
    ("level", "holds"), [(4, False), (LEVEL_MIN, True), (BASE_LEVEL, True), (LEVEL, False)]
)
def test_startup_disk_check_changes_nothing_on_a_usable_disk(data_dir, level, holds):
    write_disk(data_dir, level, is_killed=True)
    before = contents(data_dir)
    refuse_unusable_disk(data_dir, "n1", holds_level=holds)
    assert contents(data_dir) == before


def test_an_empty_disk_is_usable_and_stays_empty(tmp_path):
    refuse_unusable_disk(tmp_path, "n1", holds_level=True)
    assert not contents(tmp_path)


@pytest.mark.parametrize("damage", ["PRAGMA user_version=99", "UPDATE cluster_level SET level=99"])
def test_startup_disk_check_does_not_mistake_corruption_for_a_newer_release(data_dir, damage):
    write_disk(data_dir, LEVEL)
    edit_state(data_dir, damage, is_damage=True)
    before = contents(data_dir)
    refuse_unusable_disk(data_dir, "n1", holds_level=False)
    assert contents(data_dir) == before


def write_member(data_dir):
    """Writes the disk of a node that has joined a cluster and voted, but has no state yet."""
    (data_dir / "votes").mkdir(parents=True)
    identity = NodeIdentity.open(data_dir, "n1")
    identity.joined("tested", log_pb2.Configuration(actor="test")).save(data_dir)
    Journal.open(data_dir / "journal").close()
    votes.VoteFile(data_dir / "votes" / "group-0.vote").store(1, None)


@pytest.mark.parametrize("module", [boots, segment, votes], ids=["boots", "journal", "vote"])
def test_a_file_of_a_newer_format_is_refused(data_dir, monkeypatch, module):
    with monkeypatch.context() as newer:
        newer.setattr(module, "FORMAT_VERSION", module.FORMAT_VERSION + 1)
        write_member(data_dir)

    with pytest.raises(FatalError) as refused:
        refuse_unusable_disk(data_dir, "n1", holds_level=False)
    assert refused.value.exit_code == FatalError.EXIT_CONFIG


def test_startup_compatibility_check_ignores_a_damaged_vote_file(data_dir):
    write_member(data_dir)
    (data_dir / "votes" / "group-0.vote").write_bytes(b"damaged")
    refuse_unusable_disk(data_dir, "n1", holds_level=False)


def test_startup_compatibility_check_ignores_a_state_database_marked_out_of_service(data_dir):
    write_disk(data_dir, LEVEL + 1)
    Path(out_of_service_file(GroupLayout(data_dir, 0))).touch()
    refuse_unusable_disk(data_dir, "n1", holds_level=False)


@pytest.mark.parametrize("content", [b"", b"S"])
def test_startup_compatibility_check_ignores_a_truncated_state_database(data_dir, content):
    write_disk(data_dir, LEVEL, is_killed=True)
    (path,) = data_dir.glob("groups/0/state.*.sqlite3")
    path.write_bytes(content)

    before = contents(data_dir)
    refuse_unusable_disk(data_dir, "n1", holds_level=False)
    assert contents(data_dir) == before


def test_emptied_disk_with_an_old_boot_record_is_usable(tmp_path):
    boots.begin_boot(tmp_path, "n1@former")
    refuse_unusable_disk(tmp_path, "n1", holds_level=False)
