"""Every call that changes something, made while the leader changes under it, and repeated.

The edge that serves the call stands still at its proposal until the leader's core stands still too;
then it goes on, and the others elect a leader while the command is under way. The old leader wakes
up with the command in its hands. Whatever became of it: the call is done once, and whoever repeats
it with its request id, on whatever node, gets the first answer.
"""

import contextlib
import os
import signal
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
from support.api.api_calls import (
    METHODS,
    Call,
    changes,
    everything_allowed,
    invoke,
    takes_request_id,
)
from support.api.once import ACCESS, CASES, MEMBERS, request_of
from support.demo import Demo, free_base_port
from support.load.operators import prepare
from support.nodes.membership import (
    WAIT_S,
    peer_address,
    start_newcomer,
    wipe,
)
from support.waiting import PATIENCE_S, eventually

import quorepo
from quorepo import errors
from quorepo.storage.failpoints import ENVIRONMENT_VARIABLE
from quorepo.v1 import cluster_pb2

pytestmark = pytest.mark.system

LEADER, SERVING, THIRD = "n1", "n3", "n2"
RETRIED = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.UNKNOWN)
# What changes something, or seems to, and takes no request id.
WITHOUT_REQUEST_ID = {
    "AccessService/MintToken": "a signed token is not stored",
    "ClusterService/CreateJoinToken": "each call makes a secret of its own; an unused one expires",
    "ClusterService/CutHistory": "a repeat cuts what is left",
    "ClusterService/FinishUpgrade": "a repeat finds the level reached",
    "ClusterService/RewindTime": "a retry finds log time correct",
    "ClusterService/TransferLeader": "changes who leads, and nothing that is stored",
    "BackupService/BackupNow": "only waits for the archive; see test_archiving_nodes.py",
    "ClusterService/Verify": "joins the pass that runs",
    "ImportService/CancelOperation": "an operation that is over stays as it is",
    "ObservationService/CancelRequest": "a request ends once, and nothing is stored",
    "WebhookService/SendDelivery": "nothing is stored, and a repeat has the same delivery id",
    "WebhookService/SkipDelivery": "needs a receiver; it is a SetPolicy like RemoveWebhook",
    "TierService/EnableTier": "a repeat claims the same id, and apply then changes nothing",
    "TierService/EvictRepository": "a repeat stores and evicts what is left",
    "TierService/ReleaseTierFiles": "a repeat only raises the epoch again",
    "LfsService/UploadLfsFile": "the content names the file, so a repeat adds nothing",
}
READS = {
    *(f"UserService/{name}" for name in ("GetUser", "ListUsers", "ListGroups")),
    "AccessService/GetCaller",
    "RuleService/ListRules",
    "RuleService/GetCommitKeys",
    "RuleService/GetPathUsage",
    "ObservationService/GetActivity",
    "ObservationService/Profile",
    "BackupService/GetBackupStatus",
    *("TierService/GetTierStatus", "TierService/ListTierFiles"),
    *("WebhookService/ListWebhooks", "WebhookService/GetDeliveries"),
    "CallbackService/ListCallbacks",
    "MirrorService/ListMirrors",
    "AccessService/ListAccess",
    *(f"AccessService/{name}" for name in ("ListGrants", "CheckAccess", "ListIssuers")),
    *(f"ClusterService/{name}" for name in ("GetStatus", "ListNodes", "GetNode", "ListJoinTokens")),
    *("ClusterService/GetMembershipChange", "ClusterService/ListMembershipChanges"),
    *(f"ImportService/{name}Operation" for name in ("Get", "Wait")),
    *("ImportService/ListOperations", "EventService/Watch", "AuditService/ListAuditRecords"),
    "TransferService/UploadPack",  # its header is that of a push; a request id is refused
}


class Cluster:
    """A demo whose leader can be made to change in the middle of a call."""

    def __init__(self, demo: Demo) -> None:
        self.demo = demo
        self.client = quorepo.Client(demo.nodes[LEADER].grpc, token=demo.token, timeout_s=60)
        self._channels = {n: grpc.insecure_channel(node.grpc) for n, node in demo.nodes.items()}
        self._ends = threading.Event()
        self._armed = threading.Event()
        self._warden = threading.Thread(target=self._watch)
        self._warden.start()

    def close(self) -> None:
        self._ends.set()
        self._warden.join()
        self.client.close()
        for channel in self._channels.values():
            channel.close()

    def _watch(self) -> None:
        """The serving edge stands still at every proposal: at the armed one the leader does too."""
        while not self._ends.wait(0.002):
            pid = self.demo.child_pid(SERVING, "edge")
            if pid and _stands_still(pid):
                if self._armed.is_set():
                    os.kill(self.demo.child_pid(LEADER, "core"), signal.SIGSTOP)
                    self._armed.clear()
                os.kill(pid, signal.SIGCONT)

    def lead(self) -> None:
        """`LEADER` leads every group."""

        def leads() -> bool:
            with contextlib.suppress(errors.ApiError):
                moved = self.client.cluster.transfer_leader(LEADER).transfers
                return not any(transfer.problem for transfer in moved)
            return False

        eventually(leads, timeout_s=WAIT_S, what=f"{LEADER} leads")

    def call(self, node: str, call: Call) -> Any:
        """As a client makes it: again with the same id while nobody can tell how it ended."""
        answers: list[Any] = []

        def answered() -> bool:
            try:
                answers.append(invoke(self._channels[node], self.demo.token, call))
            except grpc.RpcError as error:
                status: Any = error
                if status.code() not in RETRIED:
                    raise
            return bool(answers)

        eventually(answered, timeout_s=WAIT_S, what=f"{call.method} is answered")
        return answers[0]

    def call_while_the_leader_changes(self, call: Call) -> Any:
        self.lead()
        self._armed.set()
        with ThreadPoolExecutor(1) as threads:
            try:
                return threads.submit(self.call, SERVING, call).result(PATIENCE_S)
            finally:
                assert not self._armed.is_set(), f"{call.method} proposed nothing"
                os.kill(self.demo.child_pid(LEADER, "core"), signal.SIGCONT)

    def world(self) -> list[Any]:
        """Everything that a second effect would change."""
        client = self.client
        tokens = Call("ClusterService/ListJoinTokens", cluster_pb2.ListJoinTokensRequest())
        return [
            [(r.path, r.repository_id, r.revision, r.checksum, r.head, r.description)
             for r in client.repositories.list(consistency="linearizable")],
            [r.repository_id for r in client.repositories.list_deleted()],
            [(c.change_id, c.state) for c in client.cluster.history().changes],
            [(n.name, n.draining) for n in client.cluster.nodes()],
            invoke(self._channels[LEADER], self.demo.token, tokens).tokens,
        ]  # fmt: skip


def _stands_still(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"
    except FileNotFoundError:
        return False


@pytest.fixture(
    scope="module", params=["before_send", pytest.param("after_answer", marks=pytest.mark.slow)]
)
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    """The leader changes while the command is on its way to it, or while its answer is."""
    directory = tmp_path_factory.mktemp("leader-change") / "demo"
    with everything_allowed(directory), Demo(directory, base_port=free_base_port(4)) as demo:
        demo.kill(SERVING)
        halted = f"edge.propose.{request.param}=halt"
        demo.restart(SERVING, **{ENVIRONMENT_VARIABLE: halted})
        cluster = Cluster(demo)
        try:
            eventually(
                    lambda: all(node.ready for node in cluster.client.cluster.nodes()),
                    timeout_s=WAIT_S, what="all nodes serve",
                )  # fmt: skip
            yield cluster
        finally:
            cluster.close()


@pytest.mark.parametrize("name", CASES)
def test_call_is_applied_once_across_a_leader_change(cluster: Cluster, name: str) -> None:
    case, path = CASES[name], f"once/{uuid.uuid4().hex[:8]}"
    prepare(cluster.client, path)
    call = request_of(name, cluster.client, path, cluster.demo)
    before = changes(cluster.demo, LEADER)
    answer = case.told(cluster.call_while_the_leader_changes(call))
    # The old leader is back, and is asked first: it may have had the command in its log.
    assert case.told(cluster.call(LEADER, call)) == answer
    assert changes(cluster.demo, LEADER) - before == case.changes
    world = cluster.world()
    cluster.lead()
    assert case.told(cluster.call(THIRD, call)) == answer
    assert case.told(cluster.call(SERVING, call)) == answer
    assert cluster.world() == world
    assert changes(cluster.demo, LEADER) - before == case.changes


def test_membership_change_is_applied_once_across_a_leader_change(cluster: Cluster) -> None:
    """n4 through its life: it comes, votes, comes on a new disk, goes, and is taken back."""
    demo, client = cluster.demo, cluster.client

    def settled() -> None:
        eventually(lambda: client.cluster.change().ended_ms, timeout_s=WAIT_S, what="it has ended")

    def once(name: str) -> None:
        case, call = MEMBERS[name], request_of(name, client, "", demo)
        known = {change.change_id for change in client.cluster.history().changes}
        change_id = case.told(cluster.call_while_the_leader_changes(call))
        assert case.told(cluster.call(LEADER, call)) == change_id
        settled()
        assert case.told(cluster.call(THIRD, call)) == change_id
        assert case.told(cluster.call(SERVING, call)) == change_id
        assert {change.change_id for change in client.cluster.history().changes} == known | {
            change_id
        }

    def on_an_empty_disk(**environment: str) -> None:
        demo.kill("n4")
        wipe(demo, "n4")
        demo.restart("n4", QUOREPO_CLUSTER__REJOIN_EMPTY="false", **environment)

    def comes(**options: Any) -> None:
        eventually(
            lambda: not client.cluster.add_node("n4", where, dry_run=True).plan.impossible,
            timeout_s=WAIT_S, what="n4 waits to be added",
        )  # fmt: skip
        if options:
            client.cluster.add_node("n4", where, **options)

    where = peer_address(demo, "n4")
    start_newcomer(demo, "n4")
    comes()
    once("ClusterService/AddNode")
    assert client.cluster.node("n4").node.member == "learner"
    once("ClusterService/PromoteNode")
    assert client.cluster.node("n4").node.member == "voter"
    once("ClusterService/DemoteNode")
    assert client.cluster.node("n4").node.member == "learner"
    once("ClusterService/RemoveNode")
    on_an_empty_disk()
    comes(keep_learner=True)
    settled()
    on_an_empty_disk()  # a learner is not missed by the majority while the leader stands still
    eventually(
        lambda: not client.cluster.replace_node("n4", dry_run=True).plan.impossible,
        timeout_s=WAIT_S, what="n4 waits to be replaced",
    )  # fmt: skip
    once("ClusterService/ReplaceNode")
    assert client.cluster.node("n4").node.member == "learner"
    client.cluster.remove_node("n4")
    settled()
    on_an_empty_disk(**{ENVIRONMENT_VARIABLE: "raft.append.before_reply=kill"})  # never catches up
    comes(keep_learner=False)
    once("ClusterService/CancelMembershipChange")
    assert client.cluster.change().state == "cancelled"
    demo.kill("n4")


def test_every_mutating_method_has_a_leader_change_case() -> None:
    """A new one fails here until it is called above."""
    for name, method in METHODS.items():
        is_read = name in READS or "consistency" in method.input_type.fields_by_name
        expected = name not in WITHOUT_REQUEST_ID and not is_read
        assert (name in CASES or name in MEMBERS or name in ACCESS) == expected, name
        assert not expected or takes_request_id(method), name
