"""A cluster from copies of the disks deletes nothing that the real cluster needs."""

import os

import pytest
from support.commands import run_quorepo
from support.demo import Demo
from support.git import clone
from support.waiting import eventually

pytestmark = pytest.mark.system

REFUSED = 5
EXPIRE = ("tier", "expire", "--yes")


def push_and_evict(demo, work, path):
    work.commit(path, {"name": path})
    work.git("push", demo.url("n1", path), "main")
    demo.cli("tier", "evict", path, "--yes")


def refusal(demo, *arguments):
    done = demo.cli(*arguments, check=False)
    assert done.returncode == REFUSED, done.stderr
    return done.stderr


@pytest.fixture
def clusters(tmp_path, work):
    """A cluster with the cold repository `app`, which runs, and a copy of it, which does not."""
    tier = f"--set=tier.url={(tmp_path / 'tier').as_uri()}"
    with (
        Demo(tmp_path / "real", tier, nodes=1) as real,
        Demo(tmp_path / "copy", tier, nodes=1) as copy,
    ):
        real.cli("tier", "enable", "--yes")
        push_and_evict(real, work, "app")
        real.kill("n1")
        copy.become_copy_of(real)
        real.restart("n1")
        real.wait_until_serving("n1")
        yield real, copy


def start(demo):
    demo.restart("n1")
    demo.wait_until_serving("n1")


def test_cluster_started_from_copied_disks_cannot_delete_files_in_the_shared_tier(
    clusters, work, tmp_path
):
    real, copy = clusters
    start(copy)
    copy.cli("repo", "delete", "app", "--yes")
    copy.cli("repo", "purge", "app", "--yes")
    assert "another cluster with this id" in refusal(copy, *EXPIRE)

    push_and_evict(real, work, "later")
    twin = f"{real.status()['cluster_id']}-copy"
    real.kill("n1")
    assert "two clusters with this id" in refusal(copy, *EXPIRE)
    copy.kill("n1")
    start(copy)  # so it looks at the tier at once
    eventually(lambda: "copies of the disks" in copy.cli("tier", "status").stderr, what="health")
    assert "would lose them" in refusal(copy, "tier", "forget", twin, "--yes")

    copy.kill("n1")
    start(real)
    for path in ("app", "later"):
        assert (clone(real.url("n1", path), tmp_path / path) / "name").read_text() == path
    assert f"quorepo tier forget {twin}" in refusal(real, *EXPIRE)
    real.cli("tier", "forget", twin, "--yes", "--wait=0s")
    assert "deleted: 0 files" in real.cli(*EXPIRE).stdout


def test_cluster_on_stale_disk_copies_needs_force_to_remove_the_originals_tier_registration(
    clusters, work
):
    real, copy = clusters
    push_and_evict(real, work, "later")
    forget = ("tier", "forget", f"{real.status()['cluster_id']}-copy", "--yes", "--wait=0s")
    real.kill("n1")
    start(copy)
    assert "another cluster with this id" in refusal(copy, "tier", "refill", "--yes")
    eventually(lambda: "copies of the disks" in copy.cli("tier", "status").stderr, what="health")
    for path in ("one", "two"):  # now it has stored more than the real cluster
        push_and_evict(copy, work, path)
    copy.kill("n1")
    start(copy)
    assert "would lose them" in refusal(copy, *forget)
    copy.cli(*forget, "--force")
    copy.cli("tier", "refill", "--yes")


@pytest.mark.slow
def test_cluster_recovered_from_disk_copies_cannot_drop_a_live_originals_tier_registration(
    clusters, tmp_path
):
    real, copy = clusters
    real_id = real.status()["cluster_id"]
    config = str(copy.directory / "config/n1.toml")
    run_quorepo("cluster", "recover", "--config", config, "--force", "--cluster-name", real_id)
    start(copy)
    eventually(lambda: len(list(tmp_path.glob("tier/clusters/*"))) == 2, what="the registration")
    assert f"a node of cluster {real_id} runs" in refusal(copy, "tier", "forget", real_id, "--yes")
    assert not list(tmp_path.glob("tier/marks/*"))
    real.kill("n1")
    assert "is forgotten" in copy.cli("tier", "forget", real_id, "--yes").stdout


@pytest.mark.parametrize("is_quiet", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_cluster_started_from_copied_disks_cannot_delete_from_the_originals_backup(
    tmp_path, work, is_quiet
):
    """The copy of a quiet cluster appends to the archive first."""
    archive = tmp_path / "backup"
    with (
        Demo(tmp_path / "real", f"--set=backup.url={archive.as_uri()}", nodes=1) as real,
        Demo(tmp_path / "copy", nodes=1) as copy,
    ):
        work.commit("large", {"large": os.urandom(300_000)})
        work.git("push", real.url("n1", "app"), "main")
        real.cli("backup", "now", "--base")
        with real.frozen("n1"):  # as a snapshot takes it
            copy.become_copy_of(real)
        if not is_quiet:
            work.git("push", real.url("n1", "app"), "main:later")
            real.cli("backup", "now")
        copy.restart("n1", QUOREPO_BACKUP__URL=archive.as_uri())
        copy.wait_until_serving("n1")
        copy.cli("repo", "delete", "app", "--yes")
        for command in (("purge", "app"), ("expire", "--keep=1s", "--wait=0s")):
            refused = copy.cli("backup", *command, "--yes", check=False)
            assert (refused.returncode > 0, "copies of the" in refused.stderr) == (True, True)
        assert (len(list(archive.glob("packs/*/*"))), list(archive.glob("purges/*"))) == (1, [])
        health = (real if is_quiet else copy).cli("cluster", "health", check=False).stdout
        assert "stop the copy and set a new backup.url" in health
