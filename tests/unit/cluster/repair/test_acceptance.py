"""After `--accept-state`, a state applies every command, and has lost only what was listed."""

import contextlib
import json
import random
import re
import shutil
import sqlite3
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from support.links import limit_links
from support.state.busy_logs import add_every_kind, add_round
from support.state.damage import (
    PAGE_BYTES,
    flip_bit_in_page,
    lose_write,
    page_of,
    zero_page,
)
from support.state.state_log import Log, transaction, update
from support.state.stopped_node import DIRECTORY, KINDS, STORAGE, Files
from support.state.wrong_rows import change_rows

from quorepo.cluster.raft import entries as raft_entries
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.repair import acceptance
from quorepo.cluster.repair.acceptance import accept, salvaged_states
from quorepo.cluster.repair.consistency import make_consistent
from quorepo.cluster.repair.record import Damage, DamageRecord, read_record, save_record
from quorepo.cluster.repair.salvage import ANY_TABLE
from quorepo.cluster.state.generations import Origin, current_generation, state_path
from quorepo.cluster.state.machine.lookups.pack_table import live_additions
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.checks import check_everything
from quorepo.cluster.state.sums.tables import tables_in
from quorepo.internal.v1 import log_pb2
from quorepo.rpc.cli.node.clear_disk_error import clear_disk_error
from quorepo.rpc.config import node_config
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import DamagedState


def apply(layout, entries):
    with contextlib.closing(StateStore.open(layout)) as store:
        store.apply_batch(entries, Files())
        store.read("checking", check_everything)
        store.read("listing packs", lambda state: list(live_additions(state)))
        return store.path


def write_journal(folder, entries):
    with Journal.open(folder / "journal") as journal:
        for one in entries:
            data = raft_entries.encode_entry(KINDS[one.kind], one.time_ms, one.data)
            journal.append(one.group, one.index, one.term, data)
        journal.sync()


def rows_of(path):
    """Returns each table's description and rows, by name."""
    with contextlib.closing(sqlite3.connect(path)) as state:
        return {
            one.name: (one, {*state.execute(f"SELECT {', '.join(one.types)} FROM {one.name}")})
            for one in tables_in(state)
            if one.name == one.owner
        }


def build(folder, group):
    """Makes a stopped node that has applied three rounds, and has a fourth in its journal."""
    layout, log = GroupLayout(folder, group), Log(group)
    layout.create()
    contents = []
    for number in range(3):
        add_round(log, number)
        contents.append(apply(layout, log.entries).read_bytes())
    add_round(log, 3)
    write_journal(folder, log.entries)

    path = state_path(layout, 1)
    with contextlib.closing(sqlite3.connect(path)) as state:
        owners = dict(
            state.execute("SELECT pageno, replace(name, '_master', '_schema') FROM dbstat")
        )
    return SimpleNamespace(
        folder=folder, log=log, contents=contents, owners=owners, rows=rows_of(path)
    )


@pytest.fixture(scope="module")
def sound(tmp_path_factory):
    return {group: build(tmp_path_factory.mktemp("node"), group) for group in (DIRECTORY, STORAGE)}


@pytest.fixture
def copy_of(sound, tmp_path, monkeypatch):
    """Returns a function that gives a fresh copy of a group's node: its layout and state file."""
    monkeypatch.setattr(acceptance, "sync_file_system", lambda _: None)  # it waits for other tests

    def copy(group):
        shutil.rmtree(tmp_path / "node", ignore_errors=True)
        layout = GroupLayout(shutil.copytree(sound[group].folder, tmp_path / "node"), group)
        return layout, state_path(layout, 1)

    return copy


def pages_of(node, name):
    return [number for number, owner in node.owners.items() if owner == name]


def accept_all(layout):
    with salvaged_states(layout.data_dir) as drafts:
        accept(layout.data_dir, drafts)
    return drafts


def current(layout):
    return state_path(layout, current_generation(layout))


def continue_log(layout, node, rng):
    """Applies the rest of the journal, and then commands of every kind."""
    log = Log(layout.group)
    vars(log).update(vars(node.log), entries=list(node.log.entries))
    add_round(log, 4)
    if layout.group == DIRECTORY:  # the answer has the row of a path that is taken
        log.command(log_pb2.ReservePath(path="a/0", repository_id="late", group=STORAGE))
    add_every_kind(log, rng)
    apply(layout, log.entries)


def is_listed(losses, table, row):
    key = row[: len(table.key)]
    return any(
        loss.table == ANY_TABLE
        or (loss.table == table.name and loss.first <= key and (not loss.last or key < loss.last))
        for loss in losses
    )


def check_page(node, layout, number, rng):
    """Follows the manual after damage to one page."""
    owner = node.owners.get(number, "free page")
    try:
        drafts = accept_all(layout)
    except DamagedState:
        assert owner in ("sqlite_schema", "tier")
        assert current_generation(layout) == 1
        return

    losses = [loss for draft in drafts for loss in draft.losses]
    fixes = [fix for draft in drafts for fix in draft.fixes]
    accepted = rows_of(current(layout))
    if owner not in node.rows:
        assert accepted == node.rows
        assert not losses or owner == "local_sums_head"
    for name, (table, rows) in node.rows.items():
        unlisted = [row for row in rows ^ accepted[name][1] if not is_listed(losses, table, row)]
        assert not unlisted or (fixes and name != owner)
    continue_log(layout, node, rng)


@pytest.mark.parametrize("group", [DIRECTORY, STORAGE])
@pytest.mark.parametrize("fault", ["stale", "zeroed", "flipped"])
@pytest.mark.parametrize(
    ("seed", "share"), [(0, 0.04), *(pytest.param(n, 1, marks=pytest.mark.slow) for n in (1, 2))]
)
def test_state_salvaged_after_damage_to_a_random_page_can_apply_later_commands(
    sound, copy_of, group, fault, seed, share
):
    node, rng = sound[group], random.Random(f"{seed} {group} {fault}")
    earlier, content = node.contents[seed % 2], node.contents[-1]
    numbers = [
        number
        for number in range(1, len(content) // PAGE_BYTES + 1)
        if page_of(content, number) != page_of(earlier if fault == "stale" else b"", number)
    ]

    for number in rng.sample(numbers, max(1, round(share * len(numbers)))):
        print("page", number, node.owners.get(number))
        layout, path = copy_of(group)
        if fault == "flipped":
            flip_bit_in_page(path, number, rng)
        else:
            lose_write(path, number, earlier if fault == "stale" else b"")
        check_page(node, layout, number, rng)


@pytest.mark.parametrize(
    ("group", "table", "fault"),
    [
        (STORAGE, "repositories", "stale"),
        (STORAGE, "repositories", "zeroed"),
        (STORAGE, "position", "stale"),
        (STORAGE, "sqlite_schema", "stale"),
        (STORAGE, "backlog", "stale"),
        (STORAGE, "timelines", "stale"),
        (STORAGE, "local_sums", "zeroed"),
        (STORAGE, "packs_by_digest", "zeroed"),
        (DIRECTORY, "users", "zeroed"),
    ],
)
def test_state_with_a_damaged_frequently_written_page_is_salvaged_and_applies_later_commands(
    sound, copy_of, group, table, fault
):
    node, (layout, path) = sound[group], copy_of(group)
    number = min(pages_of(node, table))
    lose_write(path, number, node.contents[1] if fault == "stale" else b"")

    check_page(node, layout, number, random.Random(0))

    assert current_generation(layout) == 2


def test_zeroed_page_loses_only_its_own_rows(sound, copy_of):
    node, (layout, path) = sound[STORAGE], copy_of(STORAGE)
    with contextlib.closing(sqlite3.connect(path)) as state:
        query = "SELECT pageno, ncell FROM dbstat WHERE name = 'ref_changes' AND pagetype = 'leaf'"
        number, count = state.execute(query).fetchall()[2]
    zero_page(path, number)

    [draft] = accept_all(layout)

    rows = rows_of(current(layout))["ref_changes"][1]
    assert len(node.rows["ref_changes"][1] - rows) == count
    assert [(one.table, bool(one.first and one.last)) for one in draft.losses] == [
        ("ref_changes", True)
    ]


def test_lost_repository_rows_are_recreated_with_their_refs_and_deletion_state(sound, copy_of):
    layout, path = copy_of(STORAGE)
    change_rows(path, "DELETE FROM repositories")

    accept_all(layout)

    def summary(rows):
        return {(row[0], row[2], row[9] is None) for row in rows["repositories"][1]}

    rows = rows_of(current(layout))
    assert summary(rows) == summary(sound[STORAGE].rows)
    assert rows["refs"] == sound[STORAGE].rows["refs"]


@pytest.mark.parametrize(
    ("group", "change"),
    [
        (STORAGE, "UPDATE repositories SET object_format = 9"),
        (STORAGE, "UPDATE repositories SET repository_id = 'x/' WHERE repository_id = 'a'"),
        (STORAGE, "UPDATE transactions SET repository_id = 'fork4' WHERE repository_id = 'fork2'"),
        (STORAGE, "UPDATE requests SET result = x'ff'"),
        (STORAGE, "UPDATE stored SET pack_bytes = -31756"),
        (STORAGE, "UPDATE packs SET index_bytes = -1"),
        (STORAGE, "UPDATE lfs_files SET size = -1"),
        (STORAGE, "UPDATE packs SET object_count = -1"),
        (STORAGE, "UPDATE packs SET thin_object_count = -1"),
        (STORAGE, "UPDATE tier SET epoch = -127"),
        (STORAGE, "UPDATE timelines SET number = number - 128"),
        (DIRECTORY, "UPDATE paths SET group_id = -127"),
        (DIRECTORY, "UPDATE paths SET group_id = 1 << 32"),
        (STORAGE, "UPDATE configurations SET log_index = log_index + applied_index FROM position"),
        (DIRECTORY, "UPDATE policies SET record = x'ff'"),
        (DIRECTORY, "UPDATE policies SET name = '0000000004' WHERE name = '0000000001'"),
        (DIRECTORY, "UPDATE grants SET role = 'reed'"),
        (DIRECTORY, "INSERT INTO access_unused VALUES (1)"),
    ],
)  # fmt: skip
def test_inconsistent_row_is_fixed_so_that_later_entries_apply(sound, copy_of, group, change):
    layout, path = copy_of(group)
    change_rows(path, change)

    [draft] = accept_all(layout)

    continue_log(layout, sound[group], random.Random(0))
    assert draft.fixes


def test_salvage_replaces_a_negative_prune_epoch_with_one_above_the_applied_index(sound, copy_of):
    layout, path = copy_of(STORAGE)
    change_rows(path, "UPDATE repositories SET prune_epoch = -128")

    [draft] = accept_all(layout)

    with contextlib.closing(sqlite3.connect(current(layout))) as state:
        [(lowest,)] = state.execute("SELECT min(prune_epoch) FROM repositories")
        [(applied,)] = state.execute("SELECT applied_index FROM position")
        every_id = sorted(key for (key,) in state.execute("SELECT repository_id FROM repositories"))
    assert lowest > applied
    assert [fix.repository_ids for fix in draft.fixes] == [every_id]


@pytest.mark.parametrize("group", [DIRECTORY, STORAGE])
def test_a_sound_state_needs_no_fix_and_is_left_alone(sound, copy_of, group):
    layout, path = copy_of(group)
    with salvaged_states(layout.data_dir) as drafts:
        assert not drafts

    continue_log(layout, sound[group], random.Random(1))
    with contextlib.closing(sqlite3.connect(path)) as state:
        assert make_consistent(state, ()) == []


def test_accepting_a_damaged_state_is_refused_if_replaying_the_journal_on_it_fails(
    copy_of, monkeypatch
):
    layout, path = copy_of(STORAGE)
    change_rows(path, "UPDATE repositories SET counter = 1")
    monkeypatch.setattr(acceptance, "make_consistent", lambda *_: [])

    with pytest.raises(DamagedState, match=r"entry \d+ of group 1 .* IntegrityError"):
        accept_all(layout)

    assert [
        one.name for one in layout.state_dir.glob("*.sqlite3*") if "state.1." not in one.name
    ] == []


def test_state_of_the_oldest_format_without_checksums_is_accepted(tmp_path):
    layout, log = GroupLayout(tmp_path, STORAGE), Log()
    layout.create()
    log.command(transaction(update("refs/heads/main", 1)))
    with contextlib.closing(StateStore.open(layout)) as store:
        store.apply_batch(log.entries, Files())
        store.drop_sums()
    rows = rows_of(store.path)

    [draft] = accept_all(layout)

    assert (draft.losses, draft.fixes, rows_of(current(layout))) == ([], [], rows)


def test_accepting_a_damaged_state_keeps_a_copy_of_all_files_and_requests_a_base_backup(
    sound, copy_of, monkeypatch
):
    layout, path = copy_of(STORAGE)
    change_rows(path, "DELETE FROM packs")
    packs = [layout.pack_paths(key, bytes(32))[0] for key in "abc"]
    files = [*packs, layout.lfs_path(bytes(32)), layout.retired_pack_paths(bytes(32))[0]]
    for one in files:
        one.parent.mkdir(parents=True, exist_ok=True)
        one.hardlink_to(packs[0]) if one in packs[1:] else one.write_bytes(b"only copy")
    contents = {one: one.read_bytes() for one in (path, *files)}
    shutil.copytree(sound[DIRECTORY].folder / "groups/0", layout.data_dir / "groups/0")
    limit_links(monkeypatch, 4)

    with salvaged_states(layout.data_dir) as drafts:
        kept = accept(layout.data_dir, drafts)

    with contextlib.closing(StateStore.open(layout)) as store:
        assert (store.origin, path.exists()) == (Origin.ACCEPTED, False)
    assert read_record(layout).base_after == len(sound[STORAGE].log.entries)
    shutil.rmtree(layout.state_dir)
    assert {
        one: (kept / one.relative_to(layout.data_dir)).read_bytes() for one in contents
    } == contents
    assert not list(kept.glob("groups/0/state.*"))  # it is sound, and stays in use
    assert kept.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("outvoted_by", [[], ["n2", "n3"]])
def test_state_that_the_majority_contradicted_is_suspect_despite_valid_checksums(
    copy_of, outvoted_by
):
    layout, _ = copy_of(DIRECTORY)
    save_record(layout, DamageRecord(Damage(1, "rows", outvoted_by)))

    [draft] = accept_all(layout)

    assert draft.loses_access_data == bool(outvoted_by)
    assert read_record(layout).damage is None


def configure(monkeypatch, layout):
    config = SimpleNamespace(node=SimpleNamespace(data_dir=layout.data_dir))
    monkeypatch.setattr(node_config, "load_config", lambda _: config)


def test_accept_state_shows_the_lost_key_range_and_changes_nothing_without_confirmation(
    sound, copy_of, monkeypatch
):
    layout, path = copy_of(STORAGE)
    zero_page(path, pages_of(sound[STORAGE], "ref_changes")[3])
    damaged = path.read_bytes()
    configure(monkeypatch, layout)

    refused = CliRunner().invoke(clear_disk_error, ["--config", __file__, "--accept-state"])

    assert refused.exit_code != 0
    assert re.search(r"table ref_changes, from (?!its).* to (?!its)", refused.stderr)
    assert current(layout).read_bytes() == damaged
    assert not (layout.data_dir / acceptance.KEPT_FOLDER).exists()


def test_accepting_a_state_with_damaged_user_rows_needs_the_accept_lost_access_option(
    copy_of, monkeypatch
):
    layout, path = copy_of(DIRECTORY)
    change_rows(path, "UPDATE users SET disabled = 0")
    configure(monkeypatch, layout)
    words = ["--config", __file__, "--accept-state", "--yes", "-o", "json"]

    refused = CliRunner().invoke(clear_disk_error, words)
    assert refused.exit_code != 0
    assert "rows may be wrong or lost in table users" in refused.stderr
    assert current_generation(layout) == 1
    assert not (layout.data_dir / acceptance.KEPT_FOLDER).exists()

    accepted = CliRunner().invoke(clear_disk_error, [*words, "--accept-lost-access"])
    assert json.loads(accepted.stdout)["data_dir"] == str(layout.data_dir)
    assert f"rm -r {layout.data_dir / acceptance.KEPT_FOLDER}/" in accepted.stderr
    assert current_generation(layout) == 2
