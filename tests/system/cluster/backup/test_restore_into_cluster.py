"""A repository comes back from the archive into three running nodes."""

import json
import os
from datetime import UTC, datetime

import pytest
from support.demo import Demo
from support.git import refs_of
from support.git_lfs import LfsTree
from support.waiting import eventually

pytestmark = pytest.mark.system

PATH = "team/app"


def test_point_in_time_restore_works_after_a_consolidation_and_a_prune(tmp_path):
    work = LfsTree(tmp_path / "work")
    archive = (tmp_path / "archive").as_uri()
    options = f"--set=backup.url={archive}", "--set=storage.sweep_interval_s=1"
    with Demo(tmp_path / "demo", *options) as demo:
        url = demo.url("n1", PATH)
        for content in ("small", os.urandom(200_000), "small again"):
            work.commit("change", {"file": content, "file.bin": content})
            work.git("push", url, "main")
        demo.cli("repo", "optimize", PATH)
        demo.cli("backup", "now")
        then, at = refs_of(url), datetime.now(UTC).isoformat()
        work.git("push", "--force", url, "main~2:main")
        work.git("push", url, "main~2:refs/heads/later")
        demo.cli("repo", "prune", PATH, "--grace", "0")
        demo.cli("backup", "now")
        now = refs_of(url)

        restore = "restore", "--from", archive, "--repository", PATH, "--yes"
        demo.cli(*restore, "--at", at, "--as", "team/old")
        demo.cli(*restore, "--as", "team/pruned")
        assert refs_of(url) == now
        assert json.loads(demo.cli(*restore, "--at", at, "-o", "json").stdout)["fetch_bytes"]
        for path, refs in (("team/old", then), ("team/pruned", now), (PATH, then)):
            assert refs_of(demo.url("n2", path)) == refs
            cloned = LfsTree(tmp_path / path, url=demo.url("n3", path))
            cloned.git("lfs", "fetch", "--all")
            assert (cloned.path / "file.bin").read_bytes() == (cloned.path / "file").read_bytes()

        # A purge that is the log's last entry frees the disks too, and binds restores.
        demo.cli("repo", "delete", PATH, "--yes")
        purged = json.loads(demo.cli("repo", "purge", PATH, "--yes", "-o", "json").stdout)
        folders = f"n?/groups/1/re*/{purged['repository_id']}.git"
        eventually(lambda: not any(demo.directory.glob(folders)), timeout_s=120, what="the sweep")
        assert "purged" in demo.cli(*restore, "--at", at, check=False).stderr
        demo.cli("cluster", "verify")
