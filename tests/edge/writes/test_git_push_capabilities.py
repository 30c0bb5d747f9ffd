"""What a push may ask for beyond moving refs, and what becomes of pushes from shallow clones.

Where git would silently do without a capability, its packet trace shows that it was used.
"""

import asyncio
import random
from pathlib import Path
from typing import Any

import pytest
from support.edge import EdgeUnderTest
from support.git import WorkTree, clone, git, refs_of
from support.grpc_api import serving_api
from support.raw_http import (
    ZERO,
    blob_entry,
    blob_id,
    commands,
    pack,
    packet,
    packets,
    push,
    request,
)

from quorepo.v1 import transfer_pb2, transfer_pb2_grpc

BLOB = b"content\n"
TAG_REF = "refs/tags/blob"
CREATE = f"{ZERO} {blob_id(BLOB)} {TAG_REF}"


def trace_of(work: WorkTree, *arguments: str) -> str:
    return work.git(*arguments, environment={"GIT_TRACE_PACKET": "1"}).stderr


def commands_of(trace: str) -> str:
    """The line in which git names what it takes."""
    return next(line for line in trace.splitlines() if "git> " in line and "\\0" in line)


def test_git_negotiates_the_advertised_capabilities(
    server: EdgeUnderTest, work: WorkTree, path: str
) -> None:
    work.commit("first")
    url = server.url(path)
    trace = trace_of(work, "push", "--quiet", "--atomic", "-o", "ci.skip", url, "main")
    taken = commands_of(trace).partition("\\0")[2].split()
    for capability in (
        "report-status-v2",
        "side-band-64k",
        "quiet",
        "atomic",
        "object-format=sha1",
        "push-options",
    ):
        assert capability in taken
    assert "git> ci.skip" in trace
    assert "git< unpack ok" in trace
    assert "git< ok refs/heads/main" in trace
    assert list(server.core.commands[-1].transaction.push_options) == ["ci.skip"]


def test_push_uses_protocol_v1_only_if_the_client_asks_for_it(
    server: EdgeUnderTest, work: WorkTree, path: str
) -> None:
    """Who asks for 2 gets 0, as from git: there is no 2 for pushes."""
    for version in (1, 2, 1, 0):  # the first one makes the repository
        oid = work.commit(f"version {version}")
        asked = ("-c", f"protocol.version={version}")
        trace = trace_of(work, *asked, "push", server.url(path), "main")
        assert ("git< version 1" in trace) == (version == 1)
        assert refs_of(server.url(path))["refs/heads/main"] == oid
    # git never asks for 2 here, others may; and what one is told is not remembered for another.
    target = f"/{path}/info/refs?service=git-receive-pack"
    for version in (2, 1, 0, 1):
        told = request(server, "GET", target, headers={"Git-Protocol": f"version={version}"})
        second = packets(told.body)[2] or b""
        assert (second == b"version 1\n") == (version == 1)
        assert f"{oid} refs/heads/main\0".encode() in told.body


@pytest.mark.parametrize("version", [0, 1, 2])
def test_receive_pack_api_advertises_protocol_v1_only_if_the_client_asks_for_it(
    tmp_path: Path, version: int
) -> None:
    header = transfer_pb2.TransferHeader(
        repository="r", advertise=True, git_protocol=f"version={version}"
    )
    with serving_api(tmp_path / "data") as api:
        service = transfer_pb2_grpc.TransferServiceStub(api.channel)
        requests = iter([transfer_pb2.ReceivePackRequest(header=header)])
        first, *_ = api.stream(service.ReceivePack, requests)
    assert first.chunk.startswith(packet(b"version 1\n")) == (version == 1)


def test_git_push_uses_the_ofs_delta_capability(
    server: EdgeUnderTest, work: WorkTree, path: str, tmp_path: Path
) -> None:
    """`ofs-delta` is taken by the client's pack-objects, whose options a trace shows."""
    lines = [f"line {number}\n" for number in range(900)]
    for number in range(3):
        lines[number] = "changed\n"
        work.commit(f"change {number}", {"a.txt": "".join(lines)})
    done = work.git("push", server.url(path), "main", environment={"GIT_TRACE": "1"})
    assert "--delta-base-offset" in done.stderr
    clone(server.url(path), tmp_path / "clone")


def test_a_quiet_push_says_nothing(server: EdgeUnderTest, work: WorkTree, path: str) -> None:
    work.commit("first")
    assert work.git("push", "--quiet", server.url(path), "main").stderr == ""


def test_report_status_v1_and_v2_both_get_a_report(server: EdgeUnderTest, path: str) -> None:
    for number, capability in enumerate(("report-status", "report-status-v2")):
        body = commands(CREATE, capabilities=capability) + pack(blob_entry(BLOB))
        answer = push(server, f"{path}-{number}", body)
        assert packets(answer.body) == [b"unpack ok\n", f"ok {TAG_REF}\n".encode(), None]


def test_signed_push_is_refused_with_the_advice_to_use_no_signed(
    server: EdgeUnderTest, work: WorkTree, path: str
) -> None:
    """git does not even send a certificate; one that comes all the same is named."""
    work.commit("first")
    refused = work.git("push", "--signed", server.url(path), "main", check=False)
    assert "the receiving end does not support --signed push" in refused.stderr
    body = b"0020push-cert\0 report-status side" + b"0000"
    answer = push(server, path, body)
    assert b"signed pushes (push certificates) are not supported" in answer.body
    assert b"--no-signed" in answer.body
    # "if-asked" goes on without one.
    work.git("push", "--signed=if-asked", server.url(path), "main")


def shallow_clone(server: EdgeUnderTest, path: str, target: Path) -> WorkTree:
    git("clone", "--quiet", "--depth=1", server.url(path), str(target))
    made = object.__new__(WorkTree)
    made.path = target
    return made


def test_a_shallow_push_without_its_history_is_refused_in_gits_words(
    server: EdgeUnderTest, work: WorkTree, path: str, tmp_path: Path
) -> None:
    for number in range(3):
        work.commit(f"change {number}")
    work.git("push", "--quiet", server.url(path), "main")
    shallow = shallow_clone(server, path, tmp_path / "shallow")
    shallow.commit("from a shallow clone")
    elsewhere = server.url(path + "-elsewhere")
    refused = shallow.git("push", elsewhere, "main", check=False)
    assert refused.returncode != 0
    assert "[remote rejected] main -> main (shallow update not allowed)" in refused.stderr
    assert "unpack" not in refused.stderr
    assert git("ls-remote", elsewhere, check=False).returncode != 0


def test_shallow_push_is_accepted_if_the_server_has_its_boundary_commit(
    server: EdgeUnderTest, work: WorkTree, path: str, tmp_path: Path
) -> None:
    for number in range(3):
        work.commit(f"change {number}")
    work.git("push", "--quiet", server.url(path), "main")
    shallow = shallow_clone(server, path, tmp_path / "shallow")
    oid = shallow.commit("from a shallow clone")
    trace = trace_of(shallow, "push", "origin", "main")
    assert f"git> shallow {work.head()}" in trace
    assert refs_of(server.url(path))["refs/heads/main"] == oid
    assert git("rev-list", "--count", "HEAD", cwd=clone(server.url(path), tmp_path / "full"))


def test_push_to_refs_for_gets_a_hint_that_it_changes_no_branch(
    server: EdgeUnderTest, work: WorkTree, path: str
) -> None:
    def hints(*specs: str) -> int:
        done = work.git("push", server.url(path), *specs, check=False)
        return done.stderr.count("changes no branch")

    work.commit("first")
    assert hints("main", "main:refs/forks/main") == 0
    assert hints("main:refs/for/main", "main:refs/for/other%topic=a") == 1
    assert hints("main:refs/for/main/refused") == 0
    assert hints(":refs/for/main") == 0


@pytest.mark.parametrize(
    ("step", "line"),
    [
        ("replicate_pack", b"Copying the pack to a majority of nodes (195.4 KiB)\n"),
        ("propose", b"Waiting for a majority to agree\n"),
    ],
)
def test_slow_replication_or_commit_shows_progress_to_the_client(
    server: EdgeUnderTest, path: str, monkeypatch: pytest.MonkeyPatch, step: str, line: bytes
) -> None:
    inner = getattr(server.core, step)

    async def slow(*arguments: Any) -> Any:
        await asyncio.sleep(1.2)
        return await inner(*arguments)

    monkeypatch.setattr(server.core, step, slow)
    content = random.Random(1).randbytes(200_000)  # too large for a log entry
    create = f"{ZERO} {blob_id(content)} {TAG_REF}"
    answer = push(server, path, commands(create) + pack(blob_entry(content)))
    assert answer.report() == ["unpack ok", f"ok {TAG_REF}"]
    assert line in answer.bands()[2]
