"""An edge's real parts in the test's own event loop, without servers, jobs or worker processes.

Nothing runs unless the test calls it. So a test can ask the guard or the gate alone, at any point
of a request, and count what that costs.
"""

import contextlib
import dataclasses
from unittest import mock

from quorepo.cluster.state.machine.schema.policy_kinds import MIRROR, RULE
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.common.tokens import TOKEN_PREFIX, token_digest
from quorepo.rpc.edge.access.mirror_records import PULL, MirrorRecord, encoded
from quorepo.rpc.edge.access.users_file import FileUsers
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.edge.request.request_context import RequestContext
from quorepo.rpc.edge.request.rights import Identity, Proof, Resource
from quorepo.rpc.edge.wiring.base import wire_base
from quorepo.rpc.edge.wiring.edge import wire_edge
from quorepo.rpc.node.edge_wiring import with_features
from quorepo.storage.disk.layout import new_repository_id
from quorepo.storage.workers.jobs import JobContext
from quorepo.v1.rule_pb2 import Rule
from support.access import unique
from support.edge import TOKEN, edge_config
from support.fake_core import FakeCore

DIRECTORY, STORAGE = 0, 1


class LaggingCore(FakeCore):
    """Applies the `missing` commands of the directory at the next read index.

    Those of the storage group wait for a pack, so the first read index only reports them.
    """

    def __init__(self, data_dir):
        super().__init__(data_dir)
        self.missing = {DIRECTORY: [], STORAGE: []}

    async def read_index(self, groups, timeout_s, partial=False):
        self._catch_up(DIRECTORY)
        if STORAGE in groups and self.lag:
            self._catch_up(STORAGE)
            self.lag = None
        elif STORAGE in groups and self.missing[STORAGE]:
            self.lag = core_pb2.GroupLag(repository_ids=["*"])

        positions = await super().read_index(groups, timeout_s, partial)
        return {
            group: dataclasses.replace(one, index=one.index + len(self.missing[group]))
            for group, one in positions.items()
        }

    def _catch_up(self, group):
        while self.missing[group]:
            self.apply(group, self.missing[group].pop(0))


class BareEdge:
    """Holds an edge, and changes its state by log commands that pass no check of the edge."""

    def __init__(self, edge, core):
        self.edge = edge
        self.core = core
        self.worker_jobs = []
        self._is_elsewhere = False
        edge.pools.workers.run = self._run_job

    async def _run_job(self, job, repository, timeout_s, on_progress=None):
        self.worker_jobs.append(job)
        return job.run(JobContext(repository, self.edge.config.limits, lambda text: None))

    def request(self, identity):
        return RequestContext(self.edge.access.guard, identity)

    def apply(self, group, origin=None, **body):
        command = (origin or Origin.of_node("test")).command()
        command.MergeFrom(type(command)(**body))
        if self._is_elsewhere:
            self.core.missing[group].append(command)
        else:
            result = self.core.apply(group, command)
            assert not result.HasField("rejection"), result

    @contextlib.contextmanager
    def elsewhere(self):
        """The block's changes go through another node, and this one lags behind."""
        self._is_elsewhere = True
        yield
        self._is_elsewhere = False

    def overdue(self):
        """Within the block, the directory's last read index is too old to rely on."""
        return mock.patch.object(Directory, "is_due", True)

    # ---- repositories

    def reserve(self, path):
        resource = Resource(path, new_repository_id())
        self.apply(DIRECTORY, reserve_path=resource._asdict() | {"group": STORAGE})
        return resource

    def create(self, path):
        resource = self.reserve(path)
        self.finish_creation(resource)
        return resource

    def finish_creation(self, resource):
        creation = {"repository_id": resource.repository_id, "object_format": "OBJECT_FORMAT_SHA1"}
        self.apply(STORAGE, create_repository=creation)

    def rename(self, resource, new_path):
        self.apply(DIRECTORY, rename_path=resource._asdict() | {"new_path": new_path})
        return resource._replace(path=new_path)

    def delete(self, resource, *, frees_path=True):
        self.apply(STORAGE, delete_repository=resource._asdict() | {"retention_ms": 3_600_000})
        if frees_path:
            self.apply(DIRECTORY, release_path=resource._asdict())

    # ---- access; a place is a folder or a repository's `Resource`

    def change_access(self, **change):
        self.apply(DIRECTORY, change_access=change)

    def user(self, role="", place="/"):
        """Returns the identity of a new user of the directory, with a grant if a role is given."""
        name = unique("user")
        digest = token_digest(TOKEN_PREFIX + name)
        self.change_access(add_user={"token": {"user": name, "kind": "token", "digest": digest}})

        identity = self.edge.access.logins.revalidate(Identity(name, proof=Proof("token", digest)))
        if role:
            self.grant(identity.user, role, place)
        return identity

    def grant(self, subject, role, place):
        """An empty role revokes the grant."""
        self.change_access(set_grant={"subject": subject, "scope": _scope(place), "role": role})

    def policy(self, kind, place, name, record):
        policy = {"kind": kind, "scope": _scope(place), "name": name, "record": record}
        self.change_access(set_policy=policy)

    def rule(self, place, pattern, **fields):
        self.policy(RULE, place, pattern, Rule(**fields).SerializeToString())

    def mirror(self, place, **fields):
        """Stores a pull mirror, which never runs. Returns its lineage."""
        record = MirrorRecord("https://forge.invalid/", "", (), False, 0, b"", 1, "id", **fields)
        self.policy(MIRROR, place, PULL, encoded(record))
        return record.lineage.encode()


def _scope(place):
    return place if isinstance(place, str) else place.repository_id


@contextlib.asynccontextmanager
async def bare_edge(folder):
    """Yields a `BareEdge`. Its directory is never due by the clock."""
    config = edge_config(folder / "data")
    core = LaggingCore(config.node.data_dir)
    base = wire_base(config, core, FileUsers({"admin": TOKEN}), mock.Mock(), None)
    edge = with_features(wire_edge(base, front_count=0))
    edge.replica.fetch_files.clear()

    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(core.close)
        for part in (
            edge.replica.states,
            edge.external.sender,
            edge.webhooks.sender,
            edge.replica.directory,
        ):
            stack.callback(part.close)
        stack.push_async_callback(edge.base.tasks.drain, 10.0)
        stack.enter_context(mock.patch.object(Directory, "is_due", False))
        yield BareEdge(edge, core)
