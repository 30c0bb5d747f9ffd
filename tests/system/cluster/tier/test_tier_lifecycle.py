"""Expiry, export, recovery and restore of a real cluster whose files are all evicted."""

import json
import re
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

EXPIRE = ("tier", "expire", "--yes", "--wait=0s")  # without a roll call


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


def test_export_and_recovery_keep_evicted_data_and_only_the_new_cluster_may_expire_it(
    tmp_path, work
):
    tier = tmp_path / "tier"
    with Demo(tmp_path / "demo", *stores(tmp_path), nodes=1) as demo:
        fill(demo, work, "app", "leaked")
        demo.cli("repo", "delete", "leaked", "--yes")
        assert told(demo, *EXPIRE)["deleted"] == 0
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
        refused = demo.cli(*EXPIRE, check=False)
        assert (refused.returncode != 0, old in refused.stderr) == (True, True)
        demo.cli("tier", "forget", old, "--yes", "--wait=0s")
        dry = demo.cli("tier", "expire", "--dry-run", "-o", "json")
        assert json.loads(dry.stdout)["deleted"] == 2
        assert "may then refuse" in dry.stderr
        assert demo.cli("tier", "expire", check=False).returncode  # nobody has confirmed
        assert len(pieces(tier)) == 4
        assert told(demo, *EXPIRE)["deleted"] == 2
        assert (len(pieces(tier)), told(demo, "tier", "status")["stored_files"]) == (2, 2)
        check_app(demo, tmp_path / "clone")


@pytest.mark.slow
def test_trial_restore_leaves_the_tier_unchanged_and_a_real_one_moves_expiry_to_its_cluster(
    tmp_path, work
):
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
            assert old.cli(*EXPIRE, check=False).returncode
            assert "other clusters" in new.cli(*EXPIRE, check=False).stderr
            new.cli("tier", "forget", old.status()["cluster_id"], "--yes", "--wait=0s")
            assert told(new, *EXPIRE)["deleted"] == 0


def test_tier_can_be_moved_to_another_url_and_disabled_by_a_restore(tmp_path, work):
    """The two procedures of docs/tier.md, for a cluster that had no backup."""
    urls = {name: (tmp_path / name).as_uri() for name in ("tier", "new", "backup")}
    for name, digit in (("key", "1"), ("other.key", "2")):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(digit * 64)
    settings = (f"--set=tier.url={urls['tier']}", f"--set=tier.key_file={tmp_path}/key")
    with Demo(tmp_path / "demo", *settings, nodes=1) as demo:

        def restart(**environment):
            if demo.nodes["n1"].alive():
                demo.kill("n1")
            demo.restart("n1", QUOREPO_BACKUP__URL=urls["backup"], **environment)
            demo.wait_until_serving("n1")

        fill(demo, work, "app")
        for name in ("backup", "new"):
            (tmp_path / name).mkdir()
        restart()
        demo.cli("backup", "now", "--base")
        demo.cli("backup", "verify", "--all")
        refill = ("tier", "refill", "--from", urls["new"], "--yes", "--key-file")
        for name, words in (("other.key", "the nodes encrypt with key"), ("lost", "tier.key_file")):
            assert words in demo.cli(*refill, f"{tmp_path}/{name}", check=False).stderr
        assert not list((tmp_path / "new").iterdir())
        early = demo.cli(*refill, f"{tmp_path}/key").stdout
        assert "once that is the nodes' tier.url" in early
        fill_new = (*refill, f"{tmp_path}/key", "--wait")
        assert "does not fill" in demo.cli(*fill_new, check=False).stderr
        restart(QUOREPO_TIER__URL=urls["new"])
        assert f"{urls['new']} has every file" in demo.cli(*fill_new).stdout
        shutil.rmtree(tmp_path / "tier")
        assert len(pieces(tmp_path / "new")) == 2
        check_app(demo, tmp_path / "moved")
        assert re.findall(r'tier_loaded_bytes_total.source="(\w+)"', demo.metrics("n1")) == ["tier"]

        demo.cli("tier", "evict", "app", "--yes")
        (tmp_path / "new/tier").rename(tmp_path / "id")
        assert "not mounted" in demo.cli("tier", "enable", "--yes", check=False).stderr
        assert "not mounted" in demo.cli("tier", "status").stderr
        (tmp_path / "id").rename(tmp_path / "new/tier")
        restart(QUOREPO_TIER__URL="")
        health = demo.cli("cluster", "health", check=False).stdout
        assert "cannot read cold repositories" in health.splitlines()[0]
        assert "put the [tier] section back" in health
        restart(QUOREPO_TIER__URL=urls["new"])
        demo.cli("backup", "now")
        demo.kill("n1")
        demo.nodes["n1"].data_dir.rename(tmp_path / "aside")
        without = {"QUOREPO_TIER__URL": "", "QUOREPO_BACKUP__URL": urls["backup"]}
        config = str(demo.directory / "config/n1.toml")
        run_quorepo("restore", "--config", config, "--yes", environment=without)
        shutil.rmtree(tmp_path / "new")
        restart(QUOREPO_TIER__URL="")
        assert not told(demo, "tier", "status")["enabled"]
        check_app(demo, tmp_path / "left")
