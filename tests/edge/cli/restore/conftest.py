"""An edge in this process whose log goes into an archive, and the command line against both."""

import contextlib
import json
import time

import pytest
from support import cli
from support.edge import TOKEN
from support.grpc_api import serving_api
from support.waiting import eventually

import quorepo
from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.archived_log import ArchivedLog, Stamp
from quorepo.cluster.backup.archive.chain import Chain
from quorepo.cluster.backup.archive.replay import time_text
from quorepo.cluster.backup.archive.timelines import claim
from quorepo.internal.v1 import archive_pb2
from quorepo.storage.disk.lfs_files import lfs_oid
from quorepo.types import RefUpdate


def now_ms():
    return time.time_ns() // 1_000_000


class ArchivedEdge:
    def __init__(self, api, client, folder):
        self.api, self.client, self.core = api, client, api.under_test.core
        self.url = api.under_test.url
        self.folder, self.scratch = folder / "archive", folder / "scratch"
        self.scratch.mkdir()
        self.run = cli.runner(folder, api.under_test.edge.config.listen.grpc)
        self.archive = Archive.open(str(self.folder), create=True)
        claim(self.archive, archive_pb2.Timeline(number=1, cluster_id="tested", groups=[0, 1]))
        self.chains = [Chain(ArchivedLog(self.archive, 1, g), self.places) for g in (0, 1)]

    def places(self, repository_id, digest):
        layout = self.api.under_test.edge.replica.states.layout(1)
        if oid := lfs_oid(digest):
            return [[layout.lfs_path(oid)]]
        elsewhere = layout.pack_paths_elsewhere(repository_id, digest)
        return [layout.pack_paths(repository_id, digest), *elsewhere]

    def moment(self):
        """Archives the log; returns a time between all earlier and all later changes."""
        moment = now_ms()
        eventually(lambda: now_ms() > moment + 1, what="a later millisecond")
        for chain in self.chains:
            entries = [one for one in self.core.entries if one.group == chain.log.group]
            if new := entries[chain.last_index :]:
                assert not chain.append(new)
            stamp = Stamp(entries[-1].index, entries[-1].time_ms, now_ms())
            self.archive.create(chain.log.receipt_name(stamp))
        return time_text(moment)

    def command(self, *options, code=0, **environment):
        places = "--from", str(self.folder), "--scratch", str(self.scratch)
        result = self.run("restore", *places, "--timeout", "60", *options, **environment)
        if not isinstance(result.exception, SystemExit | None):
            raise result.exception
        assert result.exit_code == code, result.stdout + result.stderr
        assert not list(self.scratch.iterdir())
        return result

    def restore(self, path, at, *options):
        result = self.command("--repository", path, "--at", at, "--yes", "-o", "json", *options)
        return json.loads(result.stdout)["repositories"][0]

    def refusal(self, path, at, *options, code=1, **environment):
        options = "--repository", path, "--at", at, "--yes", *options
        return self.command(*options, code=code, **environment).stderr

    def push(self, work, path, *refspecs):
        work.git("push", "--force", self.url(path), *(refspecs or ["main"]))

    def set(self, path, name, oid):
        return self.client.refs.update(path, [RefUpdate(name, oid, None)])[0]

    def has(self, path, oid):
        return bool(self.client.commits.check_objects(path, [oid])[0].oid)

    def paths(self, prefix):
        return [one.path for one in self.client.repositories.list(prefix)]

    def picture(self, path):
        one = self.client.repositories.get(path)
        settings = one.description, one.read_only, one.object_format
        return list(self.client.refs.list(path)), one.head, one.detached_head_oid, settings

    @contextlib.contextmanager
    def without(self, name):
        (self.folder / name).rename(self.folder.with_name("lost"))
        try:
            yield
        finally:
            self.folder.with_name("lost").rename(self.folder / name)


@pytest.fixture
def site(tmp_path_factory):
    """Each test has its own, because a restore replays the log of all tests before it."""
    folder = tmp_path_factory.mktemp("restoring")
    with (
        serving_api(
            folder / "data",
            git={"hidden_refs": ["refs/internal"]},
            limits={"refs_per_transaction_max": 8, "push_bytes_max": 500_000},
            api={"batch_objects_max": 4},
        ) as api,
        quorepo.Client(api.under_test.edge.config.listen.grpc, token=TOKEN) as client,
    ):
        yield ArchivedEdge(api, client, folder)
