"""Uploads that wait together share their copy and their entry, and each gets its own answer."""

import asyncio
import hashlib
from types import SimpleNamespace

from support.fake_core import FakeCore

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.request.origin import Clock, Origin
from quorepo.rpc.edge.request.tasks import Tasks
from quorepo.rpc.edge.writes.lfs_uploads import LfsUploads
from quorepo.storage.errors import NotFound


async def test_concurrent_uploads_share_one_log_entry_per_repository_and_actor(tmp_path):
    core, disk = FakeCore(tmp_path), SimpleNamespace(check_new=lambda size: None)
    uploads = LfsUploads(core, disk, Tasks(), Clock(), tmp_path)
    create = Origin.of_node("alice").command()
    create.create_repository.CopyFrom(log_pb2.CreateRepository(repository_id="a", object_format=1))
    core.apply(1, create)

    async def add(repository_id, actor, content):
        async def chunks():
            yield content

        oid = hashlib.sha256(content).digest()
        # The request began longer ago than the log remembers requests.
        origin = Origin.of_node(actor, clock_ms=lambda: 1)
        await uploads.add(1, repository_id, oid, len(content), chunks(), origin)

    askers = [("a", "alice")] * 20 + [("a", "bob"), ("missing", "alice")]
    answers = await asyncio.gather(
        *(add(*asker, bytes(500_000 + number)) for number, asker in enumerate(askers)),
        return_exceptions=True,
    )
    await core.close()
    assert answers[:-1] == [None] * 21
    assert isinstance(answers[-1], NotFound)
    entries = [(command.actor, len(command.add_lfs_files.files)) for command in core.commands]
    assert entries == [("alice", 20), ("bob", 1), ("alice", 1)]
    assert len(list(tmp_path.glob("groups/1/lfs/*/*"))) == len(askers)
