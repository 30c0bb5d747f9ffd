"""Real nodes on restored data directories, with real git."""

import contextlib
import datetime
import subprocess
import sys

import pytest
from support.demo import Demo, free_base_port
from support.demo_access import PATH, git_status, new_user, push_app
from support.git import WorkTree, clone, git, refs_in, refs_of
from support.lost_cluster import LostCluster, NewNode, contents
from support.waiting import eventually

pytestmark = pytest.mark.system

QUOREPO = [sys.executable, "-m", "quorepo"]


def test_the_rehearsal(tmp_path):
    archive = tmp_path / "archive"
    backup = ["--set", f'backup.url="{archive.as_uri()}"']
    with Demo(tmp_path / "old", *backup, nodes=1) as old:
        push_app(old, tmp_path / "work")
        kept, gone = new_user(old), new_user(old)
        refs = refs_of(old.url("n1", PATH))
        moment = datetime.datetime.now(datetime.UTC).isoformat()
        old.cli("repo", "delete", PATH, "--yes")
        old.cli("user", "disable", gone.user)
        old.cli("backup", "now")
    before, restore = contents(archive), ["--restore-from", str(archive), "--at", moment]

    port = ["--base-port", str(free_base_port(3))]
    fencing = [*QUOREPO, "demo", "--ephemeral", *port, *restore, *backup]
    refused = subprocess.run(fencing, capture_output=True, text=True, timeout=120, check=False)
    assert "would supersede" in refused.stderr

    with Demo(tmp_path / "new", *restore) as new:
        for group in new.status()["groups"]:
            assert sorted(one["role"] for one in group["replicas"]) == ["leader", "voter", "voter"]
        assert refs_of(new.url("n2", PATH)) == refs
        git("fsck", cwd=clone(new.url("n3", PATH), tmp_path / "clone"))
        assert [git_status(new, "n2", user.token) for user in (kept, gone)] == [200, 401]
        work = WorkTree(tmp_path / "more", "more")
        work.commit("after the restore")
        work.git("push", "-q", new.url("n2", PATH), "more")
        eventually(
            lambda: new.cli("cluster", "health", check=False).returncode == 0,
            timeout_s=60,
            what="health",
        )
    assert contents(archive) == before


def test_an_empty_cluster_takes_a_repository_of_many_parts_and_the_archive(tmp_path):
    with contextlib.closing(LostCluster(tmp_path)) as lost:
        head = lost.create_with_commits("app", 120)
        lost.save()
    settings = [
        "limits.open_packs_max=16",
        "storage.packs_max=4",
        "storage.consolidation_interval_s=0.2",
    ]
    with Demo(tmp_path / "demo", *(f"--set={one}" for one in settings), nodes=1) as demo:
        demo.kill("n1")
        backup = {"QUOREPO_BACKUP__URL": lost.root.as_uri()}
        config = demo.directory / "config/n1.toml"
        restore = ["restore", "--from", str(lost.root), "--config", str(config), "--yes"]
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(*next(iter(backup.items())))
            demo.cli(*restore)

        def packs():
            return len(list(demo.directory.glob("n1/groups/1/repositories/*/objects/pack/*.pack")))

        assert 4 < packs() <= 16
        demo.restart("n1", **backup)
        eventually(
            lambda: demo.cli("backup", "now", check=False).returncode == 0,
            timeout_s=60,
            what="a base",
        )
        cloned = clone(demo.url("n1", "app"), tmp_path / "clone")
        assert refs_in(cloned)["refs/heads/main"] == head
        eventually(lambda: packs() <= 4, timeout_s=60, what="consolidation")
    report = NewNode(tmp_path / "third", lost.root).restore("--dry-run")
    assert (report["timeline"], report["refs"]) == (2, {"app": {"refs/heads/main": head}})
