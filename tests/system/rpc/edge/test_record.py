"""The record of what was done: each change and each refusal has one line, whatever the door.

One cluster that logs JSON at debug level serves all of it. A request is found by what only it has:
its id, or its path.
"""

import base64
import dataclasses
import hashlib
import json
import re
import subprocess
import sys
import time
import urllib.error
import urllib.request
import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import grpc
import pytest
from support.api.api_calls import Call, everything_allowed, invoke
from support.api.once import ACCESS, CASES, request_of
from support.demo import Demo, free_base_port
from support.git import WorkTree, git
from support.load.operators import ADA, prepare
from support.raw_http import PUSH_TYPE, ZERO, blob_entry, blob_id, commands, pack
from support.ssh import make_key, needs_openssh, with_key
from support.waiting import eventually

import quorepo
from quorepo.rpc.cli.demo import demo_folder as layout
from quorepo.rpc.common.methods import all_methods
from quorepo.rpc.edge.access.refused_logins import LINES_MAX
from quorepo.types import FileAction, RefUpdate
from quorepo.v1 import access_pb2, cluster_pb2, import_pb2, ref_pb2, repository_pb2

pytestmark = pytest.mark.system

READER_TOKEN = "a-token-that-may-only-read"
ASKED = "n1"  # the node that every request goes to
Line = dict[str, Any]


class Cluster:
    """A demo, the keys of its users, and the lines of its nodes."""

    def __init__(self, demo: Demo, keys: dict[str, Path]) -> None:
        self.demo, self.keys = demo, keys
        self.client = quorepo.Client(demo.nodes[ASKED].grpc, token=demo.token)
        self.channel = grpc.insecure_channel(demo.nodes[ASKED].grpc)
        self.ssh = next(n["ssh"] for n in demo.status()["nodes"] if n["name"] == ASKED)

    def close(self) -> None:
        self.client.close()
        self.channel.close()

    def lines(self, *nodes: str) -> list[Line]:
        """Of these nodes, or all; each is one JSON object."""
        found = []
        for name in nodes or self.demo.nodes:
            text = (self.demo.directory / "logs" / f"{name}.log").read_text()
            whole = text[: text.rfind("\n") + 1]  # the last one may be half written
            found += [json.loads(line) for line in whole.splitlines()]
        return found

    def record(self, is_it: Callable[[Line], bool]) -> Line:
        """The one line of the record that is about a request."""

        def found() -> list[Line]:
            return [line for line in self.lines() if line["message"] == "change" and is_it(line)]

        eventually(found, what="a line of the record")
        # Whatever the same request has besides is written before the line of a later one.
        last = f"later/{uuid.uuid4().hex}"
        with pytest.raises(grpc.RpcError):
            self.call("RepositoryService/DeleteRepository",
                      repository_pb2.DeleteRepositoryRequest(path=last))  # fmt: skip
        eventually(lambda: any(line.get("path") == last for line in self.lines(ASKED)))
        (line,) = found()
        return line

    def call(self, method: str, request: Any, token: str = "") -> Any:
        return invoke(self.channel, token or self.demo.token, Call(method, request))

    def push(self, work: WorkTree, path: str, *refspecs: str, token: str = "") -> bool:
        """Over HTTP; tells whether git was content."""
        url = self.demo.url(ASKED, path)
        url = url.replace(self.demo.token, token) if token else url
        return work.git("push", url, *refspecs, check=False).returncode == 0

    def push_by_ssh(self, work: WorkTree, path: str, refspec: str, user: str) -> bool:
        url, environment = f"ssh://git@{self.ssh}/{path}", with_key(self.keys[user])
        return work.git("push", url, refspec, check=False, environment=environment).returncode == 0

    def post_push(self, path: str, body: bytes) -> None:
        """What no git would send."""
        host = self.demo.nodes[ASKED].http
        request = urllib.request.Request(f"{host}/{path}/git-receive-pack", body)
        request.add_header("Content-Type", PUSH_TYPE)
        manager = urllib.request.HTTPPasswordMgrWithPriorAuth()
        manager.add_password(None, host, "admin", self.demo.token, is_authenticated=True)
        opener = urllib.request.build_opener(urllib.request.HTTPBasicAuthHandler(manager))
        with opener.open(request, timeout=30) as answer:
            answer.read()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    folder = tmp_path_factory.mktemp("record")
    keys = {name: folder / name for name in ("boss", "reader", "outsider")}
    lines = {name: make_key(path) for name, path in keys.items()}
    directory, base_port = folder / "demo", free_base_port(3)
    layout.prepare(directory, 3, base_port, ssh_key=lines["boss"])
    digest = hashlib.sha256(READER_TOKEN.encode()).hexdigest()
    reader = f'{{ role = "read", sha256 = "{digest}", ssh_keys = [{json.dumps(lines["reader"])}] }}'
    with (directory / "secrets" / "tokens").open("a") as tokens:
        tokens.write(f"\nreader = {reader}\n")
    with pytest.MonkeyPatch.context() as patch, everything_allowed(directory):
        patch.setenv("QUOREPO_LOG__FORMAT", "json")
        patch.setenv("QUOREPO_LOG__LEVEL", "debug")
        with Demo(directory, "--ssh-key", f"{keys['boss']}.pub", base_port=base_port) as demo:
            found = Cluster(demo, keys)
            yield found
            found.close()


def fields_of(line: Line, expected: Line) -> Line:
    """Those that are compared."""
    return {key: line.get(key) for key in expected}


def by(user: str, role: str, via: str, **more: object) -> Line:
    return {"user": user, "role": role, "via": via, "client": "127.0.0.1", "node": ASKED, **more}


def ref(name: str, old: str | None, new: str, **more: object) -> Line:
    return {"name": name, "old": old, "new": new, **more}


# ---- git over HTTP


@dataclasses.dataclass(frozen=True)
class Push:
    """Something that a git client does, and what is told of it."""

    what: str
    do: Callable[[], bool]
    done: bool
    told: Line


def test_http_push_logs_one_audit_line(cluster: Cluster, work: WorkTree) -> None:
    def refused_by_fsck() -> bool:
        tree = work.git("rev-parse", "HEAD^{tree}").stdout.strip()
        text = f"tree {tree}\nauthor nobody 1 +0000\ncommitter nobody 1 +0000\n\nbad\n"
        arguments = ("hash-object", "-t", "commit", "--literally", "-w", "--stdin")
        bad = git(*arguments, cwd=work.path, stdin=text.encode()).stdout.strip()
        return cluster.push(work, path(), f"{bad}:refs/heads/bad")

    number = iter(range(100))
    current = [""]

    def path() -> str:
        return current[0]

    first, second = work.commit("first"), work.commit("second")
    boss = by("admin", "admin", "http", action="push")
    steps = [
        Push("creates", lambda: cluster.push(work, path(), f"{first}:refs/heads/main"), True,
             {**boss, "outcome": "applied", "refs": [ref("refs/heads/main", "", first)]}),
        Push("moves", lambda: cluster.push(work, path(), f"{second}:refs/heads/main"), True,
             {**boss, "outcome": "applied", "refs": [ref("refs/heads/main", first, second)]}),
        Push("forces", lambda: cluster.push(work, path(), f"+{first}:refs/heads/main"), True,
             {**boss, "outcome": "applied", "refs": [ref("refs/heads/main", second, first)]}),
        Push("two refs, one of them refused",
             lambda: cluster.push(work, path(), f"{first}:refs/heads/x", ":refs/heads/main"), False,
             {**boss, "outcome": "partial", "refs_refused": 1}),
        Push("deletes", lambda: cluster.push(work, path(), ":refs/heads/x"), True,
             {**boss, "outcome": "applied", "refs": [ref("refs/heads/x", first, "")]}),
        Push("objects that fsck refuses", refused_by_fsck, False,
             {**boss, "outcome": "refused", "reason": "CORRUPT_PACK", "refs_refused": 1}),
        Push("may only read",
             lambda: cluster.push(work, path(), "main", token=READER_TOKEN), False,
             {**by("reader", "read", "http"), "outcome": "refused", "reason": "PERMISSION_DENIED"}),
        Push("many refs",
             lambda: cluster.push(work, path(), *(f"{first}:refs/many/{n}" for n in range(13))),
             True, {**boss, "outcome": "applied", "refs_more": 3}),
    ]  # fmt: skip
    base = f"http/{uuid.uuid4().hex[:8]}"
    for step in steps:
        # Each step has a path of its own: a repository that is renamed between them.
        former, current[0] = current[0], f"{base}-{next(number)}"
        if former:
            cluster.client.repositories.rename(former, path())
        began = time.monotonic()
        assert step.do() is step.done, step.what
        line = cluster.record(lambda line: line["path"] == path() and line["action"] == "push")
        assert fields_of(line, step.told) == step.told, step.what
        assert 0 < line["seconds"] < time.monotonic() - began, step.what


def test_malformed_push_is_refused_and_logs_an_audit_line(cluster: Cluster) -> None:
    path, content = f"raw/{uuid.uuid4().hex[:8]}", b"content"
    body = pack(blob_entry(content))
    cluster.post_push(path, commands(f"{ZERO} {blob_id(content)} refs/tags/a") + body)
    cluster.record(lambda line: line["path"] == path)
    cases = {
        # A value that the ref does not have, and names that git refuses.
        f"{'1' * 40} {ZERO} refs/tags/a": ("stale info", ref("refs/tags/a", "1" * 40, "")),
        f"{ZERO} {blob_id(content)} refs/tags/a b": (
            "funny refname",
            ref("refs/tags/a b", "", blob_id(content)),
        ),
    }
    for command, (why, told) in cases.items():
        cluster.post_push(path, commands(command) + (b"" if command.endswith("tags/a") else body))
        name = told["name"]

        def is_it(line: Line, name: str = name) -> bool:
            refused = line["path"] == path and line["outcome"] == "refused"
            return refused and bool(line["refs"][0]["name"] == name)

        line = cluster.record(is_it)
        assert line["refs"] == [{**told, "refused": True}]
        assert why in line["why"]


def test_refused_logins_are_logged_up_to_a_limit_and_then_counted(
    cluster: Cluster, work: WorkTree
) -> None:
    work.commit("first")
    path = f"login/{uuid.uuid4().hex[:8]}"
    for _ in range(LINES_MAX + 3):
        assert not cluster.push(work, path, "main", token="a-wrong-one")

    def refused() -> list[Line]:
        return [line for line in cluster.lines(ASKED) if line["message"] == "login refused"]

    eventually(lambda: len(refused()) >= LINES_MAX)
    assert not any(line.get("path") == path for line in cluster.lines() if "role" in line)
    more = eventually(
        lambda: [line for line in cluster.lines(ASKED) if line["message"] == "more logins refused"],
        timeout_s=90, what="how many lines were left out",
    )  # fmt: skip
    assert more[0]["client"] == "127.0.0.1"
    assert more[0]["left_out"] >= 3


# ---- git over SSH


@needs_openssh
def test_ssh_push_logs_one_audit_line(cluster: Cluster, work: WorkTree) -> None:
    first, path = work.commit("first"), f"ssh/{uuid.uuid4().hex[:8]}"
    assert cluster.push_by_ssh(work, path, "main", "boss")
    told = by("ssh", "admin", "ssh", action="push", outcome="applied")
    told["refs"] = [ref("refs/heads/main", "", first)]
    assert fields_of(cluster.record(lambda line: line["path"] == path), told) == told
    assert not cluster.push_by_ssh(work, f"{path}-2", "main", "reader")
    told = by("reader", "read", "ssh", outcome="refused", reason="PERMISSION_DENIED")
    assert fields_of(cluster.record(lambda line: line["path"] == f"{path}-2"), told) == told
    assert not cluster.push_by_ssh(work, f"{path}-3", "main", "outsider")
    eventually(
        lambda: any(
            line["message"] == "login refused" and line["via"] == "ssh"
            for line in cluster.lines(ASKED)
        )
    )


# ---- gRPC

# What a line has of each method's good request, besides who asked, the path and the request id.
DETAILS: dict[str, Line] = {
    "UserService/AddUser": {"subject": ...},
    "RuleService/SetRule": {"subject": "kept"},
    "AccessService/SetGrant": {"subject": "@team"},
    "OperationService/Rebase": {"forced": True},
    "RefService/DeleteRefs": {"forced": True},
    "RefService/RestoreRefs": {"forced": True},
    "RepositoryService/RenameRepository": {"new_path": ...},
    "RepositoryService/UndeleteRepository": {"repository_id": ...},
    "ImportService/ImportRepository": {"source": "url", "host": "127.0.0.1"},
    "ImportService/CreateRepositoryFromBundle": {"source": "bundle"},
    "ClusterService/DrainNode": {"member": "n2"},
    "ClusterService/RevokeJoinToken": {"token": ...},
}
WITH_REFS = (
    "OperationService",
    "RefService/UpdateRefs",
    "RefService/DeleteRefs",
    "RefService/RestoreRefs",
    "TransferService",
)


@pytest.mark.parametrize("name", CASES | ACCESS)
def test_mutating_call_logs_one_audit_line(cluster: Cluster, name: str) -> None:
    path = f"grpc/{uuid.uuid4().hex[:8]}"
    prepare(cluster.client, path)
    call = request_of(name, cluster.client, path, cluster.demo)
    cluster.call(call.method, call.request)
    method = call.method.rpartition("/")[2]
    first = call.request[0].header if isinstance(call.request, tuple) else call.request
    requests = list(first.requests) if method == "BatchUpdateRefs" else [first]
    for request in requests:
        wanted = request.request_id
        wanted = str(uuid.UUID(bytes=wanted)) if isinstance(wanted, bytes) else wanted
        line = cluster.record(lambda line: line["request"] == wanted)  # noqa: B023
        told = by("admin", "admin", "grpc", outcome="applied")
        told["action"] = "push" if method == "ReceivePack" else method
        has_path = any(hasattr(first, field) for field in ("path", "rule", "callback", "mirror"))
        if name.startswith("ClusterService") or (name in ACCESS and not has_path):
            told["path"] = ""
        assert fields_of(line, told) == told
        assert line["path"].startswith(path if told.get("path") is None else "")
        for key, value in DETAILS.get(name, {}).items():
            assert line[key] if value is ... else line[key] == value
        if name.startswith(WITH_REFS):
            ids = [one[key] for one in line["refs"] for key in ("old", "new")]
            assert all(re.fullmatch("[0-9a-f]{40}|", one) for one in ids)
            assert any(ids)
    if name == "ClusterService/DrainNode":
        cluster.client.cluster.undrain_node("n2")


def test_cluster_service_calls_log_one_audit_line_each(cluster: Cluster) -> None:
    """Those that `once.py` does not know, because they can't be repeated, and refusals."""
    leader = cluster.demo.leader(1)
    to = next(name for name in cluster.demo.nodes if name != leader)
    pb = cluster_pb2
    node = f"x{uuid.uuid4().hex[:8]}"
    cases: list[tuple[str, Any, str, Line]] = [
        ("CreateJoinToken", pb.CreateJoinTokenRequest(node=node), "applied", {"token": ...}),
        ("TransferLeader", pb.TransferLeaderRequest(group=1, to_node=to), "applied", {}),
        ("CutHistory", pb.CutHistoryRequest(before={"seconds": 1}), "applied", {}),
        ("AddNode", pb.AddNodeRequest(node=node, peer_address="127.0.0.1:1"), "refused", {}),
        ("PromoteNode", pb.PromoteNodeRequest(node=node), "refused", {}),
        ("DemoteNode", pb.DemoteNodeRequest(node=node), "refused", {}),
        ("RemoveNode", pb.RemoveNodeRequest(node=node, force=True), "refused", {"forced": True}),
        ("ReplaceNode", pb.ReplaceNodeRequest(node=node), "refused", {}),
        ("CancelMembershipChange", pb.CancelMembershipChangeRequest(), "refused", {}),
    ]
    for method, request, outcome, details in cases:
        try:
            cluster.call(f"ClusterService/{method}", request)
            assert outcome == "applied", method
        except grpc.RpcError:
            assert outcome == "refused", method
        line = cluster.record(
            lambda line: line["action"] == method and line.get("member", node) == node  # noqa: B023
        )
        told = by("admin", "admin", "grpc", outcome=outcome)
        assert fields_of(line, told) == told, method
        assert bool(line.get("reason")) is (outcome == "refused"), method
        for key, value in details.items():
            assert line[key] if value is ... else line[key] == value, method
    token = cluster.call("ClusterService/CreateJoinToken", pb.CreateJoinTokenRequest()).token
    logs = "".join(json.dumps(line) for line in cluster.lines())
    assert token not in logs
    assert cluster.demo.token not in logs
    sent = base64.b64encode(f"admin:{cluster.demo.token}".encode()).decode()  # by git, and imports
    assert sent not in logs


def test_minting_a_token_logs_one_audit_line_without_the_token(cluster: Cluster) -> None:
    path = f"minted/{uuid.uuid4().hex[:8]}"
    prepare(cluster.client, path)
    minted = cluster.call("AccessService/MintToken", access_pb2.MintTokenRequest(path=path))
    line = cluster.record(lambda line: (line["action"], line["path"]) == ("MintToken", path))
    assert minted.token not in json.dumps(line)


def test_lfs_upload_logs_one_audit_line_with_oid_and_size(cluster: Cluster, tmp_path: Path) -> None:
    path, oid = f"lfs/{uuid.uuid4().hex[:8]}", hashlib.sha256(b"content").hexdigest()
    prepare(cluster.client, path)
    (tmp_path / "file").write_bytes(b"content")
    cluster.client.lfs.upload(path, tmp_path / "file", oid_sha256=oid)
    line = cluster.record(lambda line: (line["action"], line["path"]) == ("lfs_upload", path))
    assert (line["outcome"], line["oid"], line["bytes"]) == ("applied", oid, 7)


def test_every_mutating_method_is_covered_by_these_tests() -> None:
    tried = {name.partition(" ")[0] for name in CASES | ACCESS} | {"AccessService/MintToken"}
    tried |= {f"ClusterService/{name}" for name in (
        "CreateJoinToken", "TransferLeader", "AddNode", "PromoteNode", "RemoveNode", "ReplaceNode",
        "CancelMembershipChange", "CutHistory", "DemoteNode",
    )} | {"ImportService/CancelOperation", "LfsService/UploadLfsFile"}  # fmt: skip
    tried.add("ObservationService/CancelRequest")  # in tests/edge/health/test_activity.py
    tried.add("ClusterService/RewindTime")  # in tests/system/cluster/raft/test_wrong_time.py
    tried.add("ClusterService/FinishUpgrade")  # in test_mixed_versions.py
    # They need a receiver, which tests/edge/webhooks/test_deliveries.py has.
    tried |= {"WebhookService/SendDelivery", "WebhookService/SkipDelivery"}
    # They need a tier, which tests/system/cluster/tier/test_tier_commands.py has.
    tried |= {f"TierService/{name}" for name in ("EnableTier", "EvictRepository")}
    tried.add("TierService/ReleaseTierFiles")
    assert {method.name for method in all_methods() if method.changes} == tried


def test_refused_call_logs_one_audit_line(cluster: Cluster) -> None:
    path = f"no/{uuid.uuid4().hex[:8]}"
    prepare(cluster.client, path)
    tip = cluster.client.refs.get(path, "refs/heads/main").oid
    name = b"refs/heads/main"

    def update(**fields: Any) -> Any:
        update = ref_pb2.RefUpdate(**{"name": name, "new_oid": tip, **fields})
        return ref_pb2.UpdateRefsRequest(
            repository=path, updates=[update], request_id=str(uuid.uuid4())
        )

    many = update(any_old=True)
    many.updates.extend([many.updates[0]] * 10_001)
    hostile = 'refs/heads/a"\n{"message":"change"} b'
    cases: list[tuple[Any, str, str, Sequence[Line]]] = [
        (update(expected_old_oid="1" * 40), "", "REFERENCE_MISMATCH",
         [ref("refs/heads/main", tip, tip, refused=True)]),
        (update(name=hostile.encode(), any_old=True), "", "INVALID_ARGUMENT",
         [ref(hostile, None, tip)]),
        (update(new_oid="2" * 40, any_old=True), "", "NOT_FOUND",
         [ref("refs/heads/main", None, "2" * 40)]),
        (update(any_old=True), READER_TOKEN, "PERMISSION_DENIED",
         [ref("refs/heads/main", None, tip)]),
        (many, "", "LIMIT_EXCEEDED", [ref("refs/heads/main", None, tip)] * 10),
    ]  # fmt: skip
    for request, token, reason, refs in cases:
        with pytest.raises(grpc.RpcError):
            cluster.call("RefService/UpdateRefs", request, token)
        line = cluster.record(lambda line: line["request"] == request.request_id)  # noqa: B023
        who = ("reader", "read") if token else ("admin", "admin")
        told = by(*who, "grpc", outcome="refused", reason=reason, path=path, refs=refs)
        assert fields_of(line, told) == told, reason
    # A request id that is none is text as any other.
    bad = update(any_old=True)
    bad.request_id = 'x" request="y\n'
    with pytest.raises(grpc.RpcError):
        cluster.call("RefService/UpdateRefs", bad)
    assert cluster.record(lambda line: line["request"] == bad.request_id)["outcome"] == "refused"


def test_audit_line_of_a_forced_update_has_the_old_oid(cluster: Cluster) -> None:
    path = f"forced/{uuid.uuid4().hex[:8]}"
    prepare(cluster.client, path)
    old = cluster.client.refs.get(path, "refs/heads/main").oid
    new = cluster.client.operations.commit_files(
        path, "main", [FileAction("create", "new", b"new")], message="new", author=ADA
    ).commit_oid
    cluster.client.refs.update(path, [RefUpdate("refs/heads/main", old, None)])
    line = cluster.record(lambda line: line["path"] == path and line["action"] == "UpdateRefs")
    assert line["refs"] == [ref("refs/heads/main", new, old)]
    assert line["forced"] is True


def test_cli_commands_log_audit_lines_with_their_user(cluster: Cluster) -> None:
    path = f"cli/{uuid.uuid4().hex[:8]}"
    cluster.demo.cli("repo", "create", path, node=ASKED)
    cluster.demo.cli("repo", "delete", path, "--yes", node=ASKED)
    for action in ("CreateRepository", "DeleteRepository"):
        line = cluster.record(lambda line: line["path"] == path and line["action"] == action)  # noqa: B023
        assert (line["outcome"], line["user"]) == ("applied", "admin")


def test_cancelled_import_and_its_cancellation_are_logged_with_one_request_id(
    cluster: Cluster,
) -> None:
    """And the line of the request that cancelled it names the one that began it."""
    path = f"cancelled/{uuid.uuid4().hex[:8]}"
    request = import_pb2.ImportRepositoryRequest(path=path, url="http://127.0.0.1:9/a.git")
    stub = cluster.channel.unary_unary(
        "/quorepo.v1.ImportService/ImportRepository",
        request_serializer=import_pb2.ImportRepositoryRequest.SerializeToString,
        response_deserializer=import_pb2.ImportRepositoryResponse.FromString,
    )
    metadata = (("authorization", f"Bearer {cluster.demo.token}"),)
    name = stub(request, timeout=30, metadata=metadata).operation.name
    cluster.call("ImportService/CancelOperation", import_pb2.CancelOperationRequest(name=name))
    began = cluster.record(lambda line: line["path"] == path)
    # Nobody listens there: the import may have failed before it was cancelled.
    assert began["outcome"] in ("not_applied", "refused")
    ended = cluster.record(lambda line: line["action"] == "CancelOperation")
    assert ended["request"] == began["request"]


# ---- one request on all nodes


def test_every_node_logs_its_steps_of_a_push_with_the_request_id(
    cluster: Cluster, work: WorkTree
) -> None:
    path = f"everywhere/{uuid.uuid4().hex[:8]}"
    (work.path / "large").write_bytes(uuid.uuid4().bytes * 20_000)
    work.git("add", "large")
    large = hashlib.shake_128(path.encode()).digest(300_000)  # beside the log, not in it
    (work.path / "large").write_bytes(large)
    work.git("add", "large")
    work.git("commit", "--quiet", "--message", "large")
    assert cluster.push(work, path, "main")
    request = cluster.record(lambda line: line["path"] == path)["request"]

    def did(node: str) -> set[str]:
        return {line["message"] for line in cluster.lines(node) if line.get("request") == request}

    for node in cluster.demo.nodes:
        eventually(lambda: "applied" in did(node), what=f"{node} applied it")  # noqa: B023
        others = {"proposed", "change"} if node == ASKED else {"pack staged"}
        assert did(node) >= others, node
    assert any("appended" in did(node) for node in cluster.demo.nodes)


def test_unknown_log_level_or_format_is_refused(tmp_path: Path, cluster: Cluster) -> None:
    config = cluster.demo.directory / "config" / f"{ASKED}.toml"
    done = subprocess.run(
        [sys.executable, "-m", "quorepo", "config", "validate", "--config", str(config)],
        env={"QUOREPO_LOG__LEVEL": "loud", "QUOREPO_LOG__FORMAT": "xml", "PATH": "/usr/bin:/bin"},
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode != 0
    told = done.stdout + done.stderr
    for word in ("log.level", "'debug', 'info', 'warning' or 'error'", "'text' or 'json'"):
        assert word in told
