"""The copy of a damaged state has all readable rows, and its losses cover all the others."""

import contextlib
import sqlite3

import pytest
from support.state.damage import PAGE_BYTES
from support.state.state_log import Machine, update
from support.state.summed_state import opened, with_sums

from quorepo.cluster.repair.salvage import ANY_TABLE, Loss, Salvage
from quorepo.cluster.state.machine.schema.migrations import migrate
from quorepo.storage.errors import DamagedState

NAMES = [b"refs/tags/%03d" % number for number in range(400)]
NO_SUMS = "DROP TRIGGER local_sums_expire; DROP TABLE local_sums; DROP TABLE local_sums_head"
EXPIRED_SUMS = "DELETE FROM local_sums; DELETE FROM local_sums_head"
LOSE_B = "DELETE FROM paths WHERE path = 'b'"
OF_B = "WHERE name = 'paths' AND key1 = 'b'"


@pytest.fixture(scope="module")
def small():
    """A state whose paths `a` to `e` each have a range."""
    with Machine() as machine:
        migrate(machine.connection, 3)
        machine.push(update("refs/heads/main", 1))
        machine.connection.executemany("INSERT INTO paths VALUES (?1, ?1, 1, 0)", "abcde")
        return with_sums(machine.connection)


@pytest.fixture(scope="module")
def large():
    """A state whose refs fill several pages, and each have a range."""
    with Machine() as machine:
        rows = [(name,) for name in NAMES]
        machine.connection.executemany("INSERT INTO refs VALUES ('r', ?, zeroblob(20))", rows)
        return with_sums(machine.connection)


def changed(content, script):
    with opened(content) as state:
        state.executescript(script)
        return state.serialize()


def salvaged(content, query="SELECT 1"):
    """Returns the losses, and the first column of a query on the copy."""
    target = sqlite3.connect(":memory:", isolation_level=None)
    with opened(content) as damaged, contextlib.closing(target):
        salvage = Salvage(damaged, target)
        salvage.copy(1)
        return salvage.losses(), [row[0] for row in target.execute(query)]


def spans(content):
    return [loss[:3] for loss in salvaged(content)[0]]


@pytest.mark.parametrize(
    "script",
    [
        "PRAGMA user_version=2",
        "PRAGMA user_version=7",
        "INSERT INTO users VALUES ('a', 0, 0); DELETE FROM local_sums_head; PRAGMA user_version=2",
        "DROP TABLE paths",
        "DROP TABLE users",
        "ALTER TABLE refs RENAME COLUMN oid TO oie",
    ],
)
def test_a_wrong_schema_or_format_is_refused_instead_of_losing_whole_tables(small, script):
    with pytest.raises(DamagedState, match="schema"):
        salvaged(changed(small, script))


@pytest.mark.parametrize("script", ["DROP TABLE tier", "INSERT INTO access_unused VALUES (1)"])
def test_salvage_ignores_damage_in_a_table_that_the_states_format_does_not_use_yet(small, script):
    assert salvaged(changed(small, script), "SELECT * FROM access_unused") == ([], [])


@pytest.mark.parametrize(
    ("lost", "expected"),
    [
        ("'a'", [((), ("b",))]),
        ("'e'", [(("e",), ())]),
        ("'b', 'c'", [(("b",), ("d",))]),
        ("'b', 'd'", [(("b",), ("c",)), (("d",), ("e",))]),
    ],
)
def test_only_adjacent_damaged_key_ranges_are_merged_into_one_loss(small, lost, expected):
    content = changed(small, f"DELETE FROM paths WHERE path IN ({lost})")

    assert spans(content) == [("paths", *keys) for keys in expected]


@pytest.mark.parametrize(
    "script",
    [
        "DELETE FROM local_sums WHERE name = 'paths'",
        "DELETE FROM local_sums WHERE name = 'paths' AND key1 = ''",
        "UPDATE local_sums SET key1 = x'65' WHERE name = 'paths' AND key1 = 'e'",
        f"INSERT INTO local_sums SELECT name, key1, key2, 1, sum FROM local_sums {OF_B}",
    ],
    ids=["no range", "no first range", "a key of the wrong type", "a key twice"],
)
def test_malformed_checksum_ranges_make_the_whole_table_suspect(small, script):
    assert spans(changed(small, f"{LOSE_B}; {script}")) == [("paths", (), ())]


def test_missing_checksum_table_makes_every_table_suspect(small):
    found = spans(changed(small, f"{LOSE_B}; DROP TABLE local_sums"))

    assert {("paths", (), ()), ("users", (), ())} <= {*found}


def test_range_checksums_locate_a_loss_even_without_the_total_checksum(small):
    content = changed(small, f"{LOSE_B}; DELETE FROM local_sums_head")

    assert spans(content) == [("paths", ("b",), ("c",))]


@pytest.mark.parametrize(
    "script",
    [NO_SUMS, EXPIRED_SUMS, "DELETE FROM local_sums_head", f"DELETE FROM local_sums {OF_B}"],
)
def test_missing_checksums_alone_are_not_reported_as_a_loss(small, script):
    assert spans(changed(small, script)) == []


@pytest.mark.parametrize(("index", "losses"), [(0, []), (1, [Loss(ANY_TABLE)])])
def test_salvage_reports_a_loss_for_a_wrong_total_checksum_unless_it_is_of_an_older_index(
    small, index, losses
):
    script = f"UPDATE local_sums_head SET total = zeroblob(8), applied_index = {index}"

    assert salvaged(changed(small, script))[0] == losses


@pytest.mark.parametrize("value", ["x'00'", "7"])
def test_salvage_reports_a_key_range_with_a_malformed_checksum_as_a_loss_of_unknown_size(
    small, value
):
    lax = "PRAGMA writable_schema=ON; UPDATE sqlite_schema SET sql = replace(sql, 'STRICT,', '')"
    script = f"{LOSE_B}; UPDATE local_sums SET sum = {value} {OF_B}"

    losses, _ = salvaged(changed(changed(small, lax), script))

    assert losses == [Loss("paths", ("b",), ("c",), expected_bytes=0)]


def without_a_page(content):
    """Zeroes the second leaf of `refs`. Returns the content, and the names that were on it."""
    with opened(content) as state:
        query = "SELECT pageno FROM dbstat WHERE name = 'refs' AND pagetype = 'leaf' ORDER BY path"
        start = (state.execute(query).fetchall()[1][0] - 1) * PAGE_BYTES
    page = content[start : start + PAGE_BYTES]
    damaged = content[:start] + bytes(PAGE_BYTES) + content[start + PAGE_BYTES :]
    return bytearray(damaged), [name for name in NAMES if name in page]


@pytest.mark.parametrize("script", ["", NO_SUMS], ids=["sums", "no sums"])
def test_unreadable_page_loses_only_its_own_rows(large, script):
    content, lost = without_a_page(changed(large, f"{script}; VACUUM"))

    [loss], names = salvaged(content, "SELECT name FROM refs")

    assert sorted({*NAMES} - {*names}) == lost
    assert all(loss.touches("r", name) for name in lost)
    assert not loss.touches("r", NAMES[0])
    assert not loss.touches("r", NAMES[-1])


@pytest.mark.parametrize(
    ("row", "offset", "bits"),
    [(0, -2, 0x01), (0, 0, 0x80), (-1, 0, 0xE0)],
    ids=["has the wrong type", "leads past the last row", "leads back to its own row"],
)
def test_rows_on_one_side_of_a_lost_page_are_saved_despite_a_damaged_key_on_the_other(
    large, row, offset, bits
):
    content, lost = without_a_page(changed(large, f"{NO_SUMS}; VACUUM"))
    content[content.rindex(b"r" + NAMES[row]) + offset] ^= bits

    losses, names = salvaged(content, "SELECT name FROM refs")

    other_side = [name for name in NAMES if (name < lost[0] if row else name > lost[-1])]
    assert {*other_side} <= {*names}
    assert {loss.table for loss in losses} == {"refs"}
