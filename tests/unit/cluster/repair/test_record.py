"""The record of damage tolerates a bad block and a full disk, and hides no other error."""

import errno
from pathlib import Path
from unittest import mock

import pytest

from quorepo.cluster.repair import record
from quorepo.cluster.state.generations import current_generation, refuse_out_of_service
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import DamagedState


@pytest.fixture
def layout(tmp_path):
    return GroupLayout(tmp_path, 1)


def test_damage_record_on_a_bad_block_counts_as_empty(layout):
    with mock.patch.object(Path, "read_bytes", side_effect=OSError(errno.EIO, "")):
        assert record.read_record(layout) == record.DamageRecord()


def test_permission_error_on_the_damage_record_is_raised(layout):
    """An outvoted state would serve again."""
    denied = mock.patch.object(Path, "read_bytes", side_effect=OSError(errno.EACCES, ""))
    with denied, pytest.raises(PermissionError):
        record.read_record(layout)


def test_eio_while_saving_the_damage_record_is_raised_and_not_taken_for_a_full_disk(layout):
    failing = mock.patch.object(record, "write_durably", side_effect=OSError(errno.EIO, "bad"))
    with failing, pytest.raises(OSError, match="bad"):
        record.save_record(layout, record.DamageRecord())


def test_state_can_be_marked_out_of_service_even_on_a_disk_without_free_inodes(layout):
    layout.state_dir.mkdir(parents=True)
    layout.state_name.write_text("state.1.sqlite3\n")

    with mock.patch.object(Path, "touch", side_effect=OSError(errno.ENOSPC, "")):
        record.set_in_service(layout, False)
    with pytest.raises(DamagedState):
        refuse_out_of_service(layout)

    record.set_in_service(layout, True)
    refuse_out_of_service(layout)
    assert current_generation(layout) == 1


def test_eio_while_marking_a_state_out_of_service_is_raised(layout):
    failing = mock.patch.object(Path, "touch", side_effect=OSError(errno.EIO, "bad"))
    with failing, pytest.raises(OSError, match="bad"):
        record.set_in_service(layout, False)
