"""After `--accept-state`, an operator who follows the manual has whole repositories again."""

import json
import random
import shutil
from datetime import UTC, datetime

import pytest
from support.demo import Demo
from support.git import git, refs_of
from support.git_lfs import LfsTree
from support.nodes.damaged_states import DIRECTORY, STORAGE, state_of, stop, wait_until_ready
from support.nodes.replicas import repository_id_of
from support.state.damage import pages_by_name, zero_page

pytestmark = [pytest.mark.system, pytest.mark.damages_state, pytest.mark.slow]


def lose_and_accept(demo, *tables):
    """Zeroes these tables of a stopped node, accepts its states, and starts it."""
    for group, table in tables:
        state = state_of(demo, "n1", group)
        for number in pages_by_name(state)[table]:
            zero_page(state, number)

    options = "--config", demo.nodes["n1"].argv[-1], "--accept-state", "--accept-lost-access"
    told = demo.cli("node", "clear-disk-error", *options, "--yes").stderr
    assert all(f"table {table}" in told for _, table in tables)
    demo.restart("n1")
    wait_until_ready(demo, "n1")


def test_repositories_work_after_the_operator_accepts_a_database_with_lost_tables(tmp_path):
    rng = random.Random(1)
    old, new = rng.randbytes(1000), rng.randbytes(1000)
    work = LfsTree(tmp_path / "work")

    with Demo(tmp_path / "demo", nodes=1) as demo:
        url = demo.url("n1", "team/app")
        # The first pack is too large to travel in the log.
        for files in ({"large": rng.randbytes(300_000), "file.bin": old}, {"file.bin": new}):
            work.commit("change", files)
            work.git("push", "--quiet", url, "main")
        demo.cli("repo", "fork", "team/app", "team/fork")
        ids = {path: repository_id_of(demo, path) for path in ("team/app", "team/fork")}
        refs = refs_of(url)

        stop(demo, "n1")
        lose_and_accept(demo, (STORAGE, "packs"), (STORAGE, "lfs_files"), (DIRECTORY, "paths"))

        listed = json.loads(demo.cli("repo", "list", "-o", "json").stdout)
        found = {one["repository_id"]: one["path"] for one in listed}
        for path, key in ids.items():
            assert found[key].startswith("lost-and-found/")
            demo.cli("repo", "rename", found[key], path)
            mirror = tmp_path / key
            git("clone", "--quiet", "--mirror", demo.url("n1", path), str(mirror))
            git(f"--git-dir={mirror}", "fsck", "--full", "--strict")
            assert refs_of(demo.url("n1", path)) == refs

        # No clone has the LFS files any more.
        objects = work.path / ".git/lfs/objects"
        shutil.rmtree(objects)
        for file in demo.nodes["n1"].data_dir.glob("before-accept/*/groups/1/lfs/??/*"):
            folder = objects / file.name[:2] / file.name[2:4]
            folder.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, folder)
        work.git("lfs", "push", "--all", url)

        clone = LfsTree(tmp_path / "clone", url=url)
        assert (clone.path / "file.bin").read_bytes() == new
        commit = clone.commit("after", {"other.bin": b"other"})
        clone.git("push", "--quiet", "origin", "main")
        clone.git("checkout", "--quiet", "main~2")
        assert (clone.path / "file.bin").read_bytes() == old
        assert refs_of(url)["refs/heads/main"] == commit
        demo.cli("cluster", "verify")


def test_restoring_a_repository_with_missing_objects_is_refused_but_an_earlier_time_works(
    tmp_path, work
):
    archive = f"file://{tmp_path}/archive"
    with Demo(tmp_path / "demo", f"--set=backup.url={archive}", nodes=1) as demo:
        url = demo.url("n1", "app")
        for content in (random.Random(1).randbytes(300_000), "small"):
            commit = work.commit("change", {"file": content})
            work.git("push", "--quiet", url, "main")
        before_loss = datetime.now(UTC).isoformat()
        demo.cli("backup", "now")

        stop(demo, "n1")
        packs = demo.nodes["n1"].data_dir.glob("groups/1/repositories/**/*.pack")
        max(packs, key=lambda pack: pack.stat().st_size).unlink()
        lose_and_accept(demo, (STORAGE, "packs"))
        demo.cli("backup", "now", "--base")

        restore = "restore", "--from", archive, "--yes"
        for selection in (("--repository", "app"), ("--below", "app", "--at", before_loss)):
            refused = demo.cli(*restore, *selection, check=False)
            assert refused.returncode == 1, refused.stdout + refused.stderr
            assert "has lost objects" in refused.stderr

        demo.cli(*restore, "--repository", "app", "--as", "copy", "--at", before_loss)
        demo.cli("repo", "rename", "app", "broken")
        demo.cli("repo", "rename", "copy", "app")
        git("clone", "--quiet", url, str(tmp_path / "clone"))
        git("-C", str(tmp_path / "clone"), "fsck", "--full")
        assert refs_of(url)["refs/heads/main"] == commit
