"""To the second site and back, with real git. Each site has one node."""

import contextlib
import json
import random
import time
from pathlib import Path

import pytest
from support.demo import Demo, free_base_port
from support.git import WorkTree, git
from support.load.pusher import Pusher
from support.nodes.membership import WAIT_S, add_command, wait_until_waiting, wipe
from support.waiting import eventually

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.replay import rebuild
from quorepo.cluster.backup.archive.unpacking import fetch_packs, plan_packs

pytestmark = pytest.mark.system

PATH = "team/app"


class Sites:
    def __init__(self, demo: Demo, work: WorkTree, archive: Path) -> None:
        self.demo, self.work, self.archive = demo, work, archive

    def start(self, name: str, lease_s: int = 0) -> None:
        self.demo.restart(
            name,
            QUOREPO_BACKUP__URL=self.archive.as_uri(),
            QUOREPO_BACKUP__LEASE_S=str(lease_s),
            QUOREPO_CLUSTER__REJOIN_EMPTY="false",
        )

    def add_learner(self, name: str, voter: str) -> None:
        self.demo.prepare(name, voter)
        self.start(name)
        wait_until_waiting(self.demo, name, voter)
        add = add_command(self.demo, name, "--learner")
        self.until(
            lambda: self.demo.cli(*add, node=voter, check=False).returncode == 0 or self.refs(name)
        )
        self.until(lambda: self.refs(name))

    def until(self, probe):
        return eventually(probe, timeout_s=WAIT_S, what="the next step of the story")

    def refs(self, name: str) -> str:
        return git("ls-remote", self.demo.url(name, PATH), check=False).stdout

    def refusal(self, name: str, branch: str) -> str:
        """Pushes; empty if the push was acknowledged."""
        url = self.demo.url(name, PATH)
        pushed = self.work.git("push", url, f"HEAD:refs/heads/{branch}", check=False)
        return pushed.stderr if pushed.returncode else ""

    def push(self, name: str, branch: str) -> None:
        self.work.commit(branch)
        self.until(lambda: not self.refusal(name, branch))

    def promote(self, name: str, *flags: str, check: bool = True):
        config = str(self.demo.directory / "config" / f"{name}.toml")
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("QUOREPO_BACKUP__URL", self.archive.as_uri())
            return self.demo.cli("cluster", "take-over", "--config", config, *flags, check=check)

    def health(self, name: str) -> str:
        return self.demo.cli("cluster", "health", node=name, check=False).stdout


def test_the_second_site_takes_over_and_hands_back(tmp_path: Path, work: WorkTree) -> None:
    archive = tmp_path / "archive"
    options = ("--set", f"backup.url={archive.as_uri()}", "--set", "backup.lease_s=3")
    with Demo(tmp_path / "demo", *options, nodes=1, base_port=free_base_port(2)) as demo:
        sites = Sites(demo, work, archive)
        sites.push("n1", "main")
        _lose_the_lease(sites)
        _lose_the_first_site(sites)
        _old_site_returns(sites)
        _hand_back(sites)
        git("clone", "--quiet", "--mirror", demo.url("n1", PATH), str(tmp_path / "clone"))
        git("-C", str(tmp_path / "clone"), "fsck", "--strict")
    log = ArchivedLog(Archive.open(archive.as_uri()), 3, 1)
    with contextlib.closing(rebuild(log, folder := tmp_path / "rebuilt")) as rebuilt:
        assert not rebuilt.missing
        assert {one.fault for one in fetch_packs(log, plan_packs(rebuilt), folder)} == {""}


def _lose_the_lease(sites: Sites) -> None:
    sites.demo.cli("backup", "now")  # an upload under way could create the folder again
    away = sites.archive.rename(sites.archive.with_name("away"))
    sites.until(lambda: "no lease on n1" in sites.health("n1"))
    assert "no lease" in sites.refusal("n1", "refused")
    assert "refs/heads/main" in sites.refs("n1")
    away.rename(sites.archive)
    sites.push("n1", "renewed")


def _lose_the_first_site(sites: Sites) -> None:
    demo = sites.demo
    sites.add_learner("n2", "n1")
    demo.kill("n2")
    assert "still works, led by n1" in sites.promote("n2", check=False).stderr
    (sites.work.path / "large").write_bytes(random.Random(0).randbytes(300_000))
    sites.work.git("add", "large")
    sites.push("n1", "merged")
    sites.until(lambda: demo.cli("repo", "optimize", PATH, check=False).returncode == 0)
    sites.push("n1", "archived")
    demo.cli("backup", "now")
    had = sites.refs("n1")
    demo.kill("n1")
    lost = time.monotonic()
    report = json.loads(sites.promote("n2", "--yes", "-o", "json").stdout)
    assert (report["lease_s"], report["missing"], report["damaged"]) == (3, [], [])
    assert report["result"][1]["entries_added"] >= 3
    sites.start("n2")
    assert sites.until(lambda: sites.refs("n2")) == had
    sites.push("n2", "second-site")
    print(f"from the loss to the first push: {time.monotonic() - lost:.1f} s")


def _old_site_returns(sites: Sites) -> None:
    sites.start("n1", lease_s=3)
    sites.until(lambda: "superseded by timeline 2" in sites.refusal("n1", "refused"))
    listed = git("ls-remote", sites.demo.url("n1", PATH), check=False)
    assert (listed.stdout, "superseded by timeline 2" in listed.stderr) == ("", True)
    assert "superseded by timeline 2" in sites.health("n1")
    node = sites.demo.status("n1")["nodes"][0]
    assert (node["ready"], node["phase"]) == (False, "superseded")
    sites.until(lambda: 'problems{kind="superseded"} 1' in sites.demo.metrics("n1"))

    sites.demo.kill("n1")
    saved = sites.archive.with_name("saved")
    config = sites.demo.directory / "config" / "n1.toml"
    sites.demo.cli("node", "export", "--config", str(config), str(saved))
    exported = git("ls-remote", str(saved / f"{PATH}.git")).stdout
    assert "refs/heads/archived" in exported
    assert "refs/heads/refused" not in exported


def _hand_back(sites: Sites) -> None:
    demo = sites.demo
    wipe(demo, "n1")
    sites.add_learner("n1", "n2")
    demo.kill("n1")
    pusher = Pusher(demo, sites.work, PATH, ["n2"])
    pusher.start()
    try:
        sites.until(lambda: pusher.acknowledged)
        sites.promote("n1", "--planned", "--yes")
    finally:
        pusher.finish()
    sites.start("n1")
    refs = sites.until(lambda: sites.refs("n1"))
    assert [ref for ref, oid in pusher.acknowledged.items() if f"{oid}\t{ref}" not in refs] == []
    assert "superseded by timeline 3" in sites.refusal("n2", "refused")
    sites.push("n1", "back")
    demo.cli("backup", "now", node="n1")
