"""Changes the pack builder's size thresholds, so that tiny histories take the paths of large ones.

No other test module names these private constants.
"""

from quorepo.storage.git.builder import (
    closed_pack,
    copier,
    delta_plan,
    encoder,
    pack_output,
    table_selection,
)
from quorepo.storage.git.tables import pack_changes

# By name: a value for tiny histories, and the constants that take it.
_THRESHOLDS = {
    "table_objects_min": (0, [(pack_changes, "CHANGES_OBJECTS_MIN")]),
    "table_commits_min": (
        1,
        [(table_selection, "_COMMITS_MIN"), (table_selection, "_MANY_COMMITS")],
    ),
    "anchor_ranks": (4, [(pack_changes, "_ANCHOR_RANKS")]),
    "whole_objects_min": (1, [(closed_pack, "_OBJECTS_MIN")]),
    "whole_share_min": (0, [(closed_pack, "_SHARE_MIN"), (closed_pack, "_WANTED_MIN")]),
    "slice_bytes_max": (300, [(copier, "_SLICE_BYTES_MAX")]),
    "reference_bytes_min": (0, [(pack_output, "_REFERENCE_BYTES_MIN")]),
    "hashed_bytes_max": (0, [(pack_output, "_HASHED_BYTES_MAX")]),
    "delta_bytes_min": (
        1,
        [
            (delta_plan, "DELTA_ENTRY_BYTES_MIN"),
            (encoder, "DELTA_ENTRY_BYTES_MIN"),
            (encoder, "FIRST_FLIGHT_BYTES"),
            (delta_plan, "FIRST_FLIGHT_BYTES"),
        ],
    ),
}

TINY = {name: value for name, (value, _) in _THRESHOLDS.items()}


def set_thresholds(monkeypatch, **values):
    """Sets the named thresholds. Pass `**TINY` to lower them all."""
    for name, value in values.items():
        for module, constant in _THRESHOLDS[name][1]:
            monkeypatch.setattr(module, constant, value)
