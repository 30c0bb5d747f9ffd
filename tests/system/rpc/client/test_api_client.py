"""Applications that misbehave, and the client's promises, on three real nodes."""

import contextlib
import itertools
import os
import signal
import threading
import uuid
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from support.demo import Demo
from support.git import WorkTree
from support.waiting import eventually

import quorepo
from quorepo import errors
from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.options import resolve_settings
from quorepo.types import FileAction, Signature
from quorepo.v1 import blob_pb2, blob_pb2_grpc

pytestmark = pytest.mark.system

ADA = Signature("Ada", "ada@example.org")
BLOB_BYTES = 24 * 1024 * 1024
READERS = 24
# Four large blobs may be held at a time (blob_service.py), and inflating one takes it twice.
GROWTH_MAX = 12 * BLOB_BYTES


@pytest.fixture
def client(cluster: Demo) -> Iterator[quorepo.Client]:
    addresses = [node.grpc for node in cluster.nodes.values()]
    with quorepo.Client(addresses, token=cluster.token, timeout_s=120) as made:
        yield made


def resident_bytes(pid: int) -> int:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) * 1024
    raise AssertionError("no VmRSS")


def test_forty_concurrent_commits_to_one_branch_all_succeed(
    cluster: Demo, client: quorepo.Client, path: str
) -> None:
    """Through all nodes, and each once."""
    client.repositories.create(path, default_branch="main")
    first = [FileAction("create", "first", b"")]
    client.operations.commit_files(path, "main", first, message="first", author=ADA)
    with contextlib.ExitStack() as stack:
        agents = [
            stack.enter_context(quorepo.Client([node.grpc], token=cluster.token, timeout_s=240))
            for node in cluster.nodes.values()
        ]

        def commit(number: int) -> str:
            actions = [FileAction("create", f"agent-{number}", b"")]
            made = agents[number % 3].operations.commit_files(
                path, "main", actions, message=f"{number}", author=ADA
            )
            return made.commit_oid

        with ThreadPoolExecutor(40) as pool:
            made = list(pool.map(commit, range(40)))
    history = [entry.oid for entry in client.commits.list(path, "main")]
    assert len(history) == 41
    assert set(history) > set(made)


def test_other_clients_and_the_command_see_an_acknowledged_commit_at_once(
    cluster: Demo, client: quorepo.Client, path: str
) -> None:
    """`quorepo mcp` keeps the command's client for all its calls."""
    client.repositories.create(path, default_branch="main")
    addresses = [node.grpc for node in cluster.nodes.values()]
    token_file = cluster.directory / "secrets" / "admin-token"
    settings = resolve_settings({"endpoints": addresses, "token_file": str(token_file)})

    with quorepo.Client(addresses, token=cluster.token) as other, api_client(settings) as command:
        for number, reader in enumerate([other, command] * 10):
            actions = [FileAction("write", "version", b"%d" % number)]
            made = client.operations.commit_files(path, "main", actions, message="m", author=ADA)
            assert reader.refs.get(path, "refs/heads/main").oid == made.commit_oid


def test_client_can_read_cluster_status_drain_a_node_and_transfer_leadership(
    cluster: Demo, client: quorepo.Client
) -> None:
    """Who leads and who is a member; drained and back, each once however often it is asked."""
    status = client.cluster.status()
    assert [(n.name, n.member, n.ready) for n in status.nodes] == [
        (name, "voter", True) for name in cluster.nodes
    ]
    assert [n.name for n in status.nodes if n.serving is not None] == [status.answered_by]
    for group in client.cluster.groups():
        roles = {replica.node: replica.role for replica in group.replicas}
        assert roles.pop(group.leader) == "leader"
        assert list(roles.values()) == ["voter", "voter"]
    found = client.cluster.node("n2")
    assert (found.node.name, [part.group for part in found.replicas]) == ("n2", [0, 1])
    with pytest.raises(errors.NotFound):
        client.cluster.node("n9")
    planned = client.cluster.remove_node("n3", dry_run=True)
    assert planned.change is None
    assert [(g.before.voters, g.after.voters) for g in planned.plan.groups] == [(3, 2), (3, 2)]
    request_id = str(uuid.uuid4())
    try:
        for _ in range(2):
            assert client.cluster.drain_node("n3", request_id=request_id).action == "drain"
        eventually(lambda: client.cluster.node("n3").node.draining, what="all know")
        eventually(
            lambda: "n3" not in [group.leader for group in client.cluster.groups()],
            what="another node leads",
        )
        eventually(lambda: client.cluster.history().configurations, what="n3 may not lead")
    finally:
        client.cluster.undrain_node("n3")
    eventually(
        lambda: all(node.ready and not node.draining for node in client.cluster.nodes()),
        timeout_s=60, what="n3 serves again",
    )  # fmt: skip
    moved = client.cluster.transfer_leader("n2", group=1)
    assert [(t.group, t.to_node, t.problem) for t in moved.transfers] == [(1, "n2", "")]


def test_clients_that_never_read_use_little_memory_and_block_no_other_client(
    cluster: Demo, work: WorkTree, path: str
) -> None:
    node = next(iter(cluster.nodes))
    oids = []
    for number in range(2):
        content = f"{number}".encode() + b"x" * BLOB_BYTES
        work.commit(f"{number}", {"large": content})
        oids.append(work.git("rev-parse", "HEAD:large").stdout.strip())
    work.git("push", "--quiet", cluster.url(node, path), "main")
    pid = cluster.child_pid(node, "edge")
    metadata = (("authorization", f"Bearer {cluster.token}"),)
    with grpc.insecure_channel(cluster.nodes[node].grpc) as channel:
        stub = blob_pb2_grpc.BlobServiceStub(channel)
        before = resident_bytes(pid)
        calls = [
            stub.ReadBlob(
                blob_pb2.ReadBlobRequest(repository=path, oid=oids[number % 2]),
                timeout=300,
                metadata=metadata,
            )
            for number in range(READERS)
        ]
        # The header of each is read, and then nothing.
        assert all(next(call).header.size == BLOB_BYTES + 1 for call in calls)
        with quorepo.Client(
            cluster.nodes[node].grpc, token=cluster.token, timeout_s=120
        ) as another:
            for _ in range(20):
                assert another.refs.get(path, "refs/heads/main").oid
                grown = resident_bytes(pid) - before
                assert grown < GROWTH_MAX, f"{grown} bytes for {READERS} readers"
        for call in calls:
            call.cancel()
        # Who reads is served again: the places of those that left are free.
        whole = stub.ReadBlob(
            blob_pb2.ReadBlobRequest(repository=path, oid=oids[0]), timeout=120, metadata=metadata
        )
        assert sum(len(message.chunk) for message in whole) == BLOB_BYTES + 1


def test_client_reads_its_own_writes_on_every_node(
    client: quorepo.Client, cluster: Demo, path: str
) -> None:
    client.repositories.create(path, default_branch="main")
    for number in range(30):
        made = client.operations.commit_files(
            path, "main", [FileAction("write", "f", b"%d" % number)], message="m", author=ADA
        )
        for _ in cluster.nodes:  # the next call goes to the next node
            assert client.refs.get(path, "refs/heads/main").oid == made.commit_oid
        assert client.blobs.file(path, "f").data == b"%d" % number


def test_paginated_listings_stay_consistent_on_every_node_while_branches_move(
    client: quorepo.Client, path: str
) -> None:
    client.repositories.create(path, default_branch="main")

    def write(number: int) -> None:
        files = [FileAction("write", f"d/{number}-{part}", b"x\n") for part in range(3)]
        client.operations.commit_files(path, "main", files, message=f"{number}", author=ADA)

    for number in range(5):
        write(number)
    listings: dict[str, Callable[[], Iterable[object]]] = {
        "commits": lambda: client.commits.list(path, "main", page_size=2),
        "files": lambda: client.commits.files(path, "main", page_size=4),
        "tree": lambda: client.commits.tree(path, "main", recursive=True, page_size=4),
        "blobs": lambda: client.blobs.list(path, "main", page_size=4),
        "changes": lambda: client.diffs.changes(path, "main~3", "main", page_size=2),
    }
    numbers = itertools.count(5)
    for what, listing in listings.items():
        expected = list(listing())
        found: list[object] = []
        for one in listing():
            found.append(one)
            if len(found) in (1, 5):
                write(next(numbers))
        assert found == expected, what


def test_client_fails_over_when_a_node_is_killed_between_calls_or_pages(
    reused_cluster: Demo, tmp_path: Path
) -> None:
    demo, path = reused_cluster, "api/killed"
    addresses = [node.grpc for node in demo.nodes.values()]
    with quorepo.Client(addresses, token=demo.token, timeout_s=120) as client:
        client.repositories.create(path, default_branch="main")
        for number in range(12):
            client.operations.commit_files(
                path, f"b{number}", [FileAction("write", "f", b"x")], message="m", author=ADA
            )
        victim = demo.leader(1)
        names = []
        for number, ref in enumerate(client.refs.list(path, page_size=3)):
            names.append(ref.name)
            if number == 4:
                demo.kill(victim)
        assert len(names) == 12
        for number in range(6):
            made = client.operations.commit_files(
                path, "main", [FileAction("write", "f", b"%d" % number)], message="m", author=ADA
            )
            assert client.refs.get(path, "refs/heads/main").oid == made.commit_oid
        assert len(list(client.commits.list(path, "main"))) == 6
        demo.restart(victim)
        eventually(lambda: demo.leader(1, ask=victim), timeout_s=60, what=f"{victim} is back")
        assert client.refs.get(path, "refs/heads/main").oid == made.commit_oid


def test_call_is_retried_on_another_node_when_its_node_freezes(reused_cluster: Demo) -> None:
    demo, path = reused_cluster, "api/frozen"
    frozen, other = sorted(demo.nodes)[:2]
    addresses = [demo.nodes[name].grpc for name in (frozen, other)]
    works: list[Callable[[quorepo.Client], object]] = [
        lambda client: [hunk.line_count for hunk in client.commits.blame(path, "f", "main")],
        lambda client: client.commits.count(path, "main"),
        lambda client: client.operations.merge(path, "main", "main", author=ADA).outcome,
    ]
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(quorepo.Client(addresses, token=demo.token)) for _ in works]
        clients[0].repositories.create(path, default_branch="main")
        file = [FileAction("write", "f", b"line\n")]
        clients[0].operations.commit_files(path, "main", file, message="m", author=ADA)
        pool = stack.enter_context(ThreadPoolExecutor(len(works)))

        def work_at_each_node() -> None:
            for _ in addresses:
                done = pool.map(lambda work, client: work(client), works, clients)
                assert list(done) == [[1], 1, "up_to_date"]

        work_at_each_node()  # now all are connected, and know that both serve
        edge = demo.child_pid(frozen, "edge")
        os.kill(edge, signal.SIGSTOP)
        try:
            work_at_each_node()
        finally:
            os.kill(edge, signal.SIGCONT)


def test_writes_continue_while_nodes_are_killed_and_each_is_applied_once(
    reused_cluster: Demo,
) -> None:
    demo = reused_cluster
    addresses = [node.grpc for node in demo.nodes.values()]
    done: list[str] = []
    stop = threading.Event()
    failures: list[BaseException] = []

    def write(client: quorepo.Client) -> None:
        number = 0
        try:
            while not stop.is_set():
                name = f"f{number}"
                client.operations.commit_files(
                    "kill/app",
                    "main",
                    # refused when it is done a second time
                    [FileAction("create", name, name.encode())],
                    message=name,
                    author=ADA,
                )
                done.append(name)
                number += 1
        except BaseException as error:
            failures.append(error)

    def progress(count: int) -> None:
        goal = len(done) + count
        eventually(lambda: bool(failures) or len(done) >= goal, timeout_s=90, what="writes go on")
        assert failures == []

    with quorepo.Client(addresses, token=demo.token, timeout_s=60) as client:
        client.repositories.create("kill/app", default_branch="main")
        writer = threading.Thread(target=write, args=[client])
        writer.start()
        try:
            progress(5)
            leader = demo.leader(1)
            demo.kill(leader)
            progress(5)
            demo.restart(leader)
            eventually(
                lambda: demo.cli("status", node=leader, check=False).returncode == 0,
                timeout_s=60,
                what=f"{leader} is back",
            )
            progress(5)
        finally:
            stop.set()
            writer.join(timeout=90)
        assert failures == []
        messages = [
            commit.message.decode().strip() for commit in client.commits.list("kill/app", "main")
        ]
        # Each acknowledged write once, in order, and nothing else.
        assert messages[::-1] == done
        for name in done:
            assert client.blobs.file("kill/app", name).data == name.encode()
