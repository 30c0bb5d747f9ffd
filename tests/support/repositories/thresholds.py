"""Changes the pack builder's size thresholds, so that tiny histories take the paths of large ones.

No other test module names these private constants.
"""

from quorepo.storage.git.builder import (
    delta_plan,
    pack_output,
    pack_part,
    pack_splice,
    pack_writer,
    part_copy,
    whole_pack,
)
from quorepo.storage.git.tables import pack_changes

# By name: a value for tiny histories, and the constants that take it.
_THRESHOLDS = {
    "table_objects_min": (0, [(pack_changes, "CHANGES_OBJECTS_MIN")]),
    "table_commits_min": (1, [(pack_part, "_COMMITS_MIN"), (pack_part, "_MANY_COMMITS")]),
    "anchor_ranks": (4, [(pack_changes, "_ANCHOR_RANKS")]),
    "whole_objects_min": (1, [(whole_pack, "_OBJECTS_MIN")]),
    "whole_share_min": (0, [(whole_pack, "_SHARE_MIN"), (whole_pack, "_WANTED_MIN")]),
    "block_entries": (2, [(pack_splice, "_BLOCK_ENTRIES")]),
    "slice_bytes_max": (300, [(part_copy, "_SLICE_BYTES_MAX")]),
    "reference_bytes_min": (0, [(pack_writer, "_REFERENCE_BYTES_MIN")]),
    "hashed_bytes_max": (0, [(pack_output, "_HASHED_BYTES_MAX")]),
    "delta_bytes_min": (
        1,
        [
            (delta_plan, "DELTA_ENTRY_BYTES_MIN"),
            (pack_writer, "DELTA_ENTRY_BYTES_MIN"),
            (pack_writer, "_FIRST_FLIGHT_BYTES"),
        ],
    ),
}

TINY = {name: value for name, (value, _) in _THRESHOLDS.items()}


def set_thresholds(monkeypatch, **values):
    """Sets the named thresholds. Pass `**TINY` to lower them all."""
    for name, value in values.items():
        for module, constant in _THRESHOLDS[name][1]:
            monkeypatch.setattr(module, constant, value)
