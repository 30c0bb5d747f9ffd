"""The spare space and SQLite's errors, on real file systems that another program has filled."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.nodes.small_disks import can_mount, namespace

from quorepo.cluster.state.reader import StateReader
from quorepo.cluster.state.store import StateStore
from quorepo.storage.disk.disk_space import DiskReserve, reclaim_space, register_spare_space
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.errors import FatalError

pytestmark = pytest.mark.skipif(not can_mount(), reason="no mount namespaces here")

MIB = 1024 * 1024
TMPFS = "mount -t tmpfs -o size=4m,nr_inodes=500 none disk"
BTRFS = "truncate -s 160M image; mkfs.btrfs -q image; mount -o loop image disk"


def run_on(mount, folder, function, *arguments):
    """Runs a function of this file in a process whose working directory is a new file system."""
    script = f'mkdir disk; {mount}; cd disk; exec "$@"'
    command = [sys.executable, __file__, function.__name__, *arguments]
    done = subprocess.run(
        [*namespace(), "sh", "-ec", script, "sh", *command],
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[3])},
        cwd=folder, capture_output=True, text=True,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr


def use_up(what):
    if what == "bytes":
        script = "for round in 1 2 3; do cat /dev/zero >>other 2>/dev/null; sync -f .; done"
        subprocess.run(["sh", "-c", script], check=True)
        return
    with contextlib.suppress(OSError):
        for number in range(500):
            Path(f"other-{number}").touch()


def open_the_state(lacking):
    layout = GroupLayout(Path.cwd(), 1)
    layout.create()
    StateStore.open(layout).close()
    use_up(lacking)

    with pytest.raises(FatalError, match="the disk is full") as of_writer:
        StateStore.open(layout)
    with pytest.raises(FatalError, match="the disk is full") as of_reader:
        StateReader(layout).applied_index()
    assert of_writer.value.exit_code == of_reader.value.exit_code == FatalError.EXIT_NO_SPACE


@pytest.mark.parametrize("lacking", ["bytes", "inodes"])
def test_start_on_a_full_disk_reports_a_full_disk(tmp_path, lacking):
    run_on(TMPFS, tmp_path, open_the_state, lacking)


def write_repeatedly():
    spare = Path("spare-room")
    with spare.open("wb") as file:  # as 0.11.0 left it
        os.posix_fallocate(file.fileno(), 0, 8 * MIB)
    register_spare_space(Path.cwd())
    DiskReserve(Path.cwd(), 32 * MIB).renew_spare()

    for number in range(5):
        use_up("bytes")
        write_with_spare(Path(f"essential-{number}"))
    assert 6 * MIB < spare.stat().st_size < 8 * MIB


def write_with_spare(path):
    while True:
        try:
            return path.write_bytes(os.urandom(20_000))
        except OSError as error:
            if not reclaim_space(error):
                raise


@pytest.mark.slow
def test_on_btrfs_a_small_write_takes_only_a_little_of_the_spare_space(tmp_path):
    trial = [*namespace(), "sh", "-ec", f"mkdir -p trial/disk; cd trial; {BTRFS}"]
    if subprocess.run(trial, cwd=tmp_path, capture_output=True).returncode:
        pytest.skip("needs root, loop devices, btrfs-progs and a kernel with btrfs")
    run_on(BTRFS, tmp_path, write_repeatedly)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
