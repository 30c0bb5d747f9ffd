"""Calls that change something, each ready to be made: for tests that repeat them with their id.

`CASES`, `MEMBERS` and `ACCESS` cover every method of the API that takes a request id; see
`test_leader_change.py`.
"""

import base64
import dataclasses
import hashlib
import uuid
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

import grpc
from google.protobuf.message_factory import GetMessageClass

import quorepo
from quorepo.rpc.client.content_codecs import signature_message
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.types import FileAction
from quorepo.v1 import (
    cluster_pb2,
    import_pb2,
    lfs_pb2,
    operation_pb2,
    ref_pb2,
    repository_pb2,
    transfer_pb2,
)
from support.api.access_requests import FIELDS
from support.api.api_calls import METHODS, Call, invoke
from support.demo import Demo
from support.lfs_http import Lfs
from support.load.operators import ADA
from support.nodes.membership import peer_address
from support.raw_http import ZERO, blob_entry, blob_id, commands, pack

ADA_MESSAGE = signature_message(ADA)
OPERATION = operation_pb2


@dataclasses.dataclass(frozen=True, slots=True)
class Case:
    """How one call is got ready.

    Attributes:
        make: prepares a repository at a path, which has a file on main, and gives the request.
        changes: of the storage group that the call makes.
        told: what of its answer is the same when it is repeated.
    """

    make: Callable[[quorepo.Client, str, Demo], Any]
    changes: int = 1
    told: Callable[[Any], Any] = lambda answer: answer


def request_of(name: str, client: quorepo.Client, path: str, demo: Demo) -> Call:
    """A call with a request id of its own."""
    request = {**CASES, **MEMBERS, **ACCESS}[name].make(client, path, demo)
    first = request[0].header if isinstance(request, tuple) else request
    made = new_request_uuid()
    if name == "RefService/BatchUpdateRefs":
        for item in request.requests:
            item.request_id = str(new_request_uuid())
    else:
        first.request_id = made.bytes if isinstance(first.request_id, bytes) else str(made)
    return Call(name.partition(" ")[0], request)


def lasting_part(call: Call, answer: Any) -> Any:
    """Returns the part of an answer that a retry gets even after other changes."""
    match call.method:
        case "MirrorService/SyncMirrors":  # the rest describes the latest run
            return [mirror.url for mirror in answer.mirrors]
        case "RepositoryService/PurgeRepository":  # the list of shared packs is erased
            return answer.repository_id, answer.path, answer.revision
        case "AccessService/SetBinding":  # the others warn of paths that are missing now
            return answer.warnings[0]
    return (CASES | MEMBERS | ACCESS)[call.method].told(answer)


def _commit(client: quorepo.Client, path: str, branch: str) -> str:
    """A commit of a branch's own."""
    name = f"{branch}-{uuid.uuid4().hex}"
    made = client.operations.commit_files(
        path, branch, [FileAction("create", name, name.encode())],
        message=name, author=ADA, start="main",
    )  # fmt: skip
    return made.commit_oid


def _stream(kind: Any, header: Any, content: bytes, *between: Any) -> tuple[Any, ...]:
    """As all streams of the API are: header, chunks, digest."""
    chunk = () if between else (kind(chunk=content),)
    return (kind(header=header), *between, *chunk, kind(sha256=hashlib.sha256(content).digest()))


# ---- commits and refs


def commit_files(_client: quorepo.Client, path: str, _demo: Demo) -> Any:
    kind = OPERATION.CommitFilesRequest
    header = kind.Header(repository=path, branch=b"main", message=b"once", author=ADA_MESSAGE)
    action = kind.Action(kind=kind.KIND_CREATE, path=b"once", content=b"content")
    return _stream(kind, header, b"content", kind(action=action))


def merge(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    _commit(client, path, "topic")
    _commit(client, path, "main")
    return OPERATION.MergeRequest(
        repository=path, branch=b"main", source=b"topic", author=ADA_MESSAGE
    )


def fast_forward(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    _commit(client, path, "ahead")
    return OPERATION.MergeRequest(repository=path, branch=b"main", source=b"ahead")


def fetch_ref(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    source = client.repositories.fork(path, f"{path}-source").path
    _commit(client, source, "fetched")
    foreign = {"repository": source, "revision": b"fetched"}
    return OPERATION.FetchRefRequest(repository=path, name=b"fetched", foreign=foreign)


def cherry_pick(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    oid = _commit(client, path, "picked")
    return OPERATION.CherryPickRequest(
        repository=path, branch=b"main", commit=oid.encode(), committer=ADA_MESSAGE
    )


def revert(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    oid = _commit(client, path, "main")
    return OPERATION.RevertRequest(
        repository=path, branch=b"main", commit=oid.encode(), author=ADA_MESSAGE
    )


def rebase(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    _commit(client, path, "moving")
    _commit(client, path, "main")
    return OPERATION.RebaseRequest(
        repository=path, branch=b"moving", onto=b"main", committer=ADA_MESSAGE
    )


def create_branch(_client: quorepo.Client, path: str, _demo: Demo) -> Any:
    return OPERATION.CreateBranchRequest(repository=path, branch=b"new", start=b"main")


def delete_branch(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    client.operations.create_branch(path, "old", "main")
    return OPERATION.DeleteBranchRequest(repository=path, branch=b"old")


def create_tag(_client: quorepo.Client, path: str, _demo: Demo) -> Any:
    return OPERATION.CreateTagRequest(
        repository=path, tag=b"new", target=b"main", message=b"new", tagger=ADA_MESSAGE
    )


def delete_tag(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    client.operations.create_tag(path, "old", "main")
    return OPERATION.DeleteTagRequest(repository=path, tag=b"old")


def update_refs(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    oid = client.refs.get(path, "refs/heads/main").oid
    updates = [
        ref_pb2.RefUpdate(name=b"refs/x/%d" % n, new_oid=oid, expected_old_oid="") for n in range(3)
    ]
    return ref_pb2.UpdateRefsRequest(repository=path, updates=updates)


def batch_update_refs(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    oid = client.refs.get(path, "refs/heads/main").oid
    requests = []
    for number in range(3):
        name = b"refs/y/%d" % number
        update = ref_pb2.RefUpdate(name=name, new_oid=oid, expected_old_oid="")
        requests.append(ref_pb2.UpdateRefsRequest(repository=path, updates=[update]))
    return ref_pb2.BatchUpdateRefsRequest(requests=requests)


def delete_refs(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    client.operations.create_branch(path, "old", "main")
    return ref_pb2.DeleteRefsRequest(repository=path, names=[b"refs/heads/old"])


def restore_refs(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    client.operations.create_branch(path, "lost", "main")
    deletion = client.refs.delete(path, ["refs/heads/lost"])
    _commit(client, path, "main")
    return ref_pb2.RestoreRefsRequest(repository=path, before=dataclasses.asdict(deletion))


def set_head(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    oid = client.refs.get(path, "refs/heads/main").oid
    return ref_pb2.SetHeadRequest(repository=path, oid=oid)


def set_default_branch(_client: quorepo.Client, path: str, _demo: Demo) -> Any:
    return ref_pb2.SetDefaultBranchRequest(repository=path, branch=b"merged")


def receive_pack(_client: quorepo.Client, path: str, _demo: Demo) -> Any:
    content = path.encode()
    line = f"{ZERO} {blob_id(content)} refs/tags/pushed"
    header = transfer_pb2.TransferHeader(repository=path)
    # No side band: how much progress it carries depends on how long the call takes.
    body = commands(line, capabilities="report-status") + pack(blob_entry(content))
    return _stream(transfer_pb2.ReceivePackRequest, header, body)


# ---- repositories


def update_repository(_client: quorepo.Client, path: str, _demo: Demo) -> Any:
    return repository_pb2.UpdateRepositoryRequest(path=path, description="new")


def expire(_client: quorepo.Client, path: str, _demo: Demo) -> Any:
    return repository_pb2.ExpireRepositoryRequest(path=path, expires_in_s=86_400)


def rename(_client: quorepo.Client, path: str, _demo: Demo) -> Any:
    return repository_pb2.RenameRepositoryRequest(path=path, new_path=f"{path}-renamed")


def fork(_client: quorepo.Client, path: str, _demo: Demo) -> Any:
    return repository_pb2.ForkRepositoryRequest(path=path, new_path=f"{path}-fork")


def delete(_client: quorepo.Client, path: str, _demo: Demo) -> Any:
    return repository_pb2.DeleteRepositoryRequest(path=path)


def undelete(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    found = client.repositories.get(path)
    client.repositories.delete(path)
    return repository_pb2.UndeleteRepositoryRequest(repository_id=found.repository_id)


def purge(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    client.repositories.delete(path)
    return repository_pb2.PurgeRepositoryRequest(path=path)


def create(_client: quorepo.Client, path: str, _demo: Demo) -> Any:
    return repository_pb2.CreateRepositoryRequest(path=f"{path}-new")


def optimize(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    _commit(client, path, "main")
    return repository_pb2.OptimizeRepositoryRequest(path=path)


def prune(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    _commit(client, path, "gone")
    client.operations.delete_branch(path, "gone")
    _commit(client, path, "main")  # log time goes on: nothing leads to it since a while
    return repository_pb2.PruneRepositoryRequest(path=path, grace_s=0)


def delete_lock(_client: quorepo.Client, path: str, demo: Demo) -> Any:
    node = next(node for node in demo.nodes.values() if node.alive())
    lfs = Lfs(urlsplit(node.http).netloc, path, demo.token)
    assert lfs.ask("POST", f"/{path}/info/lfs/locks", '{"path": "a"}', lfs.headers).status == 201
    return lfs_pb2.DeleteLfsLockRequest(repository=path, file_path="a")


def from_bundle(client: quorepo.Client, path: str, _demo: Demo) -> Any:
    kind = import_pb2.CreateRepositoryFromBundleRequest
    bundle = b"".join(client.repositories.bundle(path))
    return _stream(kind, kind.Header(path=f"{path}-bundle"), bundle)


def import_repository(_client: quorepo.Client, path: str, demo: Demo) -> Any:
    """From a node of the same cluster, which is a git server as any other."""
    secret = base64.b64encode(f"admin:{demo.token}".encode()).decode()
    return import_pb2.ImportRepositoryRequest(
        path=f"{path}-import", url=f"{demo.nodes['n2'].http}/{path}.git",
        authorization=f"Basic {secret}",
    )  # fmt: skip


# ---- the cluster


def drain(_client: quorepo.Client, _path: str, _demo: Demo) -> Any:
    return cluster_pb2.DrainNodeRequest(node="n2")


def undrain(client: quorepo.Client, _path: str, _demo: Demo) -> Any:
    client.cluster.drain_node("n2")
    return cluster_pb2.UndrainNodeRequest(node="n2")


def revoke(_client: quorepo.Client, _path: str, demo: Demo) -> Any:
    with grpc.insecure_channel(demo.nodes["n1"].grpc) as channel:
        make = Call("ClusterService/CreateJoinToken", cluster_pb2.CreateJoinTokenRequest(node="n7"))
        invoke(channel, demo.token, make)
        ask = Call("ClusterService/ListJoinTokens", cluster_pb2.ListJoinTokensRequest())
        newest = invoke(channel, demo.token, ask).tokens[0]
    return cluster_pb2.RevokeJoinTokenRequest(id=newest.id)


def _member(kind: Any, **fields: Any) -> Callable[[quorepo.Client, str, Demo], Any]:
    """A change of the node n4, which the test has brought to where it can be made."""
    return lambda _client, _path, _demo: kind(**fields)


def add(_client: quorepo.Client, _path: str, demo: Demo) -> Any:
    address = peer_address(demo, "n4")
    return cluster_pb2.AddNodeRequest(node="n4", peer_address=address, keep_learner=True)


def _planned(answer: Any) -> Any:
    """The rest of it is how the cluster is at that moment."""
    return answer.plan.action, answer.plan.node


def _changed(answer: Any) -> str:
    return str(getattr(answer, "change", answer).change_id)


def _made(answer: Any) -> Any:
    """An operation has a name on each node that is asked."""
    return answer.operation.state, answer.operation.path, answer.revision


def _of_access(name: str) -> Case:
    """A repeat has the same answer, except for the nodes that are behind at that moment."""
    kind = GetMessageClass(METHODS[name].input_type)
    varying = {"change", "nodes_behind"}
    if name.endswith(("RemoveBinding", "RemoveIssuer")):
        varying.add("warnings")  # they are about paths that only the removed record named
    return Case(
        lambda _client, path, demo: kind(**FIELDS[name](demo, path)),
        changes=0,
        told=lambda answer: [
            value for field, value in answer.ListFields() if field.name not in varying
        ],
    )


ACCESS = {name: _of_access(name) for name in FIELDS}
CASES = {
    # All changes of access go through one `commit`. These would fail if they were applied twice.
    **{name: ACCESS[name] for name in ("UserService/AddUser", "UserService/RemoveUser")},
    "OperationService/CommitFiles": Case(commit_files),
    "OperationService/Merge": Case(merge),
    "OperationService/Merge fast-forward": Case(fast_forward),
    "OperationService/FetchRef": Case(fetch_ref),
    "OperationService/CherryPick": Case(cherry_pick),
    "OperationService/Revert": Case(revert),
    "OperationService/Rebase": Case(rebase),
    "OperationService/CreateBranch": Case(create_branch),
    "OperationService/DeleteBranch": Case(delete_branch),
    "OperationService/CreateTag": Case(create_tag),
    "OperationService/DeleteTag": Case(delete_tag),
    "RefService/UpdateRefs": Case(update_refs),
    "RefService/BatchUpdateRefs": Case(batch_update_refs, changes=3),
    "RefService/DeleteRefs": Case(delete_refs),
    "RefService/RestoreRefs": Case(restore_refs),
    "RefService/SetHead": Case(set_head),
    "RefService/SetDefaultBranch": Case(set_default_branch),
    "TransferService/ReceivePack": Case(receive_pack),
    "LfsService/DeleteLfsLock": Case(delete_lock, changes=0),
    "RepositoryService/UpdateRepository": Case(update_repository),
    "RepositoryService/RenameRepository": Case(rename, changes=0),
    "RepositoryService/ForkRepository": Case(fork),
    "RepositoryService/ExpireRepository": Case(expire),
    "RepositoryService/DeleteRepository": Case(delete),
    "RepositoryService/UndeleteRepository": Case(undelete),
    "RepositoryService/PurgeRepository": Case(purge, changes=0),
    "RepositoryService/CreateRepository": Case(create),
    # Maintenance does what is left to do: a repeat finds nothing, and says so.
    "RepositoryService/OptimizeRepository": Case(
        optimize, changes=0, told=lambda answer: answer.revision
    ),
    "RepositoryService/PruneRepository": Case(
        prune, changes=0, told=lambda answer: answer.revision
    ),
    "ImportService/CreateRepositoryFromBundle": Case(from_bundle),
    "ImportService/ImportRepository": Case(import_repository, told=_made),
    "ClusterService/DrainNode": Case(drain, changes=0, told=_planned),
    "ClusterService/UndrainNode": Case(undrain, changes=0, told=_planned),
    # Nothing is kept of a token that was revoked.
    "ClusterService/RevokeJoinToken": Case(revoke, 0, lambda answer: answer.token.id),
}
MEMBERS = {
    "ClusterService/AddNode": Case(add, 0, _changed),
    "ClusterService/PromoteNode": Case(
        _member(cluster_pb2.PromoteNodeRequest, node="n4"), 0, _changed
    ),
    "ClusterService/DemoteNode": Case(
        _member(cluster_pb2.DemoteNodeRequest, node="n4"), 0, _changed
    ),
    "ClusterService/ReplaceNode": Case(
        _member(cluster_pb2.ReplaceNodeRequest, node="n4"), 0, _changed
    ),
    "ClusterService/CancelMembershipChange": Case(
        _member(cluster_pb2.CancelMembershipChangeRequest), 0, _changed
    ),
    "ClusterService/RemoveNode": Case(
        _member(cluster_pb2.RemoveNodeRequest, node="n4"), 0, _changed
    ),
}
