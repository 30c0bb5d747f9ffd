"""The disks and the archive of a stopped cluster of three, and its offline commands."""

import contextlib
import copy
import json
import sqlite3
from unittest import mock

from click.testing import CliRunner

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import ArchivedLog
from quorepo.cluster.backup.archive.chain import Chain
from quorepo.cluster.backup.archive.timelines import claim
from quorepo.cluster.backup.backup_config import BackupSection
from quorepo.cluster.backup.site.old_site import OldSite
from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.cluster.members.formation import voter
from quorepo.cluster.raft.entries import encode_entry
from quorepo.cluster.raft.journal import Journal
from quorepo.cluster.state.generations import current_generation, state_path
from quorepo.cluster.state.machine import apply
from quorepo.cluster.tier.tier_config import TierSection
from quorepo.internal.v1 import access_pb2, archive_pb2, log_pb2
from quorepo.rpc.cli.main import root
from quorepo.rpc.config import node_config
from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.config.sections import StorageSection
from quorepo.storage.disk.layout import GroupLayout
from quorepo.storage.limits import StorageLimits
from support.state.prepared_states import create_state
from support.state.state_log import REPOSITORY, START_MS, Log, transaction, update
from support.state.stopped_node import KINDS

NODES = ("n1", "n2", "n3")
BUG = "BUG"  # a command with this text fails, once the bug is planted


class History:
    """Both groups' logs. Each letter is a push of the branch with that name."""

    def __init__(self):
        self.logs = {0: Log(0), 1: Log(1)}
        self.elect(1)
        self.logs[0].command(log_pb2.ReservePath(path="app", repository_id=REPOSITORY, group=1))

    def push(self, names):
        for name in names:
            self.logs[1].command(transaction(update(f"refs/heads/{name}", 1)))
        return self

    def change_access(self, **change):
        self.logs[0].command(access_pb2.ChangeAccess(**change))
        return self

    def elect(self, term, groups=(0, 1)):
        for group in groups:
            self.logs[group].noop(term)
        return self

    def copy(self, later_ms=0):
        other = copy.deepcopy(self)
        for log in other.logs.values():
            log.now_ms += later_ms
        return other


class StoppedCluster:
    def __init__(self, folder, monkeypatch):
        self.folder, self.url, self._monkeypatch = folder, "", monkeypatch
        self._identities = {}
        for name in NODES:
            (folder / name).mkdir()
            self._identities[name] = NodeIdentity.open(folder / name, name)
        monkeypatch.setattr(node_config, "load_config", self._config)
        monkeypatch.setattr(node_config, "load_peer_credentials", lambda node: None)
        monkeypatch.setattr(OldSite, "poll", lambda site: None)  # no node runs

    def _config(self, path):
        backup = BackupSection(url=self.url)
        node = mock.Mock(limits=StorageLimits(), backup=backup, tier=TierSection())
        node.node.data_dir = self.folder / path.stem
        node.advertise.peer_address = path.stem
        node.git, node.storage = GitSection(), StorageSection()
        node.cluster.marker = None
        return node

    def write(self, name, history, *, applied=None, first=1):
        """Writes a node's disk. Its states have `applied` entries by group, or else all, and its
        journal of group 1 begins at `first`."""
        disk = self.folder / name
        members = [voter(key, one.replica_id, key) for key, one in self._identities.items()]
        self._identities[name].joined("tested", log_pb2.Configuration(replicas=members)).save(disk)
        with Journal.open(disk / "journal") as journal:
            for group, log in history.logs.items():
                for one in log.entries[first - 1 if group else 0 :]:
                    data = encode_entry(KINDS[one.kind], one.time_ms, one.data)
                    journal.append(group, one.index, one.term, data)
                create_state(GroupLayout(disk, group), log.entries[: (applied or {}).get(group)])
        return disk

    def archive(self, history):
        """Archives a history, each entry as one segment. Returns the logs by group."""
        self.url = (self.folder / "archive").as_uri()
        archive = Archive.open(self.url, create=True)
        claim(archive, archive_pb2.Timeline(number=1, cluster_id="tested", begun_ms=START_MS))
        logs = {group: ArchivedLog(archive, 1, group) for group in history.logs}
        for group, log in logs.items():
            chain = Chain(log, lambda repository_id, digest: [])
            for entry in history.logs[group].entries:
                chain.append([entry])
        return logs

    def plant_bug(self):
        right = apply._apply_command

        def failing(connection, batch, position, command):
            if BUG.encode() in command.SerializeToString():
                raise KeyError("the user's content")
            return right(connection, batch, position, command)

        self._monkeypatch.setattr(apply, "_apply_command", failing)

    def run(self, name, *words):
        (config := self.folder / f"{name}.toml").touch()
        arguments = [*map(str, words), "--config", str(config)]
        return CliRunner().invoke(root, arguments, catch_exceptions=False)

    def recover(self, name, *options, compare=()):
        others = [word for other in compare for word in ("--compare", self.folder / other)]
        forced = () if "--dry-run" in options else ("--force", "--cluster-name=tested")
        return self.run(name, "cluster", "recover", *forced, *options, *others)

    def preview(self, name, *options, compare=()):
        done = self.recover(name, "--dry-run", "-o", "json", *options, compare=compare)
        return json.loads(done.stdout)

    def is_unchanged(self, name):
        disk = self.folder / name
        cluster_id = json.loads((disk / "node.json").read_text())["cluster_id"]
        return cluster_id == "tested" and not (disk / "recovering").exists()

    def rows(self, name, group, query):
        layout = GroupLayout(self.folder / name, group)
        path = state_path(layout, current_generation(layout))
        with contextlib.closing(sqlite3.connect(path)) as state:
            return sorted(value for (value,) in state.execute(query))

    def pushes(self, name):
        refs = self.rows(name, 1, "SELECT name FROM refs")
        return "".join(ref.decode().removeprefix("refs/heads/") for ref in refs)
