"""Real small disks without a tier free the packs that merges replaced."""

import os

import pytest
from support.demo import Demo
from support.git import clone
from support.nodes.small_disks import SmallDisks, can_mount
from support.waiting import eventually

pytestmark = pytest.mark.system

MIB = 1024**2
RESERVE = 8 * MIB


def push(demo, work, size_bytes, check=True):
    work.commit("more", {"file": os.urandom(size_bytes)})
    return work.git("push", demo.url("n1", "app"), "main", check=check)


def retired(data_dir):
    return len(list(data_dir.glob("groups/1/retired/packs/*.pack")))


@pytest.mark.skipif(not can_mount(), reason="no mount namespaces here (unshare --mount)")
def test_merged_packs_are_freed_before_a_push_is_refused_for_disk_space(tmp_path, work):
    settings = [f"storage.reserve_bytes={RESERVE}", "storage.consolidate=false"]
    settings += [f"backup.url={(tmp_path / 'backup').as_uri()}"]
    options = [f"--set={one}" for one in settings]
    work.git("config", "core.compression", "0")  # random bytes do not compress, and have no deltas
    work.git("config", "pack.window", "0")
    with SmallDisks(tmp_path / "demo", *options, size_bytes=80 * MIB) as demo:
        demo.kill("n3")
        demo.leader(1, "n1")
        for _ in range(2):
            push(demo, work, 8 * MIB)
        demo.cli("repo", "optimize", "app")
        for name in ("n1", "n2"):
            demo.fill(name, RESERVE + 18 * MIB)  # not short yet, but too little for the next push
        eventually(lambda: retired(demo.disk("n1")) == retired(demo.disk("n2")) == 2)
        push(demo, work, 24 * MIB)
        assert retired(demo.disk("n1")) == retired(demo.disk("n2")) == 0
        assert 'swept_files_total{kind="merged pack"} 4' in demo.metrics("n1")

        demo.restart("n3")
        demo.wait_until_whole()
        clone(demo.url("n3", "app"), tmp_path / "clone")  # also runs git fsck
        demo.cli("backup", "now")
        demo.cli("backup", "verify", "--all")
        assert "gap" not in demo.cli("backup", "status").stdout


def test_low_disk_space_deletes_packs_replaced_by_a_merge_unless_storage_sweep_is_false(
    tmp_path, work
):
    with Demo(tmp_path / "demo", nodes=1) as demo:
        data_dir, short = demo.nodes["n1"].data_dir, {"QUOREPO_STORAGE__RESERVE_BYTES": str(2**60)}
        for _ in range(2):
            push(demo, work, 100)
        demo.cli("repo", "optimize", "app")
        demo.kill("n1")
        demo.restart("n1", **short, QUOREPO_STORAGE__SWEEP="false")
        eventually(lambda: "storage.reserve_bytes" in push(demo, work, 100, check=False).stderr)
        assert retired(data_dir) == 2
        demo.kill("n1")
        demo.restart("n1", **short)
        eventually(lambda: retired(data_dir) == 0)
