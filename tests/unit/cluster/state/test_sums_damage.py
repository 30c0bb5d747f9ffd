"""Damage to any part of a state file is harmless or raises DamagedState."""

import contextlib
import os
import random
import re
import sqlite3
from pathlib import Path

import pytest
from support.state import damage
from support.state.full_state import add_rows
from support.state.state_log import REPOSITORY, Log, RecordingFiles, pack, transaction, update

from quorepo.cluster.state.machine.schema.migrations import NEWEST_FORMAT, migrate
from quorepo.cluster.state.machine.schema.row_checks import check_rows
from quorepo.cluster.state.store import StateStore
from quorepo.cluster.state.sums.checks import check_everything
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import DamagedState, FatalError

SLOW_SEEDS = [pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 6)]
SEEDS = [0, *SLOW_SEEDS]
FAULTS = ("flipped bit", "zeroed page", "lost write")
WRITE_VERSION_OFFSET = 18  # above 2, SQLite reports the same as on a read-only disk
TAGS = [f"refs/tags/{number:03}" for number in range(200)]


class Sample:
    """A state with rows everywhere, the earlier content of its file, and entries to apply next."""

    def __init__(self, folder):
        self.layout = GroupLayout(folder, 1)
        self.layout.create()
        self.log = Log()
        self.content = b""
        for version in (1, 2):
            self._write(version)
        self.pages = damage.pages_by_name(self.path)

        self.pushes = [
            self.log.command(transaction(*[update(tag, 3, 2) for tag in TAGS[40::50]])),
            self.log.command(transaction(*[update(tag, 4, 1) for tag in TAGS[::30]])),
            self.log.command(transaction(update(TAGS[77], 5), update(f"{TAGS[9]}/a", 5))),
            self.log.command(transaction(update("refs/tags", 5), update("refs/heads/a", 5))),
            self.log.command(transaction(update(TAGS[1], 6, 2), packs=[pack(2)])),
        ]
        with self.open() as store:
            self.results = [store.apply_batch([one], RecordingFiles()) for one in self.pushes]
            self.last_export = store.export()
            self.wal = Path(f"{self.path}-wal").read_bytes()
        self.checkpointed = self.path.read_bytes()

    def _write(self, version):
        with self.open() as store:
            with store._transaction():
                migrate(store._connection, NEWEST_FORMAT)
                add_rows(store._connection, range(5 * version - 5, 5 * version))
                # Not in `add_rows`, whose rows have a pinned hash.
                store._connection.execute(
                    "UPDATE access_history SET action = 'token add'"
                    " WHERE log_index = (SELECT min(log_index) FROM access_history)"
                )
                store._sums.finish_batch(store.applied_index)
            push = transaction(
                *[update(t, version, version - 1) for t in TAGS], packs=[pack(version)]
            )
            store.apply_batch([self.log.command(push)], RecordingFiles())
        self.path = store.path
        self.earlier, self.content = self.content, self.path.read_bytes()

    def open(self):
        return contextlib.closing(StateStore.open(self.layout))

    def reset(self):
        """Restores the sound file."""
        for path in self.layout.state_dir.glob("state*"):
            path.unlink()
        self.path.write_bytes(self.content)

    def spoil(self, name, fault, rng):
        """Restores the file, and damages a page of a table or an index."""
        self.reset()
        pages = self.pages[name]
        if fault == "flipped bit":
            damage.flip_bit_in_page(self.path, rng.choice(pages), rng)
        elif fault == "zeroed page":
            damage.zero_page(self.path, rng.choice(pages))
        else:
            written = [
                n
                for n in pages
                if damage.page_of(self.earlier, n) != damage.page_of(self.content, n)
            ]
            damage.lose_write(self.path, rng.choice(written or pages), self.earlier)

    def is_noticed(self):
        """Returns whether a start or the full check finds damage. If not, it must be harmless."""
        try:
            with self.open() as store:
                store.read("checking", check_everything)
        except DamagedState:
            return True

        with self.open() as store:
            store.apply_batch(self.pushes, RecordingFiles())
            assert store.export() == self.last_export
        return False


@pytest.fixture(scope="module")
def sample(tmp_path_factory):
    return Sample(tmp_path_factory.mktemp("sample"))


def test_sample_database_is_undamaged_and_has_pages_for_every_table_and_index(sample):
    sample.reset()
    with contextlib.closing(sqlite3.connect(sample.path)) as connection:
        rows = connection.execute("SELECT name FROM sqlite_schema WHERE rootpage").fetchall()

    assert sample.pages.keys() == {"sqlite_schema", *(name for (name,) in rows)}
    assert not sample.is_noticed()


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("seed", SEEDS)
def test_bad_page_of_any_table_or_index_is_detected_or_harmless(sample, fault, seed):
    noticed = 0
    names = list(sample.pages)
    if not seed:  # the quick run gives each name only one of the faults
        names = names[FAULTS.index(fault) :: len(FAULTS)]
    for name in names:
        print(name)
        sample.spoil(name, fault, random.Random(f"{seed} {name}"))
        noticed += sample.is_noticed()

    assert noticed > 0.8 * len(names)


@pytest.mark.parametrize("name", ["sqlite_schema", "local_sums", "local_sums_head", "position"])
@pytest.mark.parametrize("seed", SLOW_SEEDS)
def test_flipped_bit_in_pages_read_at_start_is_detected_or_harmless(sample, name, seed):
    rng, noticed = random.Random(seed), 0
    for _ in range(50):
        sample.spoil(name, "flipped bit", rng)
        noticed += sample.is_noticed()

    assert noticed


@pytest.mark.parametrize("bit", [0, 7])
@pytest.mark.parametrize(
    "word",
    [b"schema_crc", b"TABLE refs", b"applied_term", b"syncs", b"INDEX local_forks", b"AND instr"],
)
def test_a_flipped_bit_in_the_schema_is_noticed(sample, word, bit):
    sample.reset()
    for match in re.finditer(word, sample.content):
        damage.flip_bit(sample.path, match.end() - 1, bit)

    assert sample.is_noticed()


@pytest.mark.parametrize(
    "bit", [2, *(pytest.param(n, marks=pytest.mark.slow) for n in (0, 1, 4, 7))]
)
def test_flipped_bit_in_the_header_is_detected_or_harmless(sample, bit):
    noticed = set()
    for offset in range(15, 72):  # from the end of the magic string to the last field in use
        print(offset)
        sample.reset()
        damage.flip_bit(sample.path, offset, bit)
        if offset == WRITE_VERSION_OFFSET and bit != 1:
            with pytest.raises(FatalError) as stop:
                sample.is_noticed()
            assert stop.value.exit_code == FatalError.EXIT_IO_ERROR
        elif sample.is_noticed():
            noticed.add(offset)

    assert noticed >= {15, 63, 71}  # the magic string, the state's format, the application id


@pytest.mark.parametrize("kept", [0, 1, 50, 4096, 100_000, -4096, None])
def test_a_truncated_or_missing_file_is_noticed(sample, kept):
    sample.reset()
    if kept is None:
        sample.path.unlink()
    else:
        os.truncate(sample.path, kept % len(sample.content))

    assert sample.is_noticed()


@pytest.mark.parametrize("seed", SEEDS)
def test_damaged_write_ahead_log_is_detected_or_harmless(sample, seed):
    """SQLite ignores the log from the damage on, and the journal has those entries. After a
    checkpoint, though, the log's remainder hides newer pages of the file."""
    rng, wal = random.Random(seed), Path(f"{sample.path}-wal")
    for content in (sample.content, sample.checkpointed):
        for spoil in (damage.flip_bit, os.truncate):
            for offset in (0, *rng.sample(range(len(sample.wal)), 3)):
                sample.reset()
                sample.path.write_bytes(content)
                wal.write_bytes(sample.wal)
                spoil(wal, offset)

                assert not sample.is_noticed() or content is sample.checkpointed


@pytest.mark.parametrize("seed", SEEDS)
def test_damage_never_changes_the_result_of_a_push(sample, seed):
    rng, stopped = random.Random(seed), 0
    names = ["refs", "refs", "refs", "repositories", "packs", "position", "requests", "local_sums"]
    for name in sample.pages if seed == 1 else names:
        for fault in ("flipped bit", *FAULTS):
            print(name, fault)
            sample.spoil(name, fault, rng)
            try:
                with sample.open() as store:
                    for push, result in zip(sample.pushes, sample.results, strict=True):
                        assert store.apply_batch([push], RecordingFiles()) == result
            except DamagedState:
                stopped += 1

    assert stopped


def test_row_hidden_by_a_damaged_btree_key_is_detected(sample):
    """A key in an inner page of the B-tree directs the searches for many other rows."""

    def hidden_tags(connection):
        query = "SELECT 1 FROM refs WHERE repository_id = ? AND name = ?"
        keys = [(REPOSITORY, tag.encode()) for tag in TAGS]
        return [key for key in keys if not connection.execute(query, key).fetchone()]

    root = sample.pages["refs"][0]
    page = damage.page_of(sample.content, root)
    # Unless SQLite was built with secure_delete, the free space before the cells has old keys.
    cells_start = int.from_bytes(page[5:7], "big")
    digits = page.index(b"refs/tags/0", cells_start) + len("refs/tags/")

    sample.reset()
    with sample.path.open("r+b") as file:
        file.seek((root - 1) * damage.PAGE_BYTES + digits)
        file.write(b"003")

    with sample.open() as store:
        first_hidden = store.read("searching", hidden_tags)[0]
        with pytest.raises(DamagedState):
            store.read("checking", lambda state: check_rows(state, "refs", *first_hidden))
