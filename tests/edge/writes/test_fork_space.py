"""A fork that would not fit on the disks is refused before the log."""

import os
import random

import pytest
from support.edge import TOKEN
from support.links import limit_links

import quorepo
from quorepo import errors
from quorepo.internal.v1 import core_pb2
from quorepo.rpc.edge.writes import fork_space
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.types import RefUpdate

PACK_BYTES = 2_000_000


@pytest.fixture
def client(api):
    with quorepo.Client(api.under_test.edge.config.listen.grpc, token=TOKEN) as client:
        yield client


@pytest.fixture
def template(api, work, path, monkeypatch):
    """A repository whose pack takes one more link."""
    work.commit("large", {"large": random.Random(path).randbytes(PACK_BYTES)})
    work.git("push", "-q", api.under_test.url(path), "main")
    limit_links(monkeypatch, 2)
    monkeypatch.setattr(fork_space, "_LINKS_MIN", 2)
    return path


@pytest.fixture
def leave(api, monkeypatch):
    """Sets what is free above the reserve."""
    storage = api.under_test.edge.config.storage

    def leave(size=10**12, inodes=10**6):
        free, files = storage.reserve_bytes + size, storage.reserve_inodes + inodes
        found = os.statvfs_result((1, 1, free, free, free, files, files, files, 0, 255))
        monkeypatch.setattr(os, "statvfs", lambda _: found)

    return leave


def refusal(api, client, source):
    entries = len(api.under_test.core.entries)
    with pytest.raises(errors.ApiError, match="no disk space to fork") as caught:
        client.repositories.fork(source, f"{source}-refused")
    assert caught.value.reason == "STORAGE_FULL"
    assert len(api.under_test.core.entries) == entries
    return str(caught.value)


def test_fork_needs_space_for_the_pack_only_if_it_cannot_hard_link(api, client, template, leave):
    leave(PACK_BYTES // 2)
    request_id = str(new_request_uuid())
    first = client.repositories.fork(template, f"{template}-1", request_id=request_id)
    assert "hard link limit" in refusal(api, client, template)
    assert client.repositories.fork(template, f"{template}-1", request_id=request_id) == first
    leave()
    client.repositories.fork(template, f"{template}-2")
    assert len(client.blobs.file(f"{template}-2", "large").data) == PACK_BYTES


def test_fork_is_refused_unless_its_pack_copy_fits_on_a_majority(
    api, client, template, monkeypatch
):
    client.repositories.fork(template, f"{template}-1")
    free = {"n1": 10**12, "n2": PACK_BYTES, "n3": PACK_BYTES}

    own_status = api.under_test.core.status

    async def status(*arguments, **options):  # the edge's watches ask too
        found = await own_status(*arguments, **options)
        views = [{"node": name, "condition": {"disk_free_bytes": free[name]}} for name in free]
        found.ClearField("views")
        found.MergeFrom(core_pb2.CoreStatus(views=views))
        return found

    monkeypatch.setattr(api.under_test.core, "status", status)
    assert "on n2, n3" in refusal(api, client, template)
    free["n2"] = 10**12
    client.repositories.fork(template, f"{template}-2")


def test_fork_is_refused_without_space_for_its_refs_or_enough_inodes(api, client, pushed, leave):
    tip = client.refs.get(pushed, "refs/heads/main").oid
    client.refs.update(pushed, [RefUpdate(f"refs/tags/t{n}", tip, "") for n in range(3000)])
    leave(1_000_000)
    assert "storage.reserve_bytes on n1" in refusal(api, client, pushed)
    leave(inodes=5)
    assert "storage.reserve_inodes" in refusal(api, client, pushed)
