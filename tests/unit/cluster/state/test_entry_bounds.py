"""What bounds the time of each kind of entry, and how large entries take turns."""

import re
from pathlib import Path

import pytest
from support.state.state_log import REPOSITORY, Machine, command, result_of, transaction, update

from quorepo.cluster.state.levels import BASE_LEVEL, level_of
from quorepo.cluster.state.machine.turns import last_large_entry
from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.access_pb2 import ChangeAccess
from quorepo.internal.v1.log_pb2 import Command

DESIGN = Path(__file__).resolve().parents[4] / "cluster/state/DESIGN.md"


def test_design_document_gives_a_time_bound_for_every_kind_of_command():
    section = DESIGN.read_text().split("## How long an entry takes")[1].split("\n## ")[0]
    first_cells = " ".join(re.findall(r"^\|(.*?)\|", section, re.MULTILINE))

    oneofs = (message.DESCRIPTOR.oneofs_by_name["kind"] for message in (Command, ChangeAccess))
    kinds = {field.message_type.name for oneof in oneofs for field in oneof.fields}
    assert sorted(re.findall(r"`(\w+)`", first_cells)) == sorted(kinds - {"ChangeAccess"})


@pytest.mark.parametrize(
    "large",
    [
        lambda key: log_pb2.ForkRepository(repository_id=key, source_id=REPOSITORY),
        lambda key: transaction(update("refs/heads/main", 1), repository_id=key),
    ],
    ids=["fork", "transaction"],
)
def test_large_entry_is_rejected_if_another_was_applied_after_the_one_its_proposer_last_saw(large):
    def refusal(key, request, after):
        made = command(large(key), request, first_seen_ms=machine.log.now_ms)
        made.after_large_entry = after
        assert level_of(made) == BASE_LEVEL
        return result_of(machine.apply_entry(machine.log.raw(made.SerializeToString()))).rejection

    with Machine() as machine:
        machine.push(update("refs/heads/main", 1))
        assert not refusal("a", 1, after=0).reason
        index = machine.log.entries[-1].index
        assert not machine.rejection(large("small"))
        assert not refusal("a", 1, after=0).reason, "a retry gets its first result"
        assert last_large_entry(machine.connection) == index

        assert refusal("b", 2, after=0).reason == log_pb2.REJECTION_REASON_TURN_TAKEN
        assert machine.repository("b") == {}
        assert not refusal("b", 2, after=index).reason
        assert machine.refs("b") == machine.refs()
