"""While too many new bytes wait for the tier, an edge takes no more, and still takes deletions."""

import os

import pytest
from support.git import refs_of
from support.grpc_api import serving_api
from support.lfs_http import Lfs, message

from quorepo import errors
from quorepo.cluster.state.machine.lookups.tier import backlog_after
from quorepo.internal.v1 import log_pb2
from quorepo.types import FileAction, Signature

LIMIT = "tier.backlog_bytes_max"


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    tier = {"url": (folder / "tier").as_uri(), "backlog_bytes_max": 10_000}
    with serving_api(folder / "data", tier=tier) as api:
        yield api


def apply(server, **body):
    command = server.edge.base.origins.new("archiver").command()
    command.MergeFrom(log_pb2.Command(**body))
    assert not server.do(server.core.propose(1, command, 5)).HasField("rejection")


def test_pushes_and_lfs_uploads_are_refused_while_the_storage_tier_backlog_is_at_its_limit(
    api, client, work, tmp_path
):
    server = api.under_test
    url, lfs = server.url("app"), Lfs(server.address, "app")
    work.commit("before the tier", {"old": os.urandom(20_000)})
    work.git("push", url, "main", "main:other", "main:third")
    work.git("push", server.url("doomed"), "main")
    apply(server, enable_tier={"tier_id": b"tier"})
    link = lfs.link("upload", b"new")
    accepted = work.commit("larger than the limit", {"new": os.urandom(20_000)})
    work.git("push", url, "main")

    work.commit("refused", {"more": os.urandom(2_000_000)})
    refused = work.git("push", url, "main", check=False).stderr
    assert LIMIT in refused
    assert "quorepo tier status" in refused
    for answer in (lfs.batch("upload", b"new"), lfs.follow(link, b"new")):
        assert LIMIT in message(answer)[1]
    assert lfs.batch("upload", b"new").status == 429
    work.git("bundle", "create", str(bundle := tmp_path / "bundle"), "main")
    files, author = [FileAction("write", "file", b"text")], Signature("Ada", "ada@example.com")
    for write in (
        lambda: client.imports.from_bundle("imported", bundle),
        lambda: client.operations.commit_files("app", "main", files, message="m", author=author),
        lambda: client.repositories.fork("app", "copy", separate=True),
    ):
        with pytest.raises(errors.StorageFull, match=LIMIT):
            write()
    assert refs_of(url)["refs/heads/main"] == accepted

    work.git("push", url, ":other")
    client.operations.delete_branch("app", "third")
    client.repositories.delete("doomed")
    assert set(refs_of(url)) == {"HEAD", "refs/heads/main"}

    names = [one.file.digest for one in server.edge.replica.states.reader(1).read(backlog_after)]
    apply(server, stored={"tier_id": b"tier", "epoch": 1, "names": names})
    lfs.upload(b"new")
    work.git("push", url, "main")
