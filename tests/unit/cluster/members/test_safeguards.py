"""What a core learns, remembers and forgets of its members' hidden refs and retentions."""

import asyncio
from unittest import mock

import pytest

from quorepo.cluster.members import safeguards
from quorepo.cluster.members.safeguards import FILE_NAME, SafeguardWatch, read_safeguards
from quorepo.internal.v1.archive_pb2 import Safeguards
from quorepo.internal.v1.core_pb2 import CoreStatus

STRICT = Safeguards(hidden_refs=["refs/internal"], retired_retention_s=365)
LAX = Safeguards(retired_retention_s=14)


def start(folder, node, own=LAX, *, is_new_disk=False):
    (folder / node).mkdir(exist_ok=True)
    return SafeguardWatch(folder / node, node, own, is_new_disk=is_new_disk)


def status_of(watch):
    status = CoreStatus(node=watch._node)
    watch.describe(status)
    return status


async def test_node_on_a_new_disk_disables_sweeps_until_a_member_reports_its_safety_settings(
    tmp_path,
):
    new = start(tmp_path, "n2", is_new_disk=True)
    assert read_safeguards(tmp_path / "n2").incomplete
    await new.record_statuses(["n1"], [])
    assert new.in_force().never_sweeps
    assert start(tmp_path, "n2").known.incomplete

    await new.record_statuses(["n1"], [status_of(start(tmp_path, "n1", STRICT))])
    assert new.in_force() == STRICT
    assert not read_safeguards(tmp_path / "n2").incomplete


@pytest.mark.parametrize(("others", "incomplete"), [("n1 n2 n3 n5", True), ("n1 n5", False)])
async def test_new_disk_trusts_the_safety_settings_of_other_new_disks_only_if_they_are_a_majority(
    tmp_path, others, incomplete
):
    """Nodes that are added together must hear an old one, but founders have only each other."""
    new = start(tmp_path, "n4", is_new_disk=True)
    await new.record_statuses(others.split(), [status_of(start(tmp_path, "n5", is_new_disk=True))])
    assert new.known.incomplete == incomplete


async def test_settings_of_a_down_member_apply_until_it_is_removed(tmp_path):
    await start(tmp_path, "n2").record_statuses(["n1"], [status_of(start(tmp_path, "n1", STRICT))])
    restarted, new = start(tmp_path, "n2"), start(tmp_path, "n3", is_new_disk=True)
    await restarted.record_statuses(["n1", "n3"], [])
    await new.record_statuses(["n1", "n2"], [status_of(restarted)])
    assert restarted.in_force() == new.in_force() == STRICT

    await new.record_statuses(["n2"], [status_of(restarted)])
    assert new.in_force() == LAX


async def test_safeguard_is_lifted_when_the_last_member_drops_the_setting(tmp_path):
    second, third = start(tmp_path, "n2"), start(tmp_path, "n3")
    for watch in (second, third):
        await watch.record_statuses(["n1"], [status_of(start(tmp_path, "n1", STRICT))])

    await second.record_statuses(["n1", "n3"], [status_of(start(tmp_path, "n1")), status_of(third)])
    await second.record_statuses(
        ["n1", "n3"], [status_of(third)]
    )  # which has not heard of the change
    assert second.in_force() == LAX


async def test_new_disk_does_not_wait_for_the_settings_of_a_previous_release_member(tmp_path):
    new = start(tmp_path, "n2", is_new_disk=True)
    await new.record_statuses(["n1"], [CoreStatus(node="n1")])
    assert new.in_force() == LAX


async def test_damaged_safeguards_file_means_unknown_settings_until_the_running_node_rewrites_it(
    tmp_path,
):
    watch = start(tmp_path, "n2")
    await watch.record_statuses(["n1"], [status_of(start(tmp_path, "n1", STRICT))])
    (tmp_path / "n2" / FILE_NAME).write_bytes(b"\xff" * 100)
    assert start(tmp_path, "n2").known.incomplete

    await watch.record_statuses(["n1"], [])
    assert start(tmp_path, "n2").in_force() == STRICT


async def test_new_disk_learns_all_safety_settings_from_one_member_that_knows_them_all(tmp_path):
    new = start(tmp_path, "n5", is_new_disk=True)
    await new.record_statuses(["n1", "n2", "n3", "n4"], [status_of(start(tmp_path, "n1", STRICT))])
    assert new.in_force() == STRICT


async def test_existing_disk_without_a_safeguards_file_uses_its_own_settings_without_waiting(
    tmp_path,
):
    old = start(tmp_path, "n2")
    assert read_safeguards(tmp_path / "n2") is None

    await old.record_statuses(["n1", "n3"], [])
    assert old.in_force() == LAX


async def test_members_are_polled_quickly_only_until_the_first_answer(tmp_path, monkeypatch):
    new, strict = start(tmp_path, "n2", is_new_disk=True), start(tmp_path, "n1", STRICT)
    others = mock.Mock(side_effect=[None, ["n1"], ["n1"], ["n1"], asyncio.CancelledError])
    ask = mock.AsyncMock(side_effect=[[], [status_of(strict)]])
    rounds = []

    async def next_tick(interval_s):
        rounds.append((interval_s < 1, ask.await_count, list(new.in_force().hidden_refs)))

    monkeypatch.setattr(safeguards, "next_tick", next_tick)
    with pytest.raises(asyncio.CancelledError):
        await new.run(others, ask, lambda: [status_of(start(tmp_path, "n1"))])

    assert rounds == [(True, 0, []), (True, 1, []), (False, 2, ["refs/internal"]), (False, 2, [])]


async def test_unchanged_settings_are_not_written_again(tmp_path, monkeypatch):
    watch, statuses = start(tmp_path, "n2"), [status_of(start(tmp_path, "n1", STRICT))]
    await watch.record_statuses(["n1"], statuses)

    monkeypatch.setattr(safeguards, "write_durably", write := mock.Mock())
    await watch.record_statuses(["n1"], statuses)
    write.assert_not_called()


async def test_settings_that_cannot_be_written_apply_and_warn_once(tmp_path, monkeypatch, caplog):
    watch, statuses = start(tmp_path, "n2"), [status_of(start(tmp_path, "n1", STRICT))]
    monkeypatch.setattr(safeguards, "write_durably", mock.Mock(side_effect=OSError("disk full")))

    for _ in range(2):
        await watch.record_statuses(["n1"], statuses)
    assert watch.in_force() == STRICT
    assert [record.levelname for record in caplog.records] == ["WARNING"]
