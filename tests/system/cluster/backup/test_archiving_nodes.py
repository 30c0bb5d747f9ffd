"""Real nodes archive through the faults of their archivers, their leaders and their store."""

import contextlib
import json
import os
import re
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.demo import Demo
from support.every_failpoint import written_failpoints
from support.git import WorkTree
from support.waiting import PATIENCE_S, eventually

import quorepo
from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.replay import rebuild
from quorepo.cluster.backup.archive.unpacking import fetch_packs, plan_packs

SETTINGS = (
    *("backup.segment_interval_s=0.2", "backup.verify_interval_s=0"),
    *("backup.journal_bytes_max=400000", "raft.compaction_entries_min=4"),
    "raft.trailing_entries=1",
)


class Story:
    """A cluster with an encrypted archive, and one repository."""

    def __init__(self, folder, nodes=3):
        self.folder, self.root, self.key = folder, folder / "hidden", folder / "hidden.key"
        self.key.touch(0o600)
        self.key.write_text("ab" * 32)
        settings = (f"backup.url={self.root.as_uri()}", f"backup.key_file={self.key}", *SETTINGS)
        self.demo = Demo(folder / "demo", *(f"--set={one}" for one in settings), nodes=nodes)
        self.work = WorkTree(folder / "work")
        (folder / "store").mkdir()
        self.mount("store")

    def mount(self, name):
        (link := self.folder / "link").symlink_to(name)
        link.replace(self.root)

    def client(self, token=None):
        endpoints = [node.grpc for node in self.demo.nodes.values()]
        return quorepo.Client(endpoints, token=token or self.demo.token, timeout_s=PATIENCE_S)

    def push(self, count=1, size_bytes=10):
        for _ in range(count):
            self.work.commit("change", {"file": os.urandom(size_bytes)})
            url = self.demo.url("n1", "team/app")
            eventually(lambda url=url: self.work.git("push", url, "main"), what="a push")

    def signal_archivers(self, number):
        for name in self.demo.nodes:
            os.kill(eventually(lambda name=name: self.demo.child_pid(name, "archiver")), number)

    def first_indexes(self):
        series = r'quorepo_raft_first_index\{group="1"\} (\S+)'
        return [float(re.findall(series, self.demo.metrics(name))[0]) for name in self.demo.nodes]

    def check_restores(self):
        log = ArchivedLog(Archive.open(self.root.as_uri(), self.key), 1, 1)
        folder = self.folder / os.urandom(4).hex()
        with contextlib.closing(rebuild(log, folder)) as rebuilt:
            assert not rebuilt.missing
            (oid,) = rebuilt.state.execute("SELECT oid FROM refs").fetchone()
            assert oid.hex() == self.work.head()
            assert not [one for one in fetch_packs(log, plan_packs(rebuilt), folder) if one.fault]


def test_backup_survives_archiver_and_store_faults_and_never_blocks_a_push(tmp_path):
    story = Story(tmp_path)
    with story.demo, story.client() as client:
        commands_tell_of_the_backup(story)
        journals_wait_for_the_next_leader(story, client)
        a_long_outage_leaves_a_gap(story, client)
        record = story.root / "timelines/1"
        os.mkfifo(pipe := story.root / "pipe")
        pipe.replace(record)  # a read of it hangs, also while the nodes stop
        story.push()
        assert story.demo.cli("backup", "now", "--timeout", "1", check=False).returncode
    story.key.write_text("short")
    argv = story.demo.nodes["n1"].argv
    start = subprocess.run(argv, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    check = story.demo.cli("config", "validate", "--files", "--config", argv[-1], check=False)
    assert start.returncode == 78
    assert all("must hold 32 bytes" in one.stdout + one.stderr for one in (start, check))


def commands_tell_of_the_backup(story):
    story.push(size_bytes=200_000)
    pushed = time.monotonic()
    told = json.loads(story.demo.cli("backup", "now", "--base", "-o", "json").stdout)
    assert (told["url"], told["key_file"]) == (story.root.as_uri(), str(story.key))
    # The push and all before it are archived, so what the archive lacks came later.
    assert told["behind_s"] < time.monotonic() - pushed
    assert told["key_id"] == Archive.open(story.root.as_uri(), story.key).sealer.key_id != ""
    story.demo.cli("restore", "--repository", "team/app", "--dry-run")  # it asks for URL and key
    story.check_restores()
    eventually(lambda: re.search(r"oldest moment +20", story.demo.cli("backup", "status").stdout))
    assert "\nBackup: " in story.demo.cli("status").stdout


def journals_wait_for_the_next_leader(story, client):
    story.signal_archivers(signal.SIGSTOP)
    story.push(6)
    eventually(lambda: client.cluster.status().backup.groups[1].behind_s > 2.5)  # two cuts were due
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(client.backup.now, timeout_s=PATIENCE_S)
        story.demo.kill(leader := story.demo.leader(1))
        story.demo.restart(leader)
        story.signal_archivers(signal.SIGKILL)
        status = waiting.result()
    assert "backup_gap" not in str(status)
    story.check_restores()


def a_long_outage_leaves_a_gap(story, client):
    story.mount("nothing")
    story.push(7, size_bytes=100_000)
    eventually(lambda: str(story.root) in str(client.backup.status().problems))
    token = client.users.add("reader").token
    client.access.grant("reader", "read", "/")
    with story.client(token) as reader:
        assert "hidden" not in str((reader.backup.status(), reader.cluster.status()))
        with pytest.raises(quorepo.errors.PermissionDenied):
            reader.backup.now()
    archived = client.cluster.status().backup.groups[1].archived_index
    eventually(lambda: min(story.first_indexes()) > archived + 1)
    eventually(lambda: "backup_gap" in [one.kind for one in client.backup.status().problems])
    story.mount("store")
    client.backup.now(timeout_s=PATIENCE_S)
    story.check_restores()
    assert "never archived" in " ".join(
        story.demo.cli("cluster", "health", check=False).stdout.split()
    )
    eventually(lambda: "\nquorepo_backup_behind_seconds " in story.demo.metrics("n1"))


def test_an_archiver_that_is_killed_at_any_failpoint_loses_nothing(tmp_path):
    story = Story(tmp_path, nodes=1)
    demo, log = story.demo, tmp_path / "n1.restart.log"

    def restart(**environment):
        demo.kill("n1")
        log.write_text("")
        demo.restart("n1", **environment)

    def was_killed():
        demo.cli("backup", "now", "--base", "--timeout", "1", check=False)
        return re.search("archiver.*killed by SIGKILL", log.read_text())

    with demo:
        for point in sorted(name for name in written_failpoints() if name.startswith("archive.")):
            restart(QUOREPO_FAILPOINTS=f"{point}=kill")
            story.push(size_bytes=200_000)
            eventually(was_killed, what=point)
            restart()
            told = eventually(lambda: demo.cli("backup", "now", "-o", "json"))
            assert "backup_gap" not in told.stdout, point
            story.check_restores()
        demo.cli("backup", "verify", "--all")


def test_unencrypted_first_backup_and_backup_to_an_emptied_folder_fail_unless_overridden(tmp_path):
    first, second = tmp_path / "first", tmp_path / "second"
    options = f"--set=backup.url={first.as_uri()}", "--set=backup.allow_unencrypted=false"
    with Demo(tmp_path / "demo", *options, nodes=1) as demo:

        def back_up_with(*, check=True, **environment):
            demo.kill("n1")
            demo.restart("n1", **environment)
            demo.wait_until_serving("n1")
            return demo.cli("backup", "now", check=check)

        assert "needs a key" in demo.cli("backup", "now", check=False).stderr
        assert "backup.allow_unencrypted" in demo.cli("cluster", "health", check=False).stdout
        assert not [path for path in first.rglob("*") if path.is_file()]

        back_up_with(QUOREPO_BACKUP__ALLOW_UNENCRYPTED="true")
        eventually((demo.nodes["n1"].data_dir / "standing.json").exists)
        back_up_with(QUOREPO_BACKUP__URL=second.as_uri())
        assert (second / "timelines").exists()

        first.rename(tmp_path / "unmounted")
        first.mkdir()
        assert "not mounted" in " ".join(back_up_with(check=False).stderr.split())
        health = demo.cli("cluster", "health", "-o", "json", check=False).stdout
        assert "backup_failing" in health
        assert not list(first.iterdir())
        demo.cli("backup", "now", "--base")
        assert (first / "timelines").exists()
