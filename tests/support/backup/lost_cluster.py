"""A cluster that exists only as an archive, and `quorepo restore` of all of it."""

import contextlib
import hashlib
import json
import signal
import sqlite3

from click.testing import CliRunner

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.replay import time_text
from quorepo.cluster.state.generations import current_generation, state_path
from quorepo.internal.v1 import access_pb2, log_pb2
from quorepo.rpc.cli.main import root
from quorepo.storage.disk.layout import GroupLayout
from support.backup.archives import ArchivedGroup
from support.commands import run_quorepo
from support.repositories import packing
from support.state.state_log import update
from support.waiting import PATIENCE_S


def id_of(path):
    return hashlib.sha256(path.encode()).hexdigest()[:32]


class LostCluster:
    """Two groups with real state machines."""

    def __init__(self, folder, timeline=1, key_file=None):
        self.folder, self.root = folder, folder / "archive"
        self.archive = Archive.open(self.root.as_uri(), key_file, create=True)
        self.directory, self.storage = self.groups = [
            ArchivedGroup(self.archive, folder / f"disk{timeline}-{group}", group, timeline)
            for group in (0, 1)
        ]
        for group in self.groups:
            group.apply_entry(group.log.noop())

    def close(self):
        for group in self.groups:
            group.connection.close()

    def reserve(self, path, name=None, **more):
        key = id_of(name or path)
        body = log_pb2.ReservePath(path=path, repository_id=key, group=1, **more)
        assert not self.directory.rejection(body)

    def release(self, path):
        body = log_pb2.ReleasePath(path=path, repository_id=id_of(path))
        assert not self.directory.rejection(body)

    def push(self, name, number=1):
        pack = self.storage.pack(f"{name} {number}".encode())
        change = update("refs/heads/main", number, any_old=True)
        self.storage.push(change, repository_id=id_of(name), packs=[pack])
        return pack

    def create(self, path):
        self.reserve(path)
        return self.push(path)

    def create_with_commits(self, path, count):
        """A real repository with a pack for each commit; returns the last commit's id."""
        self.reserve(path)
        store, parents = packing.PackStore(self.folder), []
        for number in range(count):
            blob = b"%d" % number
            tree = packing.tree(("100644", b"file", packing.object_id(3, blob)))
            commit = packing.commit(packing.object_id(2, tree), parents)
            parents, writer = [packing.object_id(1, commit)], packing.PackWriter()
            for type_number, content in enumerate((commit, tree, blob), 1):
                writer.whole(type_number, content)
            made = store.add(writer.finish())
            del store.digests[:-1]
            files = store.layout.pack_paths(store.repository_id, made.digest)
            pack = self.storage.pack(*(one.read_bytes() for one in files), inline=True, objects=3)
            pack.thin_bytes, pack.thin_object_count = made.thin_bytes, made.thin_object_count
            change = log_pb2.RefUpdate(name=b"refs/heads/main", new_oid=parents[0], any_old=True)
            self.storage.push(change, repository_id=id_of(path), packs=[pack])
        return parents[0].hex()

    def delete(self, path, retention_ms=60_000):
        """Only the step in the storage group."""
        key = id_of(path)
        body = log_pb2.DeleteRepository(repository_id=key, path=path, retention_ms=retention_ms)
        assert not self.storage.rejection(body)

    def access(self, **change):
        assert not self.directory.rejection(access_pb2.ChangeAccess(**change))

    def add_user(self, name):
        self.access(add_user={"token": {"user": name, "kind": "token", "digest": name.encode()}})

    def grant(self, subject, path, role):
        scope = path if path.endswith("/") else id_of(path)
        self.access(set_grant={"subject": subject, "scope": scope, "role": role})

    def save(self):
        """Archives the new entries. Returns a moment after them, and before all later entries."""
        now_ms = max(group.log.now_ms for group in self.groups)
        for group in self.groups:
            group.log.now_ms = now_ms + 10
            group.write_segment()
            group.write_receipt()
        return time_text(now_ms)


class NewNode:
    """A folder of `quorepo init`."""

    def __init__(self, folder, source, *init_options, backup_url=""):
        self.config, self.data, self._source = folder / "quorepo.toml", folder / "data", source
        self.environment = {"QUOREPO_BACKUP__URL": backup_url} if backup_url else {}
        options = ["--name", folder.name, "--advertise", "127.0.0.1"]
        made = self._run("init", folder, *options, *(init_options or ["--bootstrap"]))
        assert made.exit_code == 0, made.output

    def _run(self, *arguments):
        arguments = list(map(str, arguments))
        return CliRunner().invoke(root, arguments, env=self.environment, catch_exceptions=False)

    def run(self, *options):
        return self._run("restore", "--from", self._source, "--config", self.config, *options)

    def restore(self, *options):
        """The report of a restore that succeeds."""
        result = self.run("--yes", "-o", "json", *options)
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    def kill_at(self, failpoint, *options):
        """Runs a restore in a new process, which gets SIGKILL at the failpoint."""
        # A killed command does not pass its imports on to the next one, but this usage error does.
        run_quorepo("restore", "--as=nothing", check=False)
        command = ["restore", "--from", self._source, "--config", self.config, "--yes", *options]
        environment = self.environment | {"QUOREPO_FAILPOINTS": f"{failpoint}=kill"}
        done = run_quorepo(*command, environment=environment, check=False, timeout_s=PATIENCE_S)
        assert done.returncode == -signal.SIGKILL, done.stderr

    def refusal(self, *options):
        result = self.run(*options)
        assert result.exit_code, result.output
        return result.stderr

    def rows(self, query, group=0):
        layout = GroupLayout(self.data, group)
        path = state_path(layout, current_generation(layout))
        with contextlib.closing(sqlite3.connect(path)) as state:
            return state.execute(query).fetchall()

    def paths(self):
        """Also checks that exactly the living repositories have a path."""
        paths = dict(self.rows("SELECT path, repository_id FROM paths"))
        living = self.rows("SELECT repository_id FROM repositories WHERE deleted_ms IS NULL", 1)
        assert sorted(paths.values()) == sorted(key for (key,) in living)
        return paths


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}
