"""Which changes of refs go into one log entry, and in which order."""

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.edge import edge_config

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.request.record import RefChange
from quorepo.rpc.edge.writes.ref_parts import PART_REFS_MAX, EntryLimit, in_order
from quorepo.storage.errors import LimitExceeded

OID = b"\xaa" * 32
ENTRY_BYTES = 20_000

sizes = st.lists(st.integers(1, 1000), min_size=1, max_size=200)


def room(**limits: Any) -> EntryLimit:
    raft = {"command_bytes_max": ENTRY_BYTES}
    return EntryLimit.of(edge_config(Path("/nowhere/data"), limits=limits, raft=raft)).beside(1000)


ROOM = room(refs_per_transaction_max=40)


@given(sizes)
def test_every_part_fits_a_log_entry_and_no_change_is_lost(lengths: list[int]) -> None:
    changes = [
        RefChange(b"refs/tags/%d-" % number + b"n" * length, OID, OID)
        for number, length in enumerate(lengths)
    ]
    parts = list(ROOM.parts(changes))
    assert [change for part in parts for change in part] == changes
    for part, behind in zip(parts, [*parts[1:], []], strict=True):
        entry = log_pb2.Command(actor="u" * 255, request_id=bytes(16), asked_as=bytes(16))
        entry.transaction.push_options.append("o" * 1000)
        entry.transaction.answer = b"p" * 1100
        for change in part:
            entry.transaction.ref_updates.add(
                name=change.name, new_oid=change.new, expected_old_oid=change.expected
            )
        assert entry.ByteSize() <= ENTRY_BYTES
        is_full = len(part) == 40 or entry.ByteSize() > ENTRY_BYTES - 6000
        assert is_full or not behind


def test_changes_that_exceed_one_log_entry_are_split_into_small_parts() -> None:
    wide = EntryLimit.of(edge_config(Path("/nowhere/data")))
    changes = [RefChange(b"refs/tags/%d" % number, OID, None) for number in range(10_001)]
    assert [len(part) for part in wide.parts(changes[:-1])] == [10_000]
    assert {len(part) for part in wide.parts(changes)} == {PART_REFS_MAX, 1}


@pytest.mark.parametrize(
    ("limits", "key"),
    [
        ({"refs_per_transaction_max": 5}, "limits.refs_per_transaction_max"),
        ({"refs_per_push_max": 5}, "limits.refs_per_push_max"),
    ],
)
def test_limit_on_refs_per_push_also_applies_to_transactions(
    limits: dict[str, int], key: str
) -> None:
    room(**limits).check_count(5, "updates")
    with pytest.raises(LimitExceeded, match=key) as refused:
        room(**limits).check_count(6, "updates")
    assert refused.value.limit == key


def test_deletions_that_unblock_a_new_ref_come_first_then_the_default_branch_then_the_rest() -> (
    None
):
    def create(name: str) -> RefChange:
        return RefChange(name.encode(), OID, None)

    def delete(name: str) -> RefChange:
        return RefChange(name.encode(), None, OID)

    changes = [
        create("refs/heads/b"),
        delete("refs/heads/gone"),
        create("refs/heads/topic/one"),
        create("refs/heads/main"),
        delete("refs/heads/topic"),
        create("refs/tags/v"),
        delete("refs/tags/v/1"),
        RefChange(b"refs/heads/master", OID, OID),
    ]
    assert in_order(changes) == [4, 6, 3, 0, 1, 2, 5, 7]
