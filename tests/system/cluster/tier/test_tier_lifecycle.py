"""Expiry, export, recovery and restore of a real cluster whose files are all evicted."""

import json
import shutil
import subprocess
import sys

import pytest
from support.backup.lost_cluster import contents
from support.commands import run_quorepo
from support.demo import Demo, free_base_port
from support.git import clone, git
from support.lfs_http import lfs_at
from support.waiting import eventually

pytestmark = pytest.mark.system


def stores(folder):
    return [f"--set={name}.url={(folder / name).as_uri()}" for name in ("tier", "backup")]


def fill(demo, work, *paths):
    demo.cli("tier", "enable", "--yes")
    for path in paths:
        work.commit(path, {"name": path})
        work.git("push", demo.url("n1", path), "main")
        lfs_at(demo, "n1", path).upload(path.encode())
        demo.cli("tier", "evict", path, "--yes")


def check_app(demo, folder):
    git("fsck", "--strict", cwd=clone(demo.url("n1", "app"), folder))
    assert (folder / "name").read_text() == "app"
    assert lfs_at(demo, "n1", "app").download(b"app") == b"app"


def told(demo, *arguments):
    return json.loads(demo.cli(*arguments, "-o", "json").stdout)


def pieces(tier):
    return [path for kind in ("packs", "lfs") for path in tier.glob(f"{kind}/*/*")]


def check_export(demo, config, folder):
    data_dir = demo.nodes["n1"].data_dir
    before = contents(data_dir)
    run_quorepo("node", "export", *config, str(folder / "export"))
    git("fsck", "--strict", cwd=folder / "export/app.git")
    assert [one.read_bytes() for one in folder.glob("export/app.git/lfs/*/*/*/*")] == [b"app"]
    away = {
        f"QUOREPO_{name}__URL": (folder / "away" / name).as_uri() for name in ("TIER", "BACKUP")
    }
    failed = run_quorepo(
        "node", "export", *config, str(folder / "2"), environment=away, check=False
    )
    assert failed.returncode == 6
    assert "not whole: app" in failed.stdout
    assert "could not be loaded from the tier" in failed.stdout
    assert contents(data_dir) == before


def test_an_export_and_a_recovery_keep_cold_data_and_only_the_successor_expires(tmp_path, work):
    tier = tmp_path / "tier"
    with Demo(tmp_path / "demo", *stores(tmp_path), nodes=1) as demo:
        fill(demo, work, "app", "leaked")
        demo.cli("repo", "delete", "leaked", "--yes")
        assert told(demo, "tier", "expire", "--yes")["deleted"] == 0
        assert "quorepo tier expire" in demo.cli("repo", "purge", "leaked", "--yes").stderr
        (old,) = (path.name for path in tier.glob("clusters/*"))
        demo.kill("n1")
        config = ["--config", str(demo.directory / "config/n1.toml")]
        check_export(demo, config, tmp_path)

        tier.rename(tmp_path / "unmounted")
        recover = ["cluster", "recover", *config, "--force", "--cluster-name", old]
        assert told(demo, *recover)["damaged"] == []
        (tmp_path / "unmounted").rename(tier)
        assert not list(demo.nodes["n1"].data_dir.rglob("*.pack"))
        demo.restart("n1")
        demo.wait_until_serving("n1")
        eventually(lambda: len(list(tier.glob("clusters/*"))) == 2, what="the registration")
        refused = demo.cli("tier", "expire", "--yes", check=False)
        assert (refused.returncode != 0, old in refused.stderr) == (True, True)
        demo.cli("tier", "forget", old, "--yes")
        assert told(demo, "tier", "expire", "--dry-run")["deleted"] == 2
        assert demo.cli("tier", "expire", check=False).returncode  # nobody has confirmed
        assert len(pieces(tier)) == 4
        assert told(demo, "tier", "expire", "--yes")["deleted"] == 2
        assert (len(pieces(tier)), told(demo, "tier", "status")["stored_files"]) == (2, 2)
        check_app(demo, tmp_path / "clone")


@pytest.mark.slow
def test_rehearsals_leave_the_tier_alone_and_a_restore_supersedes_its_expiry(tmp_path, work):
    tier, source = tmp_path / "tier", ["--restore-from", str(tmp_path / "backup")]
    with Demo(tmp_path / "old", *stores(tmp_path), nodes=1) as old:
        fill(old, work, "app")
        old.cli("backup", "now", "--base")
        old.cli("backup", "verify", "--all")
        old.cli("restore", "--repository", "app", "--as", "copy", "--yes")
        before = contents(tier)
        command = [sys.executable, "-m", "quorepo", "demo", "--ephemeral", *source]
        command += ["--base-port", str(free_base_port(3)), stores(tmp_path)[0]]
        refused = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert "a rehearsal must not use the tier" in refused.stderr
        (own := tmp_path / "own").mkdir()
        for name, more in (("plain", []), ("large", [f"--set=tier.url={own.as_uri()}"])):
            with Demo(tmp_path / name, *source, *more, nodes=1) as rehearsal:
                assert told(rehearsal, "tier", "status")["enabled"] == bool(more)
                check_app(rehearsal, tmp_path / f"{name}-clone")
        assert (len(pieces(own)), contents(tier)) == (2, before)

        with Demo(tmp_path / "new", nodes=1) as new:
            new.kill("n1")
            shutil.rmtree(new.nodes["n1"].data_dir)
            urls = {
                f"QUOREPO_{n.upper()}__URL": (tmp_path / n).as_uri() for n in ("tier", "backup")
            }
            config = ["--config", str(new.directory / "config/n1.toml")]
            run_quorepo("restore", "--from", source[1], *config, "--yes", environment=urls)
            new.restart("n1", **urls)
            new.wait_until_serving("n1")
            check_app(new, tmp_path / "clone")
            assert old.cli("tier", "expire", "--yes", check=False).returncode
            assert "other clusters" in new.cli("tier", "expire", "--yes", check=False).stderr
            new.cli("tier", "forget", old.status()["cluster_id"], "--yes")
            assert told(new, "tier", "expire", "--yes")["deleted"] == 0
