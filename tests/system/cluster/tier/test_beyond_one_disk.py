"""Automatic eviction on disks that are really full; see `chaos.beyond_one_disk`."""

import pytest
from chaos import beyond_one_disk
from support.nodes.small_disks import can_mount

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(not can_mount(), reason="no mount namespaces here (unshare --mount)"),
]


@pytest.mark.slow
@pytest.mark.timeout(3000)
# Writes that run together can use up a reserve of 5 MiB. The core then ends, and starts again.
@pytest.mark.expects_traceback(r"applying to the state .* No space left on device")
@pytest.mark.parametrize("store", beyond_one_disk.STORES)
def test_data_ten_times_the_disk_size_survives_kills_and_a_failing_store(tmp_path, store):
    beyond_one_disk.work(tmp_path, store, seed=1, disk_mib=56)
