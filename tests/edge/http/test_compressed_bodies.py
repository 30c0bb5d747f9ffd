"""Every handler that reads a body inflates it alike, and reads no more than its limit."""

import gzip
import http.client
import json
import socket
import zlib

import pytest
from support.edge import TOKEN
from support.git import WorkTree, refs_of
from support.grpc_api import serving_api
from support.lfs_http import named
from support.raw_http import FETCH_TYPE, PUSH_TYPE, ZERO, Answer, commands, pack, request
from support.waiting import PATIENCE_S

EMPTY_BLOCK, MIB = b"\0\0\0\xff\xff", 1024**2
CONTENT = b"a picture" * 100_000  # it inflates in several pieces
HANDLERS = ["fetch", "push", "lfs batch", "lfs upload", "api", "sign-in"]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    folder = tmp_path_factory.mktemp("bodies")
    with serving_api(folder / "data", api={"over_http": True}) as api:
        work = WorkTree(folder / "work")
        work.commit("first")
        work.git("push", api.under_test.url("app"), "main", "main:doomed")
        yield api.under_test


@pytest.fixture(scope="module")
def handlers(server):
    """For each handler: method, target, content type, and a function that makes a good body."""
    head, numbers = refs_of(server.url("app"))["HEAD"], iter(range(10**6))

    def handlers(name):
        number = next(numbers)
        content = CONTENT + b"%d" % number
        batch = json.dumps({"operation": "upload", "objects": [file := named(content)]}).encode()
        if name == "lfs upload":
            answer = request(server, "POST", "/app.git/info/lfs/objects/batch", batch)
            link = json.loads(answer.body)["objects"][0]["actions"]["upload"]["href"]
            assert file["oid"] in link
            return "PUT", "/" + link.split("/", 3)[3], "application/octet-stream", content
        push = commands(f"{ZERO} {head} refs/heads/b{number}") + pack()
        return "POST", *{
            "fetch": (
                "/app/git-upload-pack",
                FETCH_TYPE,
                f"0032want {head}\n00000009done\n".encode(),
            ),
            "push": ("/app/git-receive-pack", PUSH_TYPE, push),
            "lfs batch": ("/app.git/info/lfs/objects/batch", "application/json", batch),
            "api": ("/quorepo.v1.RefService/ListRefs", "application/json", b'{"repository":"app"}'),
            "sign-in": (
                "/-/sign-in",
                "application/x-www-form-urlencoded",
                f"token={TOKEN}".encode(),
            ),
        }[name]

    return handlers


def is_refused(answer):
    assert answer.status < 500 or answer.status == 501
    return answer.status >= 400 or b"ERR " in answer.body or b"ng refs/" in answer.body


@pytest.mark.parametrize("name", HANDLERS)
def test_whole_streams_are_inflated_and_damaged_ones_refused(server, handlers, name):
    forms = [
        (True, "gzip", gzip.compress),
        (name != "api", "X-Gzip", gzip.compress),
        (True, "gzip", lambda body: gzip.compress(body[:7]) + gzip.compress(body[7:])),
        (name != "api", "deflate", zlib.compress),
        (name != "api", "deflate", lambda body: zlib.compress(body, wbits=-15)),
        (False, "gzip", lambda body: gzip.compress(body)[:-4]),
        (False, "gzip", lambda body: gzip.compress(body) + b"trailer"),
        (False, "gzip", lambda body: gzip.compress(b"") * 2000 + gzip.compress(body)),
        (False, "br", bytes),
    ]
    for number, (is_good, encoding, compress) in enumerate(forms):
        method, target, kind, body = handlers(name)
        headers = {"Content-Type": kind, "Content-Encoding": encoding}
        headers["Authorization"] = f"Bearer {TOKEN}"
        answer = request(server, method, target, compress(body), headers)
        assert is_refused(answer) != is_good, (number, answer.body[:200])


@pytest.mark.parametrize("encoding", ["gzip", "x-gzip"])
@pytest.mark.parametrize("name", HANDLERS)
def test_endless_gzip_input_without_output_is_refused_early(server, handlers, name, encoding):
    method, target, kind, body = handlers(name)
    start = gzip.compress(b"")[:10]
    for sent in (
        gzip.compress(body) + bytes(1000),
        start + EMPTY_BLOCK * (MIB // 10),
        start[:3] + b"\x08" + start[4:] + b"a file's name" * (MIB // 20),
    ):
        with socket.create_connection(server.address.split(":"), PATIENCE_S) as client:
            head = (
                f"{method} {target} HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {TOKEN}\r\n"
                f"Content-Type: {kind}\r\nContent-Encoding: {encoding}\r\n"
                f"Content-Length: {len(sent) + 1}\r\n\r\n"
            )
            client.sendall(head.encode() + sent)
            with http.client.HTTPResponse(client) as response:
                response.begin()
                assert is_refused(Answer(response))


def test_ref_deletion_succeeds_despite_garbage_after_the_gzip_stream(server):
    head = refs_of(server.url("app"))["refs/heads/doomed"]
    body = gzip.compress(commands(f"{head} {ZERO} refs/heads/doomed")) + b"trailer"
    headers = {"Content-Type": PUSH_TYPE, "Content-Encoding": "x-gzip"}
    answer = request(server, "POST", "/app/git-receive-pack", body, headers)
    assert "ok refs/heads/doomed" in answer.report()
    assert "refs/heads/doomed" not in refs_of(server.url("app"))
