"""The sums of a sound state always match its rows, and their cost does not grow with the state."""

import contextlib
import itertools
import random
import sqlite3

import pytest
from support.state.full_state import add_rows
from support.state.odd_commands import fill
from support.state.state_log import (
    REPOSITORY,
    Log,
    Machine,
    RecordingFiles,
    pack,
    replacement,
    transaction,
    update,
)
from support.state.wrong_rows import change_rows, losing_writes_of_refs

from quorepo.cluster.state import database
from quorepo.cluster.state import store as store_module
from quorepo.cluster.state.database import connect_writer
from quorepo.cluster.state.machine.apply import REQUEST_WINDOW_MS, apply_entries
from quorepo.cluster.state.machine.commands import check_command
from quorepo.cluster.state.machine.schema import migrations
from quorepo.cluster.state.machine.schema.formats import format_of
from quorepo.cluster.state.machine.schema.migrations import NEWEST_FORMAT, migrate
from quorepo.cluster.state.machine.schema.row_checks import check_rows
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums import connection as connection_module
from quorepo.cluster.state.sums import ranges
from quorepo.cluster.state.sums import tables as tables_module
from quorepo.cluster.state.sums.checks import check_everything, read_rows, total_of_rows
from quorepo.cluster.state.sums.connection import SUSPECT_FILE
from quorepo.cluster.state.sums.head import Trust, read_head
from quorepo.cluster.state.sums.tables import SUMS_VERSION, SummedTable, summed_tables, table_in
from quorepo.internal.v1 import log_pb2
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import DamagedState, InvalidArgument

KINDS = log_pb2.Command.DESCRIPTOR.oneofs_by_name["kind"].fields
SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 30))]
FORK = log_pb2.ForkRepository(repository_id="s", source_id=REPOSITORY)


class Files(RecordingFiles):
    def evicted(self, stored):
        return set()


@pytest.fixture
def tiny_ranges(monkeypatch):
    """Makes small states split and join their ranges, and check at every lookup."""
    monkeypatch.setattr(SummedTable, "range_bytes_max", property(lambda _: 200))
    monkeypatch.setattr(ranges, "_CACHED_MAX", 5)
    monkeypatch.setattr(connection_module, "_TRUSTED_S", 0)


def opened(folder, group=1):
    folder.mkdir(exist_ok=True)
    layout = GroupLayout(folder, group)
    layout.create()
    return contextlib.closing(StateStore.open(layout))


def apply(store, *entries):
    return store.apply_batch(entries, Files())


def tags(numbers, new=1, repository_id=REPOSITORY):
    updates = (update(f"refs/tags/{number:06}", new, any_old=True) for number in numbers)
    return transaction(*updates, repository_id=repository_id)


@contextlib.contextmanager
def editing(store):
    """Changes rows as a command would."""
    with store._transaction():
        yield store._connection
        store._sums.finish_batch(store.applied_index)


def checked_total(store):
    """Checks a state, and that each boundary is the key of a row. Returns the total."""

    def check(connection):
        check_everything(connection)
        for name, *values, _ in connection.execute("SELECT * FROM local_sums"):
            table = table_in(connection, name)
            if (start := tuple(values[: len(table.key)])) != table.lowest_key:
                assert read_rows(connection, table, start, None).fetchone()[: len(start)] == start
        assert read_head(connection).total == total_of_rows(connection)
        return read_head(connection).total

    assert not store.path.with_name(SUSPECT_FILE).exists()
    return store.read("checking", check)


def usual_command(rng, log):
    key, other = rng.choices("abcdefgh", k=2)
    first, packs = rng.randrange(100), rng.sample(range(12), 3)
    return rng.choice([
        *[tags(range(first, first + rng.choice([1, 5, 70])), rng.randrange(3), key)] * 6,
        transaction(update("refs/heads/a", first + 1, any_old=True), repository_id=key,
                    packs=[pack(number) for number in packs]),
        replacement(packs[:1], packs[1:], repository_id=key),
        log_pb2.ForkRepository(repository_id=f"{key}{first}", source_id=other),
        log_pb2.DeleteRepository(repository_id=rng.choice("gh"), retention_ms=first),
        log_pb2.PurgeRepository(repository_id=key),
        log_pb2.EmptyTombstones(repository_ids=[key]),
        log_pb2.CutHistory(before_ms=log.now_ms - 20),
        log_pb2.EnableTier(tier_id=bytes(16)),
        log_pb2.Stored(tier_id=bytes(16), epoch=1, names=[pack(packs[0]).digest]),
    ])  # fmt: skip


def random_log(rng, group, length):
    """Returns usual commands, odd ones of every kind, and rewinds of time."""
    log = Log(group)
    while len(log.entries) < length:
        draw = rng.random()
        if draw < 0.01:
            log.now_ms -= REQUEST_WINDOW_MS
            log.command(log_pb2.RewindTime(number=len(log.entries), to_ms=log.now_ms))
        elif draw < 0.03:
            log.now_ms += REQUEST_WINDOW_MS
        elif draw < 0.3 and group:
            log.command(usual_command(rng, log), request=rng.getrandbits(128))
        else:
            command = log_pb2.Command(version=1, first_seen_ms=log.now_ms, actor="a\0é")
            command.request_id = rng.randbytes(16)
            fill(command, rng, [rng.choice(KINDS)])
            with contextlib.suppress(InvalidArgument):
                check_command(command.SerializeToString(), group)
                log.raw(command.SerializeToString())
    return log.entries


@pytest.mark.parametrize("group", [0, 1])
@pytest.mark.parametrize("seed", SEEDS)
def test_replicas_have_equal_checksums_regardless_of_batching(tmp_path, tiny_ranges, group, seed):
    rng = random.Random(seed)
    entries = random_log(rng, group, 300)

    for until in (100, 200, 300):
        with opened(tmp_path / "restarted", group) as store:
            while (done := store.applied_index) < until:
                batch = entries[done : done + rng.choice([1, 2, 10, 40])]
                expected = store.total_at(batch[-1].index, [batch]) if rng.random() < 0.2 else None
                if rng.random() < 0.2:
                    store.try_entries(lambda _, batch=batch: batch)
                apply(store, *batch)
                assert expected in (None, store.totals()[-1][1])
            total = checked_total(store)

    with opened(tmp_path / "one batch", group) as store, Machine(group) as without_sums:
        results = apply(store, *entries)
        assert checked_total(store) == total
        store.rebuild_sums(Trust.UNCONFIRMED)
        assert checked_total(store) == total

        assert results == [without_sums.apply_entry(entry).result for entry in entries]
        assert store.export() == without_sums.export()


def test_checksums_stay_valid_after_rollbacks_on_a_full_disk(store, tiny_ranges, monkeypatch):
    connection, rollbacks = store._connection, itertools.count()
    pages = connection.execute("PRAGMA max_page_count=1").fetchone()[0]

    def add_space(error):
        connection.execute(f"PRAGMA max_page_count={pages + next(rollbacks)}")
        return error.sqlite_errorcode == sqlite3.SQLITE_FULL

    monkeypatch.setattr(store_module, "reclaim_space", add_space)
    for entry in random_log(random.Random(0), 1, 200):
        apply(store, entry)

    assert next(rollbacks) > 20
    checked_total(store)


def test_checksums_of_every_table_stay_valid_through_inserts_and_deletes(store, tiny_ranges):
    with editing(store) as connection:
        migrate(connection, NEWEST_FORMAT)
    with editing(store) as connection:
        add_rows(connection, range(20))
    checked_total(store)

    with editing(store) as connection:
        for name in sorted({table.owner for table in summed_tables().values()} - {"position"}):
            connection.execute(f"DELETE FROM {name}")
    checked_total(store)


def test_unusual_keys_and_huge_values_are_checksummed(store, tiny_ranges):
    letters = ["", "\0", "a", "'", "\uffff", "\U00010000", "1"]
    paths = [*{"".join(word): 0 for word in itertools.product(letters, repeat=3)}, "é" * 10**6]
    random.Random(0).shuffle(paths)

    for path, number in zip(paths, itertools.cycle([-(2**63), 0, 2**63 - 1])):
        with editing(store) as connection:
            connection.execute("INSERT INTO paths VALUES (?1, ?1, 1, ?2)", (path, number))
    checked_total(store)


def test_purged_ref_name_does_not_remain_as_a_checksum_range_boundary(store):
    log = Log()
    query = "SELECT count(*) FROM local_sums WHERE name = 'refs' AND key1 != ''"
    apply(store, log.command(tags(range(500))))
    assert store._connection.execute(query).fetchone() > (10,)

    apply(
        store,
        log.command(log_pb2.DeleteRepository(repository_id=REPOSITORY)),
        log.command(log_pb2.PurgeRepository(repository_id=REPOSITORY)),
    )

    assert store._connection.execute(query).fetchone() == (0,)
    checked_total(store)


def test_older_writer_drops_the_checksums_and_the_next_start_rebuilds_them(tmp_path):
    log = Log()
    with opened(tmp_path) as store:
        apply(store, log.command(tags(range(100))))
        assert store.trust == Trust.CONFIRMED

    with contextlib.closing(connect_writer(store.path)) as older:
        apply_entries(older, [log.command(tags(range(50), 0))])
        assert read_head(older) is None
        assert not older.execute("SELECT * FROM local_sums").fetchall()

    with opened(tmp_path) as store:
        assert store.trust == Trust.UNCONFIRMED
        checked_total(store)


def test_checksum_of_fixed_rows_matches_the_value_pinned_for_the_checksum_version():
    """Otherwise an upgrade of quorepo, SQLite or msgspec would make every stored sum fail."""
    with Machine() as machine:
        migrate(machine.connection, 8)
        add_rows(machine.connection, range(5))
        machine.connection.execute("UPDATE tier SET stored_bytes = 1e30")
        for bits in range(64):
            row = "p" * 2 ** (bits % 18) + str(bits), 2**bits - 1, -(2**bits)
            machine.connection.execute("INSERT INTO paths VALUES (?, '', ?, ?)", row)

        assert (SUMS_VERSION, total_of_rows(machine.connection).hex()) == (1, "76a1ba561d500c6e")


@pytest.mark.parametrize(
    "change",
    [
        "UPDATE paths SET repository_id = 'a' || char(0) || 'c'",
        "UPDATE paths SET group_id = created_ms, created_ms = group_id",
        "DELETE FROM paths",
    ],
)
def test_checked_lookup_detects_a_row_changed_without_updating_its_checksum(store, change):
    with editing(store) as connection:
        connection.execute("INSERT INTO paths VALUES ('p', ?, 1, 2)", ("a\0b",))
    with contextlib.closing(connect_writer(store.path)) as other:
        other.execute(change)

    with pytest.raises(DamagedState):
        store.read("looking", lambda connection: check_rows(connection, "paths", "p"))


@pytest.mark.parametrize("change", ["key2 = CAST(key2 || 'x' AS BLOB)", "key3 = 1", "sum = x''"])
def test_full_check_detects_a_damaged_checksum_of_a_key_range(store, change):
    apply(store, Log().command(tags(range(100))))
    with contextlib.closing(connect_writer(store.path)) as other:
        other.execute(f"UPDATE local_sums SET {change} WHERE name = 'refs' AND key1 != ''")

    with pytest.raises(DamagedState):
        store.read("checking", check_everything)


def test_state_sync_reports_damage_if_the_row_that_counts_syncs_is_missing(store):
    change_rows(store.path, "DELETE FROM local")
    with pytest.raises(DamagedState):
        store.sync()


def test_full_check_detects_stale_rows_that_match_their_stale_checksums(store):
    log = Log()
    apply(store, log.command(tags([1], 1)))
    with losing_writes_of_refs(store.path):
        apply(store, log.command(tags([1], 2)))

    store.read("looking", lambda connection: check_rows(connection, "refs", REPOSITORY))
    with pytest.raises(DamagedState):
        store.read("checking", check_everything)


@pytest.mark.parametrize("change", ["UPDATE refs SET oid = zeroblob(20)", "DELETE FROM refs"])
def test_push_to_a_damaged_ref_row_stops_apply_instead_of_being_rejected_as_stale(
    store, monkeypatch, change
):
    """The other replicas accept that push. A refusal writes no ref, so no later check sees it."""
    monkeypatch.setattr(connection_module, "_TRUSTED_S", 0)
    log = Log()
    apply(store, log.command(transaction(update("refs/heads/main", 1))))
    change_rows(store.path, change)

    with pytest.raises(DamagedState):
        apply(store, log.command(transaction(update("refs/heads/main", 2, 1))))


@pytest.mark.parametrize("body", [FORK, tags(range(100), 1, "s"), tags(range(100), 0)])
def test_damage_is_still_detected_after_forks_and_range_splits_or_merges(store, monkeypatch, body):
    monkeypatch.setattr(connection_module, "_TRUSTED_S", 3600)
    log = Log()
    apply(store, log.command(tags(range(100))), log.command(tags([1], 1, "t")))
    with contextlib.closing(connect_writer(store.path)) as other:
        other.execute("UPDATE refs SET oid = zeroblob(20) WHERE repository_id = 't'")

    with contextlib.suppress(DamagedState):
        apply(store, log.command(body))

    with pytest.raises(DamagedState, match="table refs"):
        store.read("checking", check_everything)


def test_the_cost_of_a_command_grows_only_with_its_own_size(tmp_path, monkeypatch):
    monkeypatch.setattr(connection_module, "_TRUSTED_S", 0)

    def steps(count):
        """Returns SQLite's steps for each of the commands, in a repository of `count` refs."""
        log, counter, found = Log(), itertools.count(), []
        numbers = range(count, 0, -1)
        with opened(tmp_path / str(count)) as store:
            store._connection.set_progress_handler(lambda: next(counter) < 0, 20)
            for body in (tags(numbers), FORK, tags([count // 2], 2), tags(numbers, 0)):
                before = next(counter)
                apply(store, log.command(body))
                found.append(next(counter) - before)
            checked_total(store)
        return found

    create, fork, push, delete = (b / a for a, b in zip(steps(300), steps(3000), strict=True))
    assert max(create, fork, delete) < 12
    assert push < 1.5


@pytest.mark.parametrize("group", [0, 1])
@pytest.mark.parametrize("seed", SEEDS)
def test_apply_fills_no_table_before_the_log_has_migrated_to_its_format(tmp_path, group, seed):
    """An older release's replica lacks those tables, so a row in one would make it differ."""
    with opened(tmp_path, group) as store:
        for entry in random_log(random.Random(seed), group, 200):
            apply(store, entry)
            for table in migrations.later_tables(format_of(store._connection)):
                assert not store._connection.execute(f"SELECT 1 FROM {table}").fetchall()


@pytest.fixture
def ninth_format(monkeypatch):
    """A format that adds a column to `refs`, and fills it in some rows."""
    statements = (
        "ALTER TABLE refs ADD COLUMN note TEXT NOT NULL DEFAULT ''",
        "UPDATE refs SET note = 'first' WHERE repository_id = 'a'",
    )
    monkeypatch.setitem(migrations._MIGRATIONS, 9, statements)
    monkeypatch.setattr(tables_module, "NEWEST_FORMAT", 9)
    monkeypatch.setattr(database, "FORMAT_VERSION", 9)
    tables_module._tables_of.cache_clear()
    yield
    tables_module._tables_of.cache_clear()


def test_a_migration_can_add_a_column(tmp_path, tiny_ranges, ninth_format):
    log = Log()
    with opened(tmp_path) as store:
        apply(store, log.command(tags(range(60), 1, "a")))
        checked_total(store)  # the older format has no such column
        with store._trial():
            migrate(store._connection, 9)
            store._sums.finish_batch(store.applied_index)

        with editing(store) as connection:
            apply_entries(connection, [log.command(tags(range(30), 2, "a"))])
            migrate(connection, 9)
            apply_entries(connection, [log.command(tags(range(60), 1, "b"))])
        checked_total(store)
        apply(store, log.command(tags(range(20), 0, "a")))
        checked_total(store)

    with opened(tmp_path) as store:
        apply(store, log.command(tags(range(9), 3, "a")))
        checked_total(store)
        change_rows(store.path, "UPDATE refs SET note = 'wrong' WHERE repository_id = 'b'")
        with pytest.raises(DamagedState, match="table refs"):
            store.read("looking", lambda connection: check_rows(connection, "refs", "b"))


def test_migration_that_adds_a_column_detects_existing_damage(store, tiny_ranges, ninth_format):
    apply(store, Log().command(tags(range(60), 1, "b")))
    change_rows(store.path, "UPDATE refs SET oid = zeroblob(20)")

    with pytest.raises(DamagedState, match="table refs"), editing(store) as connection:
        migrate(connection, 9)
