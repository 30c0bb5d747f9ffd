"""The values that an application pickled with a released client are whole in ours."""

from __future__ import annotations

import dataclasses
import pickle

from released.program import Program

# Each field holds its own name.
PICKLE_ALL = """
import dataclasses, pickle, quorepo.types
values = []
for kind in filter(dataclasses.is_dataclass, vars(quorepo.types).values()):
    names = [field.name for field in dataclasses.fields(kind)]
    values.append((kind(*names), names))
print(pickle.dumps(values).hex())
"""


def test_old_fields_keep_their_values_and_new_ones_get_defaults(released: Program) -> None:
    values = pickle.loads(bytes.fromhex(released.run("-c", PICKLE_ALL).stdout))
    assert len(values) > 60
    for value, names in values:
        fields = dataclasses.fields(value)
        expected = {f.name: f.name if f.name in names else f.default for f in fields}
        assert dataclasses.asdict(value) == expected
        assert value == type(value)(*names)
