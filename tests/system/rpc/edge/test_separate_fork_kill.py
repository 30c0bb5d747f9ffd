"""A separate fork whose edge is killed appears whole or not at all, and a repeat completes it."""

import uuid

import grpc
import pytest
from support.git import clone, git
from support.lfs_pointers import oid, pointer

import quorepo
from quorepo.storage.failpoints import ENVIRONMENT_VARIABLE
from quorepo.types import FileAction, Signature
from quorepo.v1 import repository_pb2, repository_pb2_grpc

pytestmark = [pytest.mark.system, pytest.mark.any_cluster]

CONTENT = b"a large file"
STEPS = ("reserved", "filled", "has its end", "has its files", "published")


@pytest.mark.parametrize(
    "step", [s if s == "filled" else pytest.param(s, marks=pytest.mark.slow) for s in STEPS]
)
def test_killed_fork_is_all_or_nothing_and_a_retry_completes_it(reused_cluster, tmp_path, step):
    demo, request_id = reused_cluster, str(uuid.uuid4())
    source, path = f"{request_id}/app", f"{request_id}/fork"
    (tmp_path / "file").write_bytes(CONTENT)
    with quorepo.Client(demo.nodes["n1"].grpc, token=demo.token) as client:
        client.repositories.create(source)
        client.lfs.upload(source, tmp_path / "file", oid_sha256=oid(CONTENT).hex())
        files, ann = [FileAction("write", "large", pointer(CONTENT))], Signature("A", "a@b.org")
        client.operations.commit_files(source, "main", files, message="add", author=ann)
        demo.kill("n3")
        point = f"edge.propose.after_answer=kill@{STEPS.index(step) + 1}"
        demo.restart("n3", **{ENVIRONMENT_VARIABLE: point})
        demo.wait_until_serving("n3")
        target = {"path": path, "only": ["main"], "separate": True, "expires_in_s": 3600}
        request = repository_pb2.ForkRepositoryRequest(
            request_id=request_id, path=source, fork_target=target
        )
        with grpc.insecure_channel(demo.nodes["n3"].grpc) as channel:
            fork = repository_pb2_grpc.RepositoryServiceStub(channel).ForkRepository
            with pytest.raises(grpc.RpcError, match="UNAVAILABLE"):
                fork(request, metadata=[("authorization", f"Bearer {demo.token}")])
        assert client.repositories.exists(path) == (step == "published")

        first = client.call(request)
        client.operations.create_branch(source, "later", "main")
        assert client.call(request) == first
        assert client.repositories.get(path).expire_time is not None
        assert [file.oid_sha256 for file in client.lfs.files(path)] == [oid(CONTENT).hex()]
        assert not list(client.repositories.list(".importing/"))
    git("fsck", cwd=clone(demo.url("n2", path), tmp_path / "copy", "--bare"))
