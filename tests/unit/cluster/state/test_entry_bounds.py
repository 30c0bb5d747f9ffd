"""Every kind of command says what bounds the time of its entry."""

import re
from pathlib import Path

from quorepo.internal.v1.access_pb2 import ChangeAccess
from quorepo.internal.v1.log_pb2 import Command

DESIGN = Path(__file__).resolve().parents[4] / "cluster/state/DESIGN.md"


def test_the_design_names_the_bound_of_every_kind_of_command():
    section = DESIGN.read_text().split("## How long an entry takes")[1].split("\n## ")[0]
    first_cells = " ".join(re.findall(r"^\|(.*?)\|", section, re.MULTILINE))

    oneofs = (message.DESCRIPTOR.oneofs_by_name["kind"] for message in (Command, ChangeAccess))
    kinds = {field.message_type.name for oneof in oneofs for field in oneof.fields}
    assert sorted(re.findall(r"`(\w+)`", first_cells)) == sorted(kinds - {"ChangeAccess"})
