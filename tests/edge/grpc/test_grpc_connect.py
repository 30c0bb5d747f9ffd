"""The API on the HTTP port, by the Connect protocol."""

import asyncio
import base64
import contextlib
import functools
import gzip
import hashlib
import http.client
import json
import logging
import os
import re
import shutil
import subprocess
import threading
import uuid
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import jsonschema
import openapi_spec_validator
import pytest
from google.protobuf import json_format
from support.api.api_methods import good, reads
from support.api.api_writes import call_any, good_writes
from support.edge import TOKEN, edge_config, running_edge
from support.git import WorkTree
from support.grpc_api import Api, Refused, push_history, serving_api
from support.nodes.manual_pages import chapter
from support.raw_http import AUTHORIZATION, Answer, request
from support.waiting import PATIENCE_S, eventually

from quorepo.rpc.common import api_json
from quorepo.rpc.common.methods import Method, all_methods
from quorepo.rpc.edge.grpc.transport.connect_messages import envelope
from quorepo.rpc.edge.http.http_server import start_server
from quorepo.rpc.edge.reads.stale_reads import StaleReads
from quorepo.v1 import blob_pb2, operation_pb2, ref_pb2

MIB = 1024 * 1024
PLAIN = {"Content-Type": "application/json", "Authorization": f"Bearer {TOKEN}"}
TEXT = {"Quorepo-Bytes": "text"}
PROTO = {"Content-Type": "application/proto"}
FRAMED = {"Content-Type": "application/connect+json"}
GZIP = {"Connect-Content-Encoding": "gzip"}
MAIN = {"repository": "a/b", "name": "cmVmcy9oZWFkcy9tYWlu"}
LARGE = {"repository": "a/b", "commit": "main", "items": [{"path": "large.bin"}]}
SERVED = {
    method.descriptor.name: method
    for method in all_methods()
    if not (method.descriptor.client_streaming and method.descriptor.server_streaming)
}


@pytest.fixture(scope="module")
def work(tmp_path_factory: pytest.TempPathFactory) -> WorkTree:
    return WorkTree(tmp_path_factory.mktemp("connect") / "work")


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory, work: WorkTree) -> Iterator[Api]:
    imports = {"allow_http": True, "allow_private": True}
    folder = tmp_path_factory.mktemp("node") / "data"
    with serving_api(folder, api={"over_http": True}, imports=imports) as api:
        push_history(api, work, "a/b")
        work.commit("aside", {"aside": "aside\n"})
        work.git("push", "--quiet", api.under_test.url("a/b"), "main:refs/heads/other")
        yield api


def post(api: Api, name: str, body: Any, headers: dict[str, str] | None = None) -> Answer:
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    return request(api.under_test, "POST", SERVED[name].path, data, PLAIN | (headers or {}))


def frames(answer: Answer) -> tuple[list[bytes], dict[str, Any]]:
    """The messages of a stream, and its end."""
    assert answer.status == 200
    found, rest = [], memoryview(answer.body)
    while rest:
        end = 5 + int.from_bytes(rest[1:5])
        assert rest[0] == (2 if end == len(rest) else 0)
        found.append(bytes(rest[5:end]))
        rest = rest[end:]
    return found[:-1], json.loads(found[-1])


def error_of(answer: Answer) -> str:
    is_framed = "connect+" in answer.headers["Content-Type"]
    error = frames(answer)[1]["error"] if is_framed else json.loads(answer.body)
    return f"{error['code']}: {error['message']}"


@contextlib.contextmanager
def begun(
    address: str, name: str, body: bytes, headers: dict[str, str]
) -> Iterator[http.client.HTTPConnection]:
    """A request that was sent; with a larger Content-Length, only its start."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=PATIENCE_S)) as connection:
        connection.request("POST", SERVED[name].path, body, PLAIN | headers)
        yield connection


def running(api: Api) -> list[tuple[str, str, str]]:
    return [
        (one.action, one.via, one.client)
        for one in api.under_test.edge.access.guard.contexts.copy()
    ]


@pytest.fixture(scope="module")
def described(api: Api) -> dict[str, Any]:
    answer = request(api.under_test, "GET", "/quorepo.v1:openapi.json", authorized=False)
    return dict(json.loads(answer.body))


def test_the_openapi_document_is_valid_and_has_every_call(described: dict[str, Any]) -> None:
    openapi_spec_validator.validate(described)
    assert set(described["paths"]) == {method.path for method in SERVED.values()}


def checked(api: Api, described: dict[str, Any], method: Method, *sent: Any) -> list[Any]:
    """The answers or the error. They and the requests have only fields that OpenAPI names."""
    schemas = described["components"]["schemas"]
    strict = {name: one | {"additionalProperties": False} for name, one in schemas.items()}

    def check(part: dict[str, Any], documents: list[Any]) -> None:
        (content,) = part["content"].values()
        schema = content["schema"] | {"components": {"schemas": strict}}
        for document in documents:
            jsonschema.Draft202012Validator(schema).validate(document)

    operation = described["paths"][method.path]["post"]
    documents = [json_format.MessageToDict(message) for message in sent]
    check(operation["requestBody"], documents)
    answer = post(api, method.descriptor.name, "".join(map(json.dumps, documents)).encode())
    answers = [json.loads(line) for line in answer.body.splitlines()]
    check(operation["responses"]["200" if answer.status == 200 else "default"], answers)
    return answers


def test_every_repository_read_returns_the_same_response_as_over_grpc(
    api: Api, described: dict[str, Any]
) -> None:
    for descriptor in reads():
        method, asked = SERVED[descriptor.name], good(descriptor, "a/b")
        if "commit" in descriptor.input_type.fields_by_name:
            asked.commit = b"v1"  # without the large file
        expected = [method.response.FromString(one) for one in call_any(api, descriptor, asked)]
        answers = checked(api, described, method, asked)
        # Python 3.15 warns of how protobuf decodes its own base64.
        with warnings.catch_warnings(action="ignore", category=FutureWarning):
            assert [json_format.ParseDict(one, method.response()) for one in answers] == expected


def test_every_write_to_a_repository_is_applied(
    api: Api, described: dict[str, Any], work: WorkTree
) -> None:
    def done(name: str, *sent: Any) -> Any:
        (answer,) = checked(api, described, SERVED[name], *sent)
        assert "code" not in answer, (name, answer)
        return answer

    oid = work.git("rev-parse", "main~").stdout.strip()
    work.git("bundle", "create", "--quiet", "v1.bundle", "v1")
    bundle = (work.path / "v1.bundle").read_bytes()
    for name in sorted(good_writes("", "").keys() & SERVED.keys()):
        path, kind = f"writes/{name}", SERVED[name].request
        fork = done("ForkRepository", SERVED["ForkRepository"].request(path="a/b", new_path=path))
        asked = good_writes(path, oid)[name]
        sent = [asked]
        if name in ("UndeleteRepository", "PurgeRepository"):
            done("DeleteRepository", SERVED["DeleteRepository"].request(path=path))
            sent = [kind(repository_id=fork["repositoryId"])]
        elif name == "CommitFiles":
            asked.actions.add(kind="KIND_CREATE", path=b"new")
            sent = [kind(header=asked)]
        elif name == "RestoreRefs":
            done("DeleteTag", good_writes(path, oid)["DeleteTag"])
            asked.before.counter = 1
        elif name == "ImportRepository":
            asked.url = f"http://{api.under_test.address}/a/b.git"
            asked.authorization = AUTHORIZATION
        elif name == "DeleteLfsLock":
            target, lfs = f"/{path}.git/info/lfs/locks", "application/vnd.git-lfs+json"
            request(api.under_test, "POST", target, b'{"path": "README"}', {"Content-Type": lfs})
        elif name == "UploadLfsFile":
            asked.oid_sha256, asked.size = hashlib.sha256(b"x").hexdigest(), 1
            sent = [
                kind(header=asked),
                kind(chunk=b"x"),
                kind(sha256=bytes.fromhex(asked.oid_sha256)),
            ]
        elif name == "CreateRepositoryFromBundle":
            digest = hashlib.sha256(bundle).digest()
            sent = [kind(header=asked), kind(chunk=bundle), kind(sha256=digest)]
        answer = done(name, *sent)
        if name == "ImportRepository":
            for later in ("WaitOperation", "GetOperation", "CancelOperation"):
                done(later, SERVED[later].request(name=answer["operation"]["name"]))
    api.under_test.settle()


def test_non_repository_reads_return_the_same_status_as_over_grpc(
    api: Api, described: dict[str, Any]
) -> None:
    """Users, rules and the like; many need a real core, or more than an empty request."""
    known = {method.name for method in reads()} | {"Watch", "Profile"}  # the two take long
    for name in sorted(SERVED.keys() - known):
        if not (method := SERVED[name]).changes:
            code = None
            try:
                call_any(api, method.descriptor, method.request())
            except Refused as refused:
                code = refused.code.lower()
            assert checked(api, described, method, method.request())[0].get("code") == code, name


def test_every_method_refuses_an_invalid_token(api: Api) -> None:
    for name, method in SERVED.items():
        assert post(api, name, {}, {"Authorization": "Bearer no"}).status == 401, name
        if method.descriptor.client_streaming or method.descriptor.server_streaming:
            answer = post(api, name, envelope(0, b"{}"), FRAMED | {"Authorization": "Bearer no"})
            assert error_of(answer).startswith("unauthenticated")


def test_an_outsider_is_refused_before_its_body_is_read(api: Api) -> None:
    told: list[Any] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            api.under_test.edge.access.refused_logins, "report", lambda *a, **_: told.append(a[:2])
        )
        for credential in ("Bearer no", AUTHORIZATION, ""):
            headers = {"Authorization": credential, "Content-Length": str(MIB)}
            with begun(api.under_test.address, "CreateBranch", b"{", headers) as connection:
                answer = Answer(connection.getresponse())
            assert (answer.status, answer.headers["WWW-Authenticate"]) == (401, "Bearer")
    assert told == [("http", "127.0.0.1")] * 3
    assert post(api, "GetRef", MAIN, {"Content-Type": "text/plain"}).status == 415


def test_malformed_write_request_gets_a_change_log_line_with_user_and_client_address(
    api: Api, caplog: Any
) -> None:
    caplog.set_level(logging.INFO)
    post(api, "CreateBranch", b"{")
    post(api, "CreateBranch", {}, {"Connect-Timeout-Ms": "soon"})
    post(api, "CreateBranch", {"repository": "a/b", "branch": "told", "start": "main"}, TEXT)

    def lines() -> list[Any]:
        return [one.fields for one in caplog.records if one.getMessage() == "change"]

    eventually(lambda: len(lines()) == 3, what="three lines")
    assert {(one["via"], one["client"], one["user"]) for one in lines()} == {
        ("http", "127.0.0.1", "admin")
    }
    assert (lines()[2]["path"], lines()[2]["outcome"]) == ("a/b", "applied")


def test_names_work_as_base64_or_text_and_binary_protobuf_is_accepted(api: Api) -> None:
    assert json.loads(post(api, "GetRef", MAIN).body)["ref"]["name"] == MAIN["name"]
    answer = post(api, "GetRef", MAIN | {"name": "refs/heads/main"}, TEXT)
    assert json.loads(answer.body)["ref"]["name"] == "refs/heads/main"
    asked = json_format.ParseDict(MAIN, ref_pb2.GetRefRequest())
    zipped = gzip.compress(asked.SerializeToString())
    answer = post(api, "GetRef", zipped, PROTO | {"Content-Encoding": "gzip"})
    assert answer.headers["Content-Type"] == "application/proto"
    assert ref_pb2.GetRefResponse.FromString(answer.body) == api.call(api.refs.GetRef, asked)
    assert post(api, "ListRepositories", b"", PROTO).status == 200


@pytest.mark.parametrize("encode", [base64.b64encode, base64.urlsafe_b64encode])
def test_both_alphabets_of_base64_keep_every_byte(api, encode):
    name = "refs/heads/xab>ÿÿÿ"
    assert {*b"+/"} <= {*base64.b64encode(name.encode())}
    answer = post(api, "GetRef", MAIN | {"name": encode(name.encode()).decode()})
    assert name in json.loads(answer.body)["message"]


BOMB = gzip.compress(b" " * (7 * MIB))
SMALL = gzip.compress(b"{}")
INVALID, TOO_LARGE = "invalid_argument: .*", "resource_exhausted: a message may have 4 MiB"
MISTAKES = [
    ("GetRef", MAIN | {"name": "main"}, {}, ".*Quorepo-Bytes"),
    ("GetRef", MAIN | {"name": "v1.0"}, {}, INVALID + "Quorepo-Bytes"),
    *(
        ("ListRefs", body, headers, INVALID + told)
        for headers in ({}, TEXT)
        for body, told in [
            ({"nmae": ""}, "nmae"),
            ({"\ud800": ""}, "decoded"),
            ({"repository": "\ud800"}, "decoded"),
            ({"order": "\ud800"}, "decoded"),
            ({"order": [1]}, "decoded"),
            ({"consistency": 1}, "decoded"),
            ({"prefix": 1}, "decoded"),
            (b'{"pageSize": 1e999}', "decoded"),
            (b'{"order": 1e999}', "decoded"),
            (b"null", "JSON object"),
            (b"[" * 100_000, "nested"),
            (b"", "exactly one"),
            (b"{}{}", "exactly one"),
        ]
    ),
    ("GetRef", b"\xff\xff\xff", PROTO, INVALID + "decoded"),
    ("GetRef", MAIN, {"Quorepo-Bytes": "hex"}, INVALID + "Quorepo-Bytes"),
    ("GetRef", MAIN, {"Connect-Timeout-Ms": "1" * 11}, INVALID + "10 digits"),
    ("GetRef", MAIN, {"Connect-Protocol-Version": "2"}, INVALID + "Version"),
    *(
        ("GetRef", MAIN, {"Content-Encoding": name}, "unimplemented: .*gzip")
        for name in ("snappy", "br", "zstd", "deflate")
    ),
    ("GetRef", BOMB, {"Content-Encoding": "gzip"}, TOO_LARGE),
    ("GetRef", {"repository": "x" * (4 * MIB)}, {}, TOO_LARGE),
    ("Diff", b"", FRAMED | {"Connect-Content-Encoding": "br"}, "unimplemented: .*gzip"),
    ("Diff", envelope(1, BOMB), FRAMED | GZIP, TOO_LARGE),
    ("Diff", b"\0\xff\xff\xff\xff", FRAMED, TOO_LARGE),
    ("Diff", envelope(1, SMALL), FRAMED, INVALID + "flags"),
    ("Diff", envelope(1, SMALL[:-4]), FRAMED | GZIP, INVALID + "truncated"),
    ("Diff", envelope(1, b"{}"), FRAMED | GZIP, INVALID + "gzip"),
    ("Diff", envelope(0, b"{}")[:-1], FRAMED, INVALID + "truncated"),
    ("CommitFiles", envelope(0, b"{}{}"), FRAMED, INVALID + "exactly one"),
]


def test_malformed_request_gets_a_specific_error(api: Api) -> None:
    for name, body, headers, expected in MISTAKES:
        told = error_of(post(api, name, body, headers))
        assert re.match(expected, told, re.DOTALL), (told, str(body)[:50], headers)


def test_large_json_is_converted_off_the_loop(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    threads: list[str] = []

    def noted(convert: Any, *arguments: Any) -> Any:
        threads.append(threading.current_thread().name)
        return convert(*arguments)

    for name in ("documents_in", "from_document", "to_document"):
        monkeypatch.setattr(api_json, name, functools.partial(noted, getattr(api_json, name)))
    small = {"repository": "a/b", "commit": "v1", "path": "README"}
    assert post(api, "GetTreeEntry", json.dumps(small).encode().ljust(MIB), TEXT).status == 200
    assert [name == "edge" for name in threads] == [False, False, True]
    threads.clear()
    assert post(api, "BatchGetBlobs", LARGE, TEXT).status == 200
    assert threads.count("edge") == 5 < len(threads), "the request, header, blob and trailer"


def test_client_and_server_streams_work_with_connect_envelopes(api: Api) -> None:
    content, kind = os.urandom(200_000), operation_pb2.CommitFilesRequest
    header = good_writes("a/b", "")["CommitFiles"]
    header.branch = b"streamed"
    sent = [
        kind(header=header),
        kind(action={"kind": "KIND_CREATE", "path": b"random"}),
        *[kind(chunk=content)] * 40,  # more than a body may have
        kind(sha256=hashlib.sha256(content * 40).digest()),
    ]
    parts = [envelope(0, one.SerializeToString()) for one in sent]
    parts[2] = envelope(1, gzip.compress(sent[2].SerializeToString()))
    binary = {"Content-Type": "application/connect+proto"}
    (answer,), end = frames(post(api, "CommitFiles", b"".join(parts), binary | GZIP))
    assert end == {"metadata": {}}
    commit = operation_pb2.CommitFilesResponse.FromString(answer).commit_oid
    asked = blob_pb2.BatchGetBlobsRequest(
        repository="a/b", commit=commit.encode(), items=[{"path": b"random"}]
    )
    answers, end = frames(
        post(api, "BatchGetBlobs", envelope(0, asked.SerializeToString()), binary)
    )
    chunks = [blob_pb2.BatchGetBlobsResponse.FromString(one).chunk for one in answers]
    assert (b"".join(chunks) == content * 40, end) == (True, {"metadata": {}})


def test_trailers_reach_the_client_in_unary_and_streamed_responses(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(StaleReads, "behind_ms", 7, raising=False)
    local, age = {"consistency": {"local": {}}}, "quorepo-state-age-ms"
    assert post(api, "GetRef", MAIN | local).headers[f"Trailer-{age}"] == "7"
    asked = json.dumps(LARGE | local | {"items": [{"path": "README"}]}).encode()
    assert post(api, "BatchGetBlobs", asked, TEXT).headers[f"Trailer-{age}"] == "7"
    (_, blob, _), end = frames(post(api, "BatchGetBlobs", envelope(0, asked), TEXT | FRAMED))
    assert base64.b64decode(json.loads(blob)["blob"]["data"]) == b"hello\n"
    assert end == {"metadata": {age: ["7"]}}


def test_timeout_ends_a_call_and_curl_fails_on_the_truncated_response(api: Api) -> None:
    soon, address = {"Connect-Timeout-Ms": "300"}, api.under_test.address
    with begun(address, "CreateBranch", b"{", soon | {"Content-Length": "2"}) as connection:
        answer = Answer(connection.getresponse())
    assert (answer.status, "may still take effect" in error_of(answer)) == (504, True)
    answer = post(api, "Watch", envelope(0, b"{}"), FRAMED | soon)
    assert error_of(answer).startswith("deadline_exceeded")

    def curl(*options: str) -> subprocess.CompletedProcess[bytes]:
        headers = [f"-H{key}: {value}" for key, value in PLAIN.items()]
        url = f"http://{address}{SERVED['Watch'].path}"
        command = ["curl", "-s", "--noproxy", "*", *options, *headers, "-d{}", url]
        return subprocess.run(command, capture_output=True, check=False)

    done = curl("-HConnect-Timeout-Ms: 2000")
    *before, last = map(json.loads, done.stdout.splitlines())
    assert (done.returncode, bool(before), last["error"]["code"]) == (18, True, "deadline_exceeded")
    assert b"use HTTP/1.1" in curl("--http1.0").stdout


def test_call_holds_its_slot_until_its_client_disconnects(api: Api, caplog: Any) -> None:
    methods = api.under_test.edge.api.methods
    header = json_format.MessageToDict(good_writes("a/b", "")["CommitFiles"])
    start = envelope(0, json.dumps({"header": header}).encode())
    for name, body, headers in [
        ("Watch", b"{}", {}),
        ("GetRef", b"{", {"Content-Length": "2"}),
        ("CommitFiles", start, FRAMED | {"Content-Length": str(MIB)}),
    ]:
        places = methods._watches if name == "Watch" else methods._calls
        own = [(SERVED[name].action, "http", "127.0.0.1")]
        with begun(api.under_test.address, name, body, headers):
            eventually(lambda: places.taken == 1 and running(api) == own, what="its place")  # noqa: B023
        eventually(lambda: not running(api) and not places.taken, what="the call has ended")  # noqa: B023
    eventually(lambda: not api.under_test.uploads(), what="the upload is gone")
    assert [one for one in caplog.records if one.levelno >= logging.WARNING] == []


def test_a_stopping_node_ends_streams_with_a_reason_and_finishes_answers(
    api: Api, tmp_path: Path
) -> None:
    under_test, edge = api.under_test, api.under_test.edge
    address = edge_config(tmp_path / "data").listen.http  # a free port
    server = under_test.do(start_server(edge.git_application(), address))
    many = json.dumps(LARGE | {"items": LARGE["items"] * 3}).encode()  # more than sockets hold
    with (
        begun(address, "Watch", envelope(0, b"{}"), FRAMED) as watch,
        begun(address, "BatchGetBlobs", many, TEXT) as read,
    ):
        watching, reading = watch.getresponse(), read.getresponse()
        under_test.loop.call_soon_threadsafe(edge.base.stopping.set)
        stopped = asyncio.run_coroutine_threadsafe(server.cleanup(), under_test.loop)
        try:
            assert error_of(post(api, "GetRef", MAIN)).startswith("unavailable: this node is stop")
            assert "trailer" in json.loads(reading.read().splitlines()[-1])
            assert error_of(Answer(watching)).startswith("unavailable: this node is stopping")
        finally:
            stopped.result(PATIENCE_S)
            edge.base.stopping.clear()


def test_a_caller_cannot_pose_as_another_node(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    of_cluster = AsyncMock(return_value=SERVED["GetActivity"].response())
    monkeypatch.setattr(api.under_test.edge.health.activity, "of_cluster", of_cluster)
    assert post(api, "GetActivity", {}, {"quorepo-passed-on": "1"}).status == 200
    of_cluster.assert_awaited_once_with(PLAIN["Authorization"])


def test_repository_named_like_an_api_route_stays_reachable(api: Api, work: WorkTree) -> None:
    for path in ("quorepo.v1.RefService/GetRef", "quorepo.v1:openapi.json"):
        work.git("push", "--quiet", api.under_test.url(path), "v1^{}:refs/heads/main")
        assert "refs/heads/main" in work.git("ls-remote", api.under_test.url(path)).stdout
        assert request(api.under_test, "GET", f"/{path}.git/").status == 200
    assert request(api.under_test, "GET", "/quorepo.v1.RefService/").status == 200
    found = request(api.under_test, "GET", "/quorepo.v1.RefService/GetRef?go-get=1")
    assert b"go-import" in found.body


def test_unknown_method_or_disabled_http_api_gets_unimplemented_with_the_reason(
    api: Api, tmp_path: Path
) -> None:
    for name in ("TransferService/UploadPack", "RefService/getRef", "Ref/GetRef/"):
        answer = request(api.under_test, "POST", f"/quorepo.v1.{name}", b"{}", PLAIN)
        assert (answer.status, "no such call" in error_of(answer)) == (501, True)
    with running_edge(edge_config(tmp_path / "data")) as off:
        for headers in (PLAIN, PLAIN | FRAMED):
            told = error_of(request(off, "POST", SERVED["Diff"].path, b"{}", headers))
            assert re.match("unimplemented: .*api.over_http", told)
        assert request(off, "GET", "/quorepo.v1:openapi.json").status == 404


def test_the_client_certificates_of_grpc_are_not_bypassed(tmp_path: Path) -> None:
    strict = {"tls": {"client_ca_file": tmp_path / "clients.pem"}}
    with pytest.raises(ValueError, match="without the client certificate"):
        edge_config(tmp_path / "data", api={"over_http": True}, grpc=strict)
    edge_config(tmp_path / "data", api={"over_http": True}, grpc=strict, http=strict)
    edge_config(tmp_path / "data", grpc=strict)


@pytest.mark.skipif(not shutil.which("jq"), reason="the examples need jq")
def test_curl_examples_in_the_manual_print_the_documented_output(api: Api, tmp_path: Path) -> None:
    page = chapter("clients.md", "curl")
    script = "".join(re.findall(r"```sh\n(.*?)```", page, re.DOTALL))
    env = {"PATH": os.environ["PATH"], "URL": f"http://{api.under_test.address}", "TOKEN": TOKEN}
    command = ["bash", "-eo", "pipefail", "-c", script]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, check=False)
    assert done.returncode == 0, done
    assert done.stdout.decode().splitlines() == re.findall(r"^# (.*)", script, re.MULTILINE)
    read = re.search(r"^entry=.*?base64 -d", script, re.M | re.DOTALL)
    assert read is not None
    command[-1] = script[: script.index("\ncall Repo") + 1] + read[0].replace("65536", "2")
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, check=False)
    assert (done.stdout, b"too large" in done.stderr) == (b"", True)
    missing = ["bash", "-c", command[-1].replace("hello.txt", "missing")]
    assert subprocess.run(missing, env=env, check=False).returncode != 0, "it is no empty file"
    pasted = subprocess.run(
        ["bash", "-c", script],
        cwd=tmp_path,
        env=env | {"TOKEN": "wrong"},
        capture_output=True,
        check=False,
    )
    assert b"one commit" not in pasted.stdout
    assert b"unknown token" in pasted.stderr


@pytest.mark.parametrize("form", [{}, TEXT])
@pytest.mark.parametrize(("given", "zone"), [({}, -210), ({"utcOffsetMinutes": 0}, 0)])
def test_a_time_in_json_keeps_its_zone(api, client, path, form, given, zone):
    client.repositories.create(path)
    word = "d29yZHMx"  # valid as text and as base64
    author = {"name": word, "email": word, "time": "2024-03-01T00:30:00-03:30"} | given
    header = {"repository": path, "branch": word, "message": word, "author": author}
    header |= {"actions": [{"kind": "KIND_CREATE", "path": word}]}
    header |= {"request_id": str(uuid.uuid4())}
    answer = json.loads(post(api, "CommitFiles", {"header": header}, form).body)
    assert "code" not in answer, answer
    time = client.commits.get(path, answer["commit_oid" if form else "commitOid"]).author.time
    assert (time.timestamp(), time.utcoffset().total_seconds()) == (1_709_265_600, zone * 60)


def test_failed_read_is_logged_at_info_and_a_successful_one_at_debug(api, caplog):
    caplog.set_level("DEBUG", "quorepo.rpc.edge.http.http_server")
    for repository in ("a/b", "absent"):
        post(api, "GetRef", MAIN | {"repository": repository})
    lines = [record for record in caplog.records if record.msg == "request"]
    assert [line.levelname for line in lines] == ["DEBUG", "INFO"]
