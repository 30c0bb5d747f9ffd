"""Which callers are the disk that this node knows: what proves a copy, and what must not."""

import asyncio
import dataclasses
import errno
import os
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest
from support.peer_nodes import wait_until

from quorepo.cluster.disk.boots import FORMER_MAX, Boot, begin_boot
from quorepo.cluster.peer import known_disks as known
from quorepo.cluster.peer.known_disks import KnownDisks
from quorepo.cluster.raft.promises import Promised
from quorepo.internal.v1 import peer_pb2
from quorepo.storage.disk.layout import write_durably
from quorepo.storage.errors import FatalError

REPLICA = "n3@d1"
ADDRESS = "127.0.0.1:1"


@dataclasses.dataclass
class Surroundings:
    """What the engine heard, and who answers where."""

    heard: dict[int, Promised] = dataclasses.field(default_factory=dict)
    answers: dict[str, bytes] = dataclasses.field(default_factory=dict)

    async def promises(self, replica_id: str) -> Mapping[int, Promised]:
        return self.heard

    async def answers_as(self, replica_id: str, address: str) -> bytes:
        return self.answers.get(address, b"")


class Peer:
    """The node that judges; `restart` is its own end and start."""

    def __init__(self, folder: Path) -> None:
        self.around = Surroundings()
        self._path = folder / "known-disks.json"
        self.restart()

    def restart(self) -> None:
        self.around.heard = {}
        self.disks = KnownDisks(self._path, self.around.promises, self.around.answers_as)

    async def hear(
        self, boot: Boot, *, term: int = 0, last: int = 0, here: bool = False,
        address: str = ADDRESS,
    ) -> str:  # fmt: skip
        """Empty when the caller is let in, "later" when it has to wait, else why it is refused."""
        record = boot.message()
        record.groups.add(group=1, term=term, last_index=last)
        first = peer_pb2.RaftFrame(from_replica=REPLICA, from_address=address, boot=record)
        verdict = await self.disks.check_boot(first, another_is_here=here)
        assert verdict.passes_soon == ("still connected" in verdict.problem)
        return verdict.wrong or ("later" if verdict.problem else "")


@pytest.fixture
def peer(tmp_path: Path) -> Peer:
    return Peer(tmp_path)


def start(disk: Path) -> Boot:
    disk.mkdir(exist_ok=True)
    return begin_boot(disk, REPLICA)


def copied(disk: Path, name: str) -> Path:
    copy = disk.with_name(name)
    copy.mkdir()
    (copy / "boots.json").write_bytes((disk / "boots.json").read_bytes())
    return copy


async def test_restarted_peer_is_admitted_even_if_some_of_its_starts_were_missed(
    peer: Peer, tmp_path: Path
) -> None:
    for heard in (True, True, False, False, True):
        boot = start(tmp_path / "disk")
        if heard:
            assert await peer.hear(boot) == ""
            assert await peer.hear(boot) == ""  # its stream broke and came again
            peer.restart()
            assert await peer.hear(boot) == ""


async def test_stale_copy_of_a_disk_is_refused_and_the_original_is_admitted(
    peer: Peer, tmp_path: Path
) -> None:
    await peer.hear(start(tmp_path / "disk"))
    copy = copied(tmp_path / "disk", "copy")
    await peer.hear(start(tmp_path / "disk"))
    peer.restart()
    assert await peer.hear(start(copy)) == "older-start"
    assert await peer.hear(start(copy)) == "other-history"
    assert await peer.hear(start(tmp_path / "disk")) == ""


async def test_original_disk_is_refused_once_its_copy_was_admitted(
    peer: Peer, tmp_path: Path
) -> None:
    original = start(tmp_path / "disk")
    await peer.hear(original)
    copy = copied(tmp_path / "disk", "copy")
    assert await peer.hear(start(copy)) == ""
    assert await peer.hear(original) == "older-start"
    assert await peer.hear(start(tmp_path / "disk")) == "older-start"
    assert await peer.hear(start(tmp_path / "disk")) == "other-history"


async def test_copy_of_a_disk_is_refused_while_the_original_is_running(
    peer: Peer, tmp_path: Path
) -> None:
    original = start(tmp_path / "disk")
    await peer.hear(original)
    copy = start(copied(tmp_path / "disk", "copy"))
    assert await peer.hear(copy, here=True) == "later"  # it may be about to be given up
    peer.around.answers[ADDRESS] = original.nonce
    assert await peer.hear(copy, here=True) == "runs-twice"
    assert await peer.hear(copy, address="127.0.0.1:2") == "runs-twice"
    assert await peer.hear(original) == ""


async def test_restarted_peer_is_admitted_only_after_its_old_stream_has_ended(
    peer: Peer, tmp_path: Path
) -> None:
    await peer.hear(start(tmp_path / "disk"))
    again = start(tmp_path / "disk")
    peer.around.answers[ADDRESS] = again.nonce
    assert await peer.hear(again, here=True) == "later"
    assert await peer.hear(again) == ""


async def test_peer_whose_disk_lost_acknowledged_entries_or_terms_is_refused(
    peer: Peer, tmp_path: Path
) -> None:
    await peer.hear(start(tmp_path / "disk"))
    peer.around.heard = {1: Promised(term=4, acked=(4, 100), committed=90)}
    await peer.disks.save_promises()
    peer.restart()
    boot = start(tmp_path / "disk")
    assert await peer.hear(boot, term=3, last=100) == "forgotten"  # the vote file went back
    assert await peer.hear(boot, term=4, last=99) == "forgotten"  # still in the leader's term
    assert await peer.hear(boot, term=5, last=89) == "forgotten"  # committed
    # In a later term a leader may have removed what was never committed.
    assert await peer.hear(boot, term=5, last=90) == ""


@pytest.fixture
def full_disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[pytest.MonkeyPatch]:
    """Nothing can be written before it is undone."""

    def write(path: Path, data: bytes) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr(known, "write_durably", write)
        yield patch


async def test_peer_must_retry_while_a_full_disk_prevents_recording_its_start(
    peer: Peer, tmp_path: Path, full_disk: pytest.MonkeyPatch
) -> None:
    first, again = start(tmp_path / "disk"), start(tmp_path / "disk")
    assert await peer.hear(first) == "later"
    assert await peer.hear(first) == "later", "it is not known yet"
    full_disk.undo()
    assert await peer.hear(first) == ""
    peer.restart()
    assert await peer.hear(again) == ""
    assert await peer.hear(first) == "older-start"


async def test_saving_the_peers_acknowledgements_is_retried_after_enospc(
    peer: Peer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await peer.hear(start(tmp_path / "disk"))
    peer.around.heard = {1: Promised(term=4, acked=(4, 100), committed=90)}
    monkeypatch.setattr(known, "_SAVE_INTERVAL_S", 0.001)
    saves = 0

    def write(path: Path, data: bytes) -> None:
        nonlocal saves
        saves += 1
        if saves < 4:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        write_durably(path, data)

    monkeypatch.setattr(known, "write_durably", write)
    keeping = asyncio.create_task(peer.disks.save_periodically())
    await wait_until(lambda: saves >= 4 or keeping.done())
    assert not keeping.done(), "its end is that of the process"
    keeping.cancel()
    await asyncio.gather(keeping, return_exceptions=True)
    assert [record.message for record in caplog.records] == [
        "cannot save what the peers have acknowledged, will retry"
    ]
    await peer.disks.save_promises()
    peer.restart()
    assert await peer.hear(start(tmp_path / "disk"), term=3, last=100) == "forgotten"


async def test_raft_stream_must_identify_the_peers_process_start_but_a_join_request_need_not(
    peer: Peer, tmp_path: Path
) -> None:
    assert await peer.hear(Boot(0, b"")) == "later"
    await peer.hear(start(tmp_path / "disk"))
    assert peer.disks.is_last_start(REPLICA, peer_pb2.BootRecord())


async def test_peer_is_admitted_after_more_missed_starts_than_its_boot_record_holds(
    peer: Peer, tmp_path: Path
) -> None:
    boot = start(tmp_path / "disk")
    await peer.hear(boot)
    for _ in range(FORMER_MAX + 2):
        boot = start(tmp_path / "disk")
    assert len(boot.former) == FORMER_MAX
    assert await peer.hear(boot) == ""


@pytest.mark.parametrize("content", ["", "[]", '{"format_version": 1, "disks": {"n1@d": {}}}'])
async def test_damaged_known_disks_file_is_reset_with_a_warning(
    tmp_path: Path, content: str, caplog
) -> None:
    (tmp_path / "known-disks.json").write_text(content)
    assert await Peer(tmp_path).hear(start(tmp_path / "disk")) == ""
    assert "check this node's disk" in caplog.text


@pytest.mark.parametrize("damage", [Path.unlink, lambda file: file.write_text("[")])
async def test_running_node_rewrites_a_damaged_known_disks_file(
    peer, tmp_path, damage, caplog
) -> None:
    older = start(tmp_path / "disk")
    await peer.hear(start(tmp_path / "disk"))
    await peer.disks.save_promises()
    assert "check this node's disk" not in caplog.text

    damage(tmp_path / "known-disks.json")
    await peer.disks.save_promises()  # a follower hears no new promises
    assert "check this node's disk" in caplog.text

    peer.restart()
    assert await peer.hear(older) == "older-start"


async def test_cancelled_save_of_the_known_disks_file_is_not_mistaken_for_damage(
    peer, tmp_path, monkeypatch, caplog
):
    await peer.hear(start(tmp_path / "disk"))
    is_written, may_return = threading.Event(), threading.Event()

    def write(*arguments):
        write_durably(*arguments)
        is_written.set()
        may_return.wait(60)

    monkeypatch.setattr(known, "write_durably", write)
    hearing = asyncio.create_task(peer.hear(start(tmp_path / "disk")))
    await asyncio.to_thread(is_written.wait, 60)
    hearing.cancel()
    await asyncio.wait([hearing])
    may_return.set()

    await peer.disks.save_promises()
    assert "check this node's disk" not in caplog.text


async def test_no_corrupt_byte_in_the_known_disks_file_gets_a_good_peer_refused(
    tmp_path: Path,
) -> None:
    boot = start(tmp_path / "disk")
    await Peer(tmp_path).hear(boot)
    file = tmp_path / "known-disks.json"
    sound = file.read_bytes()
    for at, byte in enumerate(sound):
        file.write_bytes(sound[:at] + bytes([byte ^ 2]) + sound[at + 1 :])
        assert await Peer(tmp_path).hear(boot) == "", file.read_bytes()


def test_boot_record_of_another_replica_in_the_data_directory_is_fatal(tmp_path: Path) -> None:
    begin_boot(tmp_path, "n1@other")
    with pytest.raises(FatalError, match="nothing was changed"):
        begin_boot(tmp_path, REPLICA)
