"""The archiver stores and heals by itself, on real nodes."""

import os
import shutil

import grpc
import pytest
from support.demo import Demo
from support.git import clone, git
from support.lfs_http import lfs_at
from support.waiting import eventually

from quorepo.internal.v1 import core_pb2, core_pb2_grpc

pytestmark = pytest.mark.system


def report_of(demo, name):
    with grpc.insecure_channel(f"unix:{demo.core_socket(name)}") as channel:
        request = core_pb2.CoreStatusRequest(this_node_only=True)
        return core_pb2_grpc.CoreStub(channel).GetStatus(request, timeout=10).tier.report


def pieces(tier):
    return [path for kind in ("packs", "lfs") for path in tier.glob(f"{kind}/*/*")]


def check_app(demo, name, folder):
    git("fsck", "--strict", cwd=clone(demo.url(name, "app"), folder))
    assert lfs_at(demo, name, "app").download(b"file") == b"file"


def test_pushes_work_in_a_tier_outage_up_to_the_backlog_limit_and_backup_refills_a_lost_tier(
    tmp_path, work
):
    tier = tmp_path / "tier"
    options = [f"--set={name}.url={(tmp_path / name).as_uri()}" for name in ("tier", "backup")]
    with Demo(tmp_path / "demo", *options, "--set=tier.backlog_bytes_max=15000", nodes=1) as demo:
        demo.cli("tier", "enable", "--yes")

        def push():
            return work.git("push", demo.url("n1", "app"), "main", check=False)

        tier.rename(tmp_path / "away")
        for number, is_refused in enumerate((False, False, True)):
            work.commit(f"{number}", {"file": os.urandom(10_000)})
            assert ("tier.backlog_bytes_max" in push().stderr) == is_refused
        eventually(lambda: report_of(demo, "n1").problems, what="the problem")
        (tmp_path / "away").rename(tier)
        eventually(lambda: report_of(demo, "n1").stored_ms, what="the upload")
        assert push().returncode == 0

        lfs_at(demo, "n1", "app").upload(b"file")
        demo.cli("tier", "evict", "app", "--yes")
        shutil.rmtree(tier)
        tier.mkdir()
        assert demo.cli("tier", "refill", check=False).returncode  # nobody has confirmed
        demo.cli("tier", "refill", "--yes")
        # Two checks may share the work: one after the id is back, and one in the new epoch.
        eventually(lambda: len(list(tier.glob("[pl]*/*/*.0.0"))) == 4, what="the refill")
        assert not list(demo.nodes["n1"].data_dir.rglob("*.pack"))
        (tmp_path / "backup").rename(tmp_path / "away")
        check_app(demo, "n1", tmp_path / "clone")


@pytest.mark.slow
def test_files_lost_from_the_tier_are_uploaded_again_from_any_node_that_has_them(tmp_path, work):
    tier = tmp_path / "tier"
    with Demo(tmp_path / "demo", f"--set=tier.url={tier.as_uri()}") as demo:
        work.commit("first", {"file": os.urandom(100_000)})
        work.git("push", demo.url("n1", "app"), "main")
        lfs_at(demo, "n1", "app").upload(b"file")
        demo.cli("tier", "enable", "--yes")
        leader = demo.leader(1)
        warm, cold = (name for name in demo.nodes if name != leader)
        eventually(lambda: report_of(demo, leader).stored_ms, what="the upload")

        def lose_all():
            assert len(pieces(tier)) == 2
            for path in pieces(tier):
                path.unlink()

        lose_all()
        demo.cli("tier", "evict", "app", "--yes")
        check_app(demo, warm, tmp_path / "after the eviction")

        def healings():
            """Each is logged after its copy was read back, so none is under way then."""
            return (
                (demo.directory / f"logs/{cold}.log")
                .read_text()
                .count("repaired a file in the tier")
            )

        lose_all()
        before = healings()
        check_app(demo, cold, tmp_path / "from a peer")
        eventually(lambda: healings() == before + 2, what="the healing by a load")

        lose_all()
        demo.cli("tier", "refill", "--yes")
        eventually(lambda: report_of(demo, leader).check.healed_files == 2, what="the check")

        demo.cli("tier", "evict", "app", "--yes")
        lose_all()
        demo.kill(leader)
        successor = eventually(lambda: {demo.leader(1, warm)} - {leader}, what="a leader").pop()
        eventually(lambda: report_of(demo, successor).check.lost_files == 2, what="the loss")
