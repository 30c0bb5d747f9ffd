"""A node with front processes behaves as one server. n1 has two fronts, and its peers have none."""

import contextlib
import copy
import functools
import gzip
import http.client
import json
import os
import re
import select
import signal
import socket
import ssl
import subprocess
import time
from pathlib import Path
from urllib.parse import urlsplit

import grpc
import jwt
import pytest
from google.protobuf import json_format
from google.rpc import status_pb2
from support import fronts
from support.api.api_methods import REVISIONS, good, reads, variants
from support.api.repository_calls import PAGES
from support.callbacks import NO, SECRET, YES, serving_hook
from support.certificate_chains import Certificate, install, listener_variables
from support.demo import Demo, standing_still
from support.git import WorkTree, git, refs_of
from support.issuers import KEYS, pem
from support.lfs_http import Lfs, lfs_at, named
from support.nodes.demo_access import new_user
from support.nodes.small_disks import SmallDisks, can_mount
from support.oidc import serving_provider
from support.raw_http import FETCH_TYPE, packet
from support.repositories.large_shapes import FILE
from support.ssh import make_key, needs_openssh, ssh_command, with_key
from support.waiting import PATIENCE_S, eventually, listens

import quorepo
from quorepo.rpc.common.methods import WARNING_HEADER, method_for_request
from quorepo.rpc.edge.fronts.routing import front_methods
from quorepo.v1 import blob_pb2, commit_pb2, ref_pb2, repository_pb2

pytestmark = [pytest.mark.system, needs_openssh]

MIB = 1024**2
LARGE = 16 * MIB  # more than all buffers between a node and a client hold
REFS = "/large/info/refs?service=git-upload-pack"
COMMIT = commit_pb2.GetCommitRequest(repository="large", commit=b"main")
SETTINGS = (
    *("workers.queue_max=1", "callbacks.allow_http=true", "callbacks.allow_private=true"),
    *("storage.sweep_interval_s=1", "storage.consolidate=false", f"storage.reserve_bytes={MIB}"),
)


class Node:
    """n1, and the clients that one test has opened."""

    def __init__(self, demo, key):
        self.demo, self.key, self.port = demo, key, demo.base_port
        self.ssh_port = int(demo.status()["nodes"][0]["ssh"].rpartition(":")[2])
        self.ssh_url = f"ssh://git@127.0.0.1:{self.ssh_port}"
        self.disk = demo.disk("n1") if can_mount() else demo.nodes["n1"].data_dir
        self.stack, self.variables = contextlib.ExitStack(), None

    def restart(self, **variables):
        self.demo.kill("n1")
        limits = {"QUOREPO_SSH__LOGINS_MAX": "3", "QUOREPO_API__CALLS_MAX": "8"}
        self.demo.restart("n1", **limits, **{fronts.VARIABLE: "2"}, **variables)
        self.variables = variables
        self.wait_for_fronts()

    def wait_for_fronts(self):
        eventually(lambda: listens(self.demo.nodes["n1"].grpc))
        eventually(lambda: self.metric('fronts{state="up"}') == 2)

    def pids(self, kind="front"):
        return self.demo.child_pids("n1", kind)

    def metric(self, series):
        found = re.search(rf"^quorepo_{re.escape(series)} (.+)", self.demo.metrics("n1"), re.M)
        return float(found[1]) if found else 0

    def connect(self, source="127.0.0.1"):
        connection = http.client.HTTPConnection("127.0.0.1", self.port, PATIENCE_S, (source, 0))
        connection.connect()
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 128 * 1024)
        return self.stack.enter_context(contextlib.closing(connection))

    def front_of(self, client):
        ports = [client.getpeername()[1], client.getsockname()[1]]
        return eventually(lambda: [p for p in self.pids() if fronts.has_connection(p, ports)])[0]

    def at_each_front(self):
        """Returns a connection to each front, by its process id."""
        found = {}

        def add():
            connection = self.connect()
            found[self.front_of(connection.sock)] = connection
            return len(found) == 2

        eventually(add)
        return found

    def send(self, connection, target, body=None, token=None, **headers):
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        headers["Authorization"] = f"Bearer {token or self.demo.token}"
        connection.request("POST" if body else "GET", target, body, headers)
        return connection

    def get(self, connection, target, **options):
        return self.send(connection, target, **options).getresponse().read()

    def fetch(self, connection, path="large", want=None, token=None):
        body = packet(f"want {want or self.large_head} side-band-64k\n".encode())
        body += b"0000" + packet(b"done\n")
        target = f"/{path}/git-upload-pack"
        return self.send(connection, target, body, token, Content_Type=FETCH_TYPE)

    def stalled_clones(self, **options):
        """Returns the unread response of a large clone at each front."""
        connections = self.at_each_front().items()
        return {pid: self.fetch(each, **options).getresponse() for pid, each in connections}

    @functools.cached_property
    def large_blob(self):
        oid = self.api.commits.entry("large", "file").oid
        return blob_pb2.ReadBlobRequest(repository="large", oid=oid)

    def channel(self, name="n1"):
        """Opens a gRPC channel whose window stays small, so that an unread stream stalls."""
        options = [("grpc.http2.bdp_probe", 0), ("grpc.enable_retries", 0)]
        return self.stack.enter_context(grpc.insecure_channel(self.demo.nodes[name].grpc, options))

    def begin(self, request, token=None, channel=None, timeout_s=PATIENCE_S):
        """Begins a gRPC call, and returns the stream of its encoded answers."""
        stub = (channel or self.channel()).unary_stream(method_for_request(request).path)
        metadata = [("authorization", f"Bearer {token or self.demo.token}"), (WARNING_HEADER, "1")]
        call = stub(request.SerializeToString(), metadata=metadata, timeout=timeout_s)
        self.stack.callback(call.cancel)
        return call

    def post(self, connection, request, token=None):
        """Sends a Connect call, and returns its unread response."""
        body = json_format.MessageToJson(request)
        target = method_for_request(request).path
        self.send(connection, target, body, token, Content_Type="application/json")
        return connection.getresponse()

    def running(self, action="fetch"):
        return [one for one in self.api.observation.activity().requests if one.action == action]

    def audit(self, path):
        return [record for page in self.api.audit.pages(path) for record in page.records]

    def push(self, work, path, files=None, at="n1"):
        head = work.commit("more", files or {"file": os.urandom(100)})
        work.git("push", "--force", self.demo.url(at, path), "main")
        return head

    def hook(self, path, **options):
        hook = self.stack.enter_context(serving_hook())
        self.api.callbacks.set(path, hook.url, secret=SECRET, **options)
        return hook


def is_whole(response):
    try:
        return len(response.read()) > LARGE
    except http.client.IncompleteRead, ConnectionError:
        return False


def answer_of(response):
    body = response.read()
    if body.startswith(b'{"code"'):  # each process encodes the maps of an error in its own order
        body = json.loads(re.sub(rb'"value": ".*?", ', b"", body))
    return response.status, body, dict(response.headers) | {"Date": ""}


def outcome_of(call):
    """Returns all that the client of a gRPC call can see."""
    answers = []
    with contextlib.suppress(grpc.RpcError):
        answers.extend(call)
    trailers = dict(call.trailing_metadata())
    if status := trailers.pop("grpc-status-details-bin", b""):
        trailers["status"] = json_format.MessageToDict(status_pb2.Status.FromString(status))
    return call.code().name, call.details(), call.initial_metadata(), answers, trailers


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    folder = tmp_path_factory.mktemp("fronts")
    make_key(key := folder / "key")
    options = [f"--set={setting}" for setting in SETTINGS]
    kind = functools.partial(SmallDisks, size_bytes=400 * MIB) if can_mount() else Demo
    with kind(folder / "demo", f"--ssh-key={key}.pub", *options).with_lfs_over_ssh() as demo:
        node, work = Node(demo, key), WorkTree(folder / "large")
        node.large_head = node.push(work, "large", {"file": os.urandom(LARGE)})
        yield node


@pytest.fixture
def node(shared_node):
    node, demo = shared_node, shared_node.demo
    if node.variables != {} or not demo.nodes["n1"].alive():
        node.restart()
    node.wait_for_fronts()
    demo.wait_until_whole()
    with quorepo.Client(demo.nodes["n1"].grpc, token=demo.token) as node.api, node.stack:
        eventually(lambda: not (node.running() or node.running("ReadBlob") or node.running("raw")))
        yield node


def test_each_request_on_a_keep_alive_connection_is_routed_separately(node):
    connection = node.connect()
    assert node.get(connection, "/healthz") == b"ok\n"
    with standing_still(node.pids("edge")):
        assert node.large_head.encode() in node.get(connection, REFS)
        assert node.large_head.encode() in node.post(connection, COMMIT).read()
        assert node.large_head.encode() in node.get(connection, "/large.git/commits/main")
        node.send(connection, REFS.replace("upload", "receive"))
    assert b"report-status" in connection.getresponse().read()


def test_unusual_requests_get_the_answers_of_a_node_without_fronts(node, work, path):
    node.push(work, path, {"info/refs": "a file"})
    listing = packet(b"command=ls-refs\n") + b"0000"
    git_type = {"Content-Type": FETCH_TYPE, "Git-Protocol": "version=2"}
    call = f'{{"repository": "{path}", "name": "refs/heads/main"}}'.encode()
    json_type = {"Content-Type": "application/json", "Quorepo-Bytes": "text"}
    fetch, api = f"/{path}/git-upload-pack", "/quorepo.v1.RefService/GetRef"
    requests = [
        ("POST", fetch, gzip.compress(listing), git_type | {"Content-Encoding": "gzip"}),
        ("POST", fetch, gzip.compress(listing), git_type | {"Content-Encoding": "x-gzip"}),
        ("POST", fetch, gzip.compress(listing) + bytes(9), git_type | {"Content-Encoding": "gzip"}),
        ("POST", fetch, listing, git_type | {"Content-Encoding": "br"}),
        ("POST", fetch, [listing[:5], listing[5:]], git_type | {"Expect": "100-continue"}),
        ("POST", fetch, listing, git_type | {"Expect": "more"}),
        ("POST", f"/{path}/git-receive-pack", bytes(4 * MIB), {"Authorization": "Bearer no"}),
        ("POST", api, gzip.compress(call), json_type | {"Content-Encoding": "gzip"}),
        ("POST", api, [call], json_type | {"Connection": "close"}),
        ("POST", api, [], json_type),
        ("GET", f"/{path}.git/raw/main/info/refs", None, {"Range": "bytes=1-3"}),
        ("HEAD", f"/{path}.git/raw/main/info/refs", None, {}),
        ("HEAD", f"/{path}.git/archive/main.zip", None, {}),
        ("GET", f"/{path}/info/refs", None, {"Authorization": ""}),
        ("GET", "/%ff%0d%0a/info/refs?service=git-upload-pack", None, {"Cookie": "\xff" * 20_000}),
        ("DELETE", fetch, None, {}),
        ("OPTIONS", "*", None, {}),
    ]

    def answer(connection, method, target, body, headers):
        login = {"Authorization": f"Bearer {node.demo.token}"}
        connection.request(method, target, body, login | headers)
        return answer_of(connection.getresponse())

    ours, theirs = node.connect(), http.client.HTTPConnection(node.demo.nodes["n2"].http[7:])
    with contextlib.closing(theirs):
        for request in requests:
            assert answer(ours, *request) == answer(theirs, *request), request[:2]


def test_every_read_call_and_page_is_answered_as_without_fronts(node, work, path):
    work.commit("first", {"README": "hello\n", FILE: "a\n"})
    work.git("tag", "--annotate", "--message=release", "v1")
    work.commit("second", {FILE: "b\n", "new/large": os.urandom(MIB)})
    work.git("push", node.demo.url("n1", path), "main", "v1")
    outsider = node.api.access.mint_token("large").token
    cases = []
    for method in reads():
        cases += [(good(method, path), token) for token in (None, outsider, "wrong")]
        cases += [(good(method, place), None) for place in ("absent", "a//b")]
        for field in REVISIONS:
            cases += [(copy.copy(bad), None) for bad in variants(good(method, path), field, b"no")]
    assert {method_for_request(request) for request, _ in cases} >= set(front_methods().values())
    channels = [node.channel("n1"), node.channel("n2")]
    connections = [node.connect(), http.client.HTTPConnection(node.demo.nodes["n2"].http[7:])]
    node.stack.callback(connections[1].close)
    codes = set()

    def without_ports(answer):  # of clone URLs
        if answer[0] not in ("OK", 200):  # an error has maps, whose order varies
            return answer
        *parts, headers = answer
        return re.sub(r"127\.0\.0\.1:\d+", "", repr(parts)), headers

    for request, token in cases:
        ours, theirs = (outcome_of(node.begin(request, token, each)) for each in channels)
        assert without_ports(ours) == without_ports(theirs), request
        codes.add(ours[0])
        if ours[0] == "OK" or not ours[3]:  # else HTTP's connection breaks on purpose
            ours, theirs = (answer_of(node.post(each, request, token)) for each in connections)
            assert without_ports(ours) == without_ports(theirs), request
    assert codes >= {"OK", "NOT_FOUND", "INVALID_ARGUMENT", "UNAUTHENTICATED"}

    def page(connection, url, token):
        sent = node.send(connection, f"/{path}.git/{url}", token=token, Host="git")
        status, body, headers = answer_of(sent.getresponse())
        return status, re.sub(rb"127.0.0.1:\d+|<time.*?</time>", b"", body), headers.keys()

    for url in PAGES:
        for token, status in ((None, 200), (outsider, 404)):
            ours, theirs = (page(each, url, token) for each in connections)
            assert (ours, ours[0]) == (theirs, status), url


def test_forwarded_grpc_stream_has_backpressure_and_is_counted_once(node):
    user = new_user(node.demo)
    call = node.begin(node.large_blob, user.token)
    sent = [-1]

    def stalled():
        sent.append(sum(one.sent_bytes for one in node.running("ReadBlob")))
        return len(set(sent[-8:])) == 1 and sent[-1] > 1000

    eventually(stalled)
    (request,) = node.running("ReadBlob")
    assert (request.user, request.via, request.client) == (user.user, "grpc", "127.0.0.1")
    assert (request.phase, request.sent_bytes < 2 * MIB) == ("send", True)
    assert sum(map(len, call)) > LARGE
    (usage,) = (one for one in node.api.observation.activity().users if one.name == user.user)
    assert usage.requests == 1
    assert [record.count for record in node.audit("large") if record.user == user.user] == [1]


def test_forwarded_grpc_stream_ends_on_revocation_cancellation_or_deadline(node):
    user = new_user(node.demo)
    cancelled = node.metric(series := 'grpc_calls_cancelled_total{method="ReadBlob"}')
    revoked = node.begin(node.large_blob, user.token)
    left = node.begin(node.large_blob)
    late = node.begin(node.large_blob, timeout_s=3)
    assert all(map(next, (revoked, left, late)))
    node.api.users.disable(user.user)
    left.cancel()
    eventually(lambda: not node.running("ReadBlob"), timeout_s=30)  # before the write timeout
    assert (outcome_of(revoked)[0], outcome_of(late)[0]) == ("UNAUTHENTICATED", "DEADLINE_EXCEEDED")
    assert node.metric(series) == cancelled + 2


def test_call_and_large_file_limits_are_shared_by_all_fronts(node):
    token = new_user(node.demo).token
    lookup = ref_pb2.GetRefRequest(repository="large", name=b"HEAD")  # the edge serves it
    connections = node.at_each_front().values()
    # Each sends its first message before it waits for one of the four slots for large files.
    held = [node.post(each, node.large_blob, token) for each in node.at_each_front().values()]
    calls = [node.begin(node.large_blob, token) for _ in range(6)]
    assert [each.status for each in held] == [200, 200]
    assert all(map(next, calls))

    def verdicts(token):
        by_grpc = [outcome_of(node.begin(each, token))[0] for each in (COMMIT, lookup)]
        return {*by_grpc, *(answer_of(node.post(each, COMMIT, token))[0] for each in connections)}

    assert verdicts(token) == {"RESOURCE_EXHAUSTED", 429}
    assert verdicts(node.demo.token) == {"OK", 200}  # from the reserve
    eventually(lambda: [one.phase for one in node.running("ReadBlob")].count("wait") in (3, 4))
    calls[0].cancel()
    eventually(lambda: verdicts(token) == {"OK", 200})


def test_anonymous_download_limit_is_shared_by_all_fronts(node):
    node.api.access.grant("@anyone", "read", "large")
    node.stack.callback(node.api.access.revoke, "@anyone", "large")
    for connection in [each for _ in range(2) for each in node.at_each_front().values()]:
        connection.request("GET", "/large.git/raw/main/file")
    expected = ["send"] * 3 + ["wait"]  # two slots, and one of the reserve

    def phases():
        return sorted(one.phase for one in node.running("raw") if one.age_s > 1)

    eventually(lambda: phases() == expected)


def test_calls_of_a_killed_front_are_retried_or_fail_and_leak_no_slot_or_file(node):
    token, begun = new_user(node.demo).token, []
    # One at a time: a new reader's first read by id needs a worker, and only one may wait here.
    for request in (repository_pb2.CreateBundleRequest(path="large"), *[node.large_blob] * 7):
        begun.append(node.begin(request, token))
        assert next(begun[-1])
    eventually(lambda: [f for f in node.disk.glob("tmp/read-*.parts") if f.stat().st_size > LARGE])
    eventually(lambda: not node.metric("workers_busy"))
    channel = node.channel()
    for pid in (victims := node.pids()):
        os.kill(pid, signal.SIGSTOP)
    unanswered = node.begin(COMMIT, channel=channel)
    lookup = ref_pb2.GetRefRequest(repository="large", name=b"HEAD")
    assert next(node.begin(lookup, channel=channel))  # so the edge has passed the call before it
    for pid in victims:
        os.kill(pid, signal.SIGKILL)
    assert node.large_head.encode() in next(unanswered)
    assert {outcome_of(call)[0] for call in begun} == {"UNAVAILABLE"}
    assert outcome_of(node.begin(COMMIT, token))[0] == "OK"  # its eight slots are free
    assert not list(node.disk.glob("tmp/read-*"))


def test_archive_download_ends_with_a_reset_when_its_front_dies(node):
    """wget takes an orderly close in the middle of a chunk for the end of the archive."""
    begun = node.send(node.connect(), "/large.git/archive/main.tar").getresponse()
    assert begun.read(1)

    for pid in node.pids():
        os.kill(pid, signal.SIGKILL)

    with pytest.raises(ConnectionResetError):
        begun.read()


def test_streaming_api_call_over_http_1_0_is_refused_even_on_a_connection_that_used_http_1_1(node):
    client = node.connect().sock
    call = json.dumps({"repository": "large", "oid": "1" * 40})
    headers = f"Host: a\r\nAuthorization: Bearer {node.demo.token}\r\nContent-Length: {len(call)}"
    for version, status in (("1.1", 404), ("1.0", 400)):
        head = f"POST /quorepo.v1.BlobService/ReadBlob HTTP/{version}\r\n{headers}"
        client.sendall(f"{head}\r\nContent-Type: application/json\r\n\r\n{call}".encode())
        with contextlib.closing(http.client.HTTPResponse(client)) as response:
            response.begin()
            assert (response.status, b"HTTP/1.0" in response.read()) == (status, status == 400)


def http_entries(lfs, head, content):
    """Returns whether each HTTP entry point serves the caller of `lfs`."""
    git_type = lfs.headers | {"Content-Type": FETCH_TYPE, "Git-Protocol": "version=2"}
    json_type = lfs.headers | {"Content-Type": "application/json"}

    def get(below):
        return lfs.ask("GET", f"/{lfs.path}.git/{below}", None, lfs.headers)

    def command(name, arguments=b""):
        body = packet(b"command=" + name) + b"0001" + arguments + b"0000"
        return lfs.ask("POST", f"/{lfs.path}/git-upload-pack", body, git_type).body

    call = json.dumps({"repository": lfs.path})
    uris = re.findall(rb"\.uri=(\S+)", command(b"bundle-uri"))
    bundles = [lfs.ask("GET", f"/{lfs.path}/{uri.decode()}").status for uri in uris]
    wants = packet(f"want {head}".encode()) + packet(b"done")
    return {
        "refs": head.encode() in get("info/refs?service=git-upload-pack").body,
        "fetch": b"PACK" in command(b"fetch", wants),
        "bundle": bundles == [200],
        "page": get("raw/main/file0").status == 200,
        "api": lfs.ask("POST", "/quorepo.v1.RefService/ListRefs", call, json_type).status == 200,
        "lfs file": get(f"info/lfs/objects/{named(content)['oid']}").body == content,
        "lfs link": lfs.batch("download", content).status == 200
        and lfs.follow({"header": {}} | lfs.link("download", content)).body == content,
        "lfs locks": get("info/lfs/locks").status == 200,
        "write": get("info/refs?service=git-receive-pack").status == 200,
        "write lfs": lfs.batch("upload", content).status == 200,
    }


def ssh_entries(key, port, lfs, head, content):
    """Returns whether each SSH command serves a key, and each HTTP entry its transfer token."""

    def run(command, sent=b"0000"):
        argv = [*ssh_command(key), "-p", port, "git@127.0.0.1", command.format(lfs.path)]
        return subprocess.run(argv, input=sent, capture_output=True, timeout=PATIENCE_S).stdout

    def as_holder(operation):
        holder = Lfs(lfs.address, lfs.path, "")
        told = run(f"git-lfs-authenticate {{}} {operation}") or "{}"
        holder.headers = json.loads(told).get("header", {})
        return holder

    file, uploaded = named(content), os.urandom(100)
    transfer = packet(b"version 1\n") + b"0000" + packet(f"get-object {file['oid']}\n".encode())
    transfer += packet(b"size=%d\n" % file["size"]) + b"0000"
    archive = packet(b"argument main\n") + b"0000"
    by_token, uploader = http_entries(as_holder("download"), head, content), as_holder("upload")
    return {name: is_served for name, is_served in by_token.items() if name.startswith("lfs")} | {
        "refs": head.encode() in run("git-upload-pack {}"),
        "archive": b"file0" in run("git-upload-archive {}", archive),
        "lfs transfer": content in run("git-lfs-transfer {} download", transfer),
        "write": head.encode() in run("git-receive-pack {}"),
        "write lfs": uploader.batch("upload", uploaded).status == 200
        and uploader.follow(uploader.link("upload", uploaded), uploaded).status == 200,
    }


def tokens_of_all_kinds(node, team):
    """Returns a token of each kind that may write to `team`/app, by the name of the kind."""
    access, user, key = node.api.access, new_user(node.demo), KEYS["EdDSA"]()
    access.grant(user.user, "write", f"{team}/")
    access.add_issuer(team, pem(key), below=f"{team}/", audience="git")
    claims = {"iss": team, "sub": "ann", "aud": "git", "exp": int(time.time()) + 3000}
    claims |= {"repositories": [f"{team}/app"], "operations": ["write"]}
    provider, person = node.stack.enter_context(serving_provider()), {"sub": "ann"}
    access.add_oidc_issuer(provider.name, provider.url, client_id="git")
    access.bind(provider.name, "ann", claims=person, repositories=f"{team}/", operations=["write"])
    return user.user, {
        "file user": node.demo.token,
        "user": user.token,
        "minted": access.mint_token(f"{team}/app", write=True).token,
        "signed": jwt.encode(claims, jwt.Key.load(key, "EdDSA")),
        "single sign-on": provider.token(person, 3000, aud="git", azp="git"),
        "other application": provider.token(person, 3000, aud="git", azp="wiki"),
    }


def test_every_credential_gets_the_same_access_with_and_without_fronts(node, work, tmp_path):
    path, content = "callers/app", os.urandom(100)
    head = node.push(work, path, {f"file{number}": f"{number}" for number in range(600)})
    lfs_at(node.demo, "n1", path).upload(content)
    user, tokens = tokens_of_all_kinds(node, "callers")
    tokens |= {"guest": "known", "unknown": "unknown", "anonymous": ""}
    keys = {"file user": node.key} | {
        name: tmp_path / name for name in ("user", "guest", "unknown")
    }
    node.api.users.add_key(user, make_key(keys["user"]))
    known, _ = make_key(keys["guest"]).split()[1], make_key(keys["unknown"])
    guest = YES | {"user": "guest", "operations": ["read", "write"]}
    hook = node.hook("callers/", authenticates=True, remember_s=60, timeout_s=30)
    node.stack.callback(node.api.callbacks.remove, "callers/")
    hook.answer = lambda asked: guest if known in str(asked) or "'known'" in str(asked) else NO

    def served(name, token, key):
        lfs = Lfs(node.demo.nodes[name].http[7:], path, token)
        if key is None:
            return http_entries(lfs, head, content)
        (port,) = (one["ssh"].rpartition(":")[2] for one in nodes if one["name"] == name)
        return ssh_entries(key, port, lfs, head, content)

    nodes = node.demo.status()["nodes"]
    eventually(lambda: all(served(name, tokens["user"], None)["bundle"] for name in ("n1", "n2")))
    callers = [(kind, token, None) for kind, token in tokens.items()]
    for kind, *credential in [*callers, *((kind, "", key) for kind, key in keys.items())]:
        ours = served("n1", *credential)
        assert ours == served("n2", *credential), (kind, credential[1])
        is_known = kind not in ("other application", "unknown", "anonymous")
        if kind == "guest":  # no bundle is offered to it
            ours.pop("bundle", None)
        assert ours == dict.fromkeys(ours, is_known), (kind, credential[1])
    node.api.access.grant("@anyone", "read", path)
    eventually(lambda: all(served(name, "", None)["refs"] for name in ("n1", "n2")))
    for kind, *credential in [*callers[-3:], ("guest", "", keys["guest"])]:
        assert served("n1", *credential) == served("n2", *credential), (kind, credential[1])


def test_edge_process_serves_pushes_itself_and_logs_an_error_while_fronts_cannot_reach_it(
    node, work, path
):
    relay = node.demo.core_socket("n1").with_name("relay.sock")
    node.push(work, path)
    kept, refusals = node.connect(), node.metric(series := 'http_requests_total{status="503"}')
    node.front_of(kept.sock)
    with contextlib.ExitStack() as stack:
        stack.callback(relay.rename(relay.with_name("gone")).rename, relay)
        answer = node.send(kept, "/readyz").getresponse()
        assert (answer.status, answer.will_close, bool(answer.read())) == (503, True, True)
        node.push(work, path)
        assert (node.metric('fronts{state="up"}'), node.metric(series)) == (0, refusals + 1)
        assert re.search(
            "level=error.*relay.sock", (node.demo.directory.parent / "n1.restart.log").read_text()
        )
    node.wait_for_fronts()
    assert all(node.get(each, "/healthz") == b"ok\n" for each in node.at_each_front().values())


def test_every_front_serves_a_push_that_another_node_has_just_acknowledged(node, work, path):
    node.push(work, path)
    target, connections = REFS.replace("large", path), node.at_each_front().values()
    with standing_still(node.pids("core")):
        eventually(lambda: "n1" not in (node.demo.leader(0, "n2"), node.demo.leader(1, "n2")))
        head = node.push(work, path, at="n2")
        for connection in connections:
            node.send(connection, target)
        call = node.begin(commit_pb2.GetCommitRequest(repository=path, commit=b"main"))
        assert not select.select([each.sock for each in connections], [], [], 0.3)[0]
    assert all(head.encode() in each.getresponse().read() for each in connections)
    assert head.encode() in next(call)


def test_a_revocation_ends_clones_at_every_front_within_a_second(node):
    user = new_user(node.demo)
    clones = node.stalled_clones(token=user.token)
    assert len(node.running()) == 2
    node.api.users.disable(user.user)
    deadline = time.monotonic() + 1
    eventually(lambda: time.monotonic() > deadline or not node.running())
    assert not node.running()
    assert not any(map(is_whole, clones.values()))


def test_ssh_login_limit_is_shared_by_all_fronts(node):
    def is_greeted():
        client = socket.create_connection(("127.0.0.1", node.ssh_port), PATIENCE_S)
        clients.append(node.stack.enter_context(client))
        with contextlib.suppress(ConnectionError):
            return client.recv(4) == b"SSH-"
        return False

    def closed():
        poll = select.poll()
        for client in clients:
            poll.register(client, select.POLLRDHUP)
        return {descriptor for descriptor, _events in poll.poll(0)}

    clients = []
    assert all(is_greeted() for _ in range(3))
    assert len({node.front_of(client) for client in clients}) == 2
    assert all(is_greeted() for _ in range(2))
    eventually(lambda: len(closed()) == 2)
    assert clients[-1].fileno() not in closed()


def test_per_user_lfs_download_limit_is_shared_by_all_fronts(node):
    lfs, content = lfs_at(node.demo, "n1", "large"), os.urandom(LARGE)
    lfs.upload(content)
    target = urlsplit(lfs.link("download", content)["href"]).path
    for _ in range(8):
        node.send(node.connect(), target)
    expected = ["send"] * 5 + ["wait"] * 3  # four slots, and one of the reserve
    eventually(lambda: sorted(one.phase for one in node.running("lfs_download")) == expected)
    assert node.get(node.connect(), target, token=new_user(node.demo).token) == content
    assert node.metric('git_requests_in_flight{service="lfs"}') in (5, 6)


def test_identical_clones_through_different_front_processes_build_the_pack_only_once(
    node, work, path
):
    for name in "ab":
        head = node.push(work, path, {name: os.urandom(MIB)})
    builds = node.metric("fetch_build_seconds_count")
    for _ in range(2):
        asked = [node.fetch(each, path, head) for each in node.at_each_front().values()]
        assert all(len(each.getresponse().read()) > 2 * MIB for each in asked)
    assert node.metric("fetch_build_seconds_count") == builds + 1


def test_erased_commit_is_no_longer_served_by_any_front_process_that_had_cached_it(
    node, work, path
):
    first, leaked = node.push(work, path), node.push(work, path, {"key": os.urandom(100_000)})
    connections = node.at_each_front()

    def answers(want):
        return [node.fetch(each, path, want).getresponse().read() for each in connections.values()]

    def statuses():
        log = commit_pb2.ListCommitsRequest(repository=path, revisions=[leaked.encode()])
        for each in connections.values():
            yield answer_of(node.post(each, log))[0]
            for page in (f"tree/{leaked}", f"blob/{leaked}/key", f"commit/{leaked}"):
                yield answer_of(node.send(each, f"/{path}.git/{page}").getresponse())[0]

    assert set(statuses()) == {200}
    assert all(b"PACK" in answer for answer in answers(leaked) + answers(leaked))
    work.git("push", "--force", node.demo.url("n1", path), f"{first}:refs/heads/main")
    node.api.repositories.erase(path)
    assert all(b"not our ref" in answer for answer in answers(leaked))
    assert set(statuses()) == {404}
    eventually(lambda: node.metric("fetch_cache_answers") == 0)
    for pid in connections:
        maps = Path(f"/proc/{pid}/maps")
        eventually(lambda maps=maps: not re.search(r"retired|pack \(deleted", maps.read_text()))


def test_metrics_audit_top_cancel_and_profile_cover_the_fronts(node):
    user, series = new_user(node.demo), 'fetches_total{kind="clone",result="ok"}'
    before, clones = node.metric(series), node.stalled_clones(token=user.token)
    first, second = node.running()
    assert first.user == second.user == user.user
    assert node.metric('git_requests_in_flight{service="git-upload-pack"}') == 2
    assert node.api.observation.cancel(first.id).cancelled
    assert sorted(map(is_whole, clones.values())) == [False, True]
    eventually(lambda: not node.running())
    assert node.metric(series) == before + 1
    (usage,) = (one for one in node.api.observation.activity().users if one.name == user.user)
    assert (usage.requests, usage.sent_bytes > LARGE) == (2, True)
    records = [record for record in node.audit("large") if record.user == user.user]
    assert sum(record.count for record in records if not record.reason) == 2
    assert [record.reason for record in records if record.reason] == ["CANCELLED_BY_ADMIN"]
    profile = node.api.observation.profile("n1", duration_s=0.2)
    assert {"front-1", "front-2"} <= {process.name for process in profile.processes}
    assert 'process_cpu_seconds_total{process="front-2"}' in node.demo.metrics("n1")


def test_audit_records_the_real_client_address_despite_forged_forwarding_headers(node, work, path):
    node.push(work, path)
    claims = {"X_Forwarded_For": "192.0.2.1", "X_Real_IP": "192.0.2.1"}
    for relayed in ({}, {"Expect": "100-continue"}):
        assert b"file" in node.get(node.connect("127.0.0.7"), f"/{path}.git/", **claims, **relayed)
    assert {record.client for record in node.audit(path) if record.node} == {"127.0.0.7"}
    client = node.connect().sock
    client.sendall(b'{"peername":["192.0.2.1",1]}\nGET /healthz HTTP/1.1\r\nHost: a\r\n\r\n')
    assert b" 400 " in client.recv(100)


def test_upload_relayed_by_a_front_process_has_backpressure(node):
    lfs, content = lfs_at(node.demo, "n1", "large"), os.urandom(MIB) * 64
    upload = lfs.begin(lfs.link("upload", content), len(content))
    node.stack.callback(upload.close)
    eventually(lambda: node.running("lfs_upload"))
    with standing_still(node.pids("edge")):
        sent = 0
        while select.select([], [upload.sock], [], 0.5)[1]:
            sent += upload.sock.send(content[sent : sent + MIB])
            assert sent < len(content)
    upload.close()
    eventually(lambda: not node.running("lfs_upload"))


@pytest.mark.parametrize("target", ["raw/main/file HTTP/1.0", "archive/main.tar.gz HTTP/1.1"])
def test_relayed_download_has_backpressure_and_fails_visibly_when_cancelled(node, target):
    client = node.connect().sock
    login = f"Host: a\r\nAuthorization: Bearer {node.demo.token}"
    login += "\r\nExpect: 100-continue"  # a front relays such a request
    client.sendall(f"GET /large.git/{target}\r\n{login}\r\n\r\n".encode())
    with contextlib.closing(http.client.HTTPResponse(client)) as response:
        response.begin()
        assert response.status == 200
        sent = [-1]

        def stalled():
            (request,) = node.api.observation.activity().requests
            sent.append(request.sent_bytes)
            return len(set(sent[-8:])) == 1 and request

        assert node.api.observation.cancel(eventually(stalled).id).cancelled
        with pytest.raises((http.client.IncompleteRead, ConnectionResetError)):
            response.read()


def test_large_pushes_clones_and_archives_pass_over_ssh(node, work, path, tmp_path):
    head, url = work.commit("first", {"file": os.urandom(4 * MIB)}), f"{node.ssh_url}/{path}"
    work.git("push", url, "main", environment=(key := with_key(node.key)))
    git("clone", url, str(tmp_path / "clone"), environment=key)
    assert git("rev-parse", "HEAD", cwd=tmp_path / "clone").stdout.strip() == head
    git("archive", f"--remote={url}", f"--output={tmp_path}/a.tar", "main", environment=key)
    assert (work.path / "file").read_bytes() in (tmp_path / "a.tar").read_bytes()


def test_the_node_asks_a_login_callback_once_for_all_fronts(node, work, tmp_path):
    head = node.push(work, "guests/app")
    hook = node.hook("guests/", authenticates=True, remember_s=60)
    hook.answer = lambda asked: YES | {"user": "guest", "operations": ["read"]}
    for connection in node.at_each_front().values():
        assert head.encode() in node.get(connection, REFS.replace("large", "guests/app"), token="t")
    assert len(hook.asked) == 1
    make_key(key := tmp_path / "key")
    assert head in git("ls-remote", f"{node.ssh_url}/guests/app", environment=with_key(key)).stdout
    assert git(
        "ls-remote", f"{node.ssh_url}/large", environment=with_key(key), check=False
    ).returncode
    logins = node.metric('ssh_logins_total{result="ok"}')
    idle = node.stack.enter_context(subprocess.Popen([*ssh_command(key), "-N", node.ssh_url]))
    node.stack.callback(idle.kill)
    eventually(lambda: node.metric('ssh_logins_total{result="ok"}') > logins)
    node.api.callbacks.remove("guests/")
    assert idle.wait(PATIENCE_S)


def test_a_drained_node_refuses_pushes_and_serves_clones(node, work):
    def closes(connection):
        response = node.send(connection, REFS).getresponse()
        assert node.large_head.encode() in response.read()
        return response.will_close

    connections = node.at_each_front().values()
    node.demo.cli("node", "drain", "n1")
    node.stack.callback(eventually, lambda: not closes(node.connect()))
    node.stack.callback(node.demo.cli, "node", "undrain", "n1")
    eventually(lambda: b"not ready" in node.get(node.connect(), "/readyz"))
    for connection in connections:
        eventually(lambda each=connection: closes(each), timeout_s=2)
    work.commit("first")
    assert "drained" in work.git("push", node.demo.url("n1", "new"), "main", check=False).stderr


def test_a_front_that_dies_fails_only_its_own_connections(node):
    config = Path(node.demo.nodes["n1"].argv[-1])
    node.stack.callback(config.write_text, config.read_text())
    config.write_text("its successor must not read this")
    for connection in node.at_each_front().values():
        node.get(connection, REFS)
    counted = node.metric(series := 'ref_advertisements_total{service="git-upload-pack"}')
    (victim, lost), (_, kept) = node.stalled_clones().items()
    os.kill(victim, signal.SIGKILL)
    assert (is_whole(lost), is_whole(kept)) == (False, True)
    assert node.metric(series) == counted
    assert all(node.get(node.connect(), "/readyz") == b"ready\n" for _ in range(4))
    node.wait_for_fronts()
    assert victim not in node.at_each_front()


def test_edge_process_serves_clients_itself_while_all_front_processes_hang(node):
    with standing_still(node.pids()):
        assert node.large_head.encode() in next(node.begin(COMMIT))
        eventually(lambda: node.metric('fronts{state="up"}') == 0)
        assert node.large_head.encode() in node.get(node.connect(), REFS)
        assert git("ls-remote", f"{node.ssh_url}/large", environment=with_key(node.key)).stdout
        assert "n1 has a front that does not answer" in node.demo.cli("top").stderr


def test_edge_process_crash_makes_the_node_unready_and_fronts_do_not_replay_the_push(
    node, work, path
):
    first, hook = node.push(work, path), node.hook(path)
    (edge,), kept = node.pids("edge"), node.at_each_front()
    hook.answer = lambda asked: os.kill(edge, signal.SIGKILL) or YES
    work.commit("second", {"file": "2"})
    with standing_still([node.demo.nodes["n1"].pid]):  # so that it starts no other edge yet
        assert work.git("push", node.demo.url("n1", path), "main", check=False).returncode
        eventually(lambda: not listens(f"127.0.0.1:{node.port}"))
        for connection in kept.values():
            with contextlib.suppress(ConnectionError):  # the front has ended too
                assert node.send(connection, "/readyz").getresponse().status == 503
    node.wait_for_fronts()
    assert (len(hook.asked), refs_of(node.demo.url("n1", path))["HEAD"]) == (1, first)


def test_shutdown_lets_uploads_and_clones_at_fronts_finish_and_writes_their_audit_records(node):
    lfs, content, user = lfs_at(node.demo, "n1", "large"), os.urandom(1000), new_user(node.demo)
    upload = lfs.begin(lfs.link("upload", content), len(content))
    node.stack.callback(upload.close)
    eventually(lambda: node.running("lfs_upload"))
    idle, clones = node.at_each_front(), node.stalled_clones(token=user.token)
    node.demo.process_of("n1").terminate()
    assert all(each.sock.recv(1) == b"" for each in idle.values())
    assert not listens(f"127.0.0.1:{node.port}")
    upload.send(content)
    with upload.getresponse() as response:
        assert response.status == 200
    assert all(map(is_whole, clones.values()))
    assert node.demo.process_of("n1").wait(PATIENCE_S) == 0
    files = node.disk.glob("audit/reads-*")
    assert any(user.user in file.read_text() for file in files)


def test_every_front_reloads_its_certificate_and_requires_a_client_certificate(node, tmp_path):
    certificate, key = tmp_path / "tls.pem", tmp_path / "tls.key"

    def renew():
        command = (
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365"
            " -subj /CN=test -addext subjectAltName=IP:127.0.0.1 -keyout tls.key -out tls.pem"
        )
        subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)

    def page(connection, has_certificate=True):
        context = ssl.create_default_context(cafile=certificate)
        if has_certificate:
            context.load_cert_chain(certificate, key)
        with contextlib.suppress(OSError):
            connection.sock = context.wrap_socket(connection.sock, server_hostname="127.0.0.1")
            return node.get(connection, "/healthz")

    renew()
    files = {"CERTIFICATE": certificate, "CLIENT_CA": certificate, "KEY": key}
    node.restart(**{f"QUOREPO_HTTP__TLS__{name}_FILE": str(file) for name, file in files.items()})
    assert all(map(page, node.at_each_front().values()))
    assert not page(node.connect(), has_certificate=False)
    renew()
    node.demo.process_of("n1").send_signal(signal.SIGHUP)
    eventually(lambda: all(map(page, node.at_each_front().values())))


def test_git_still_works_on_all_fronts_after_a_certificate_renewal_omits_the_chain(node, tmp_path):
    def is_reported():
        with quorepo.Client(node.demo.nodes["n2"].grpc, token=node.demo.token) as other:
            status = other.cluster.status()
        return any(one.warnings for each in status.nodes for one in each.certificates)

    root = Certificate("root")
    mid = Certificate("mid", root)
    (ca_file := tmp_path / "root.pem").write_bytes(root.pem)
    install(tmp_path, server := mid.server(), mid)
    node.restart(**listener_variables(tmp_path, "http"))

    install(tmp_path, server)
    node.demo.process_of("n1").send_signal(signal.SIGHUP)
    eventually(is_reported)
    assert "incomplete chain" in node.demo.cli("cluster", "health", check=False).stdout

    killed = set(node.pids())
    for pid in killed:
        os.kill(pid, signal.SIGKILL)
    eventually(lambda: len(set(node.pids()) - killed) == 2)
    node.wait_for_fronts()
    url = node.demo.url("n1", "large").replace("http://", "https://")
    git("ls-remote", "--exit-code", url, environment={"GIT_SSL_CAINFO": str(ca_file)})

    install(tmp_path, mid.server(), mid)
    eventually(lambda: not is_reported())


@pytest.mark.skipif(not can_mount(), reason="no mount namespaces here (unshare --mount)")
def test_low_disk_cleanup_keeps_a_replaced_pack_while_a_front_process_reads_it(node, work, path):
    def retired():
        return set(node.disk.glob("groups/1/retired/packs/*.pack"))

    def merge(path):
        before = retired()
        node.api.repositories.optimize(path)
        return eventually(lambda: len(packs := retired() - before) == 2 and packs)

    for _ in range(2):
        node.push(work, f"{path}-unread")
    node.push(work, path)
    head = node.push(work, path, {"file": os.urandom(LARGE)})
    response = node.fetch(node.connect(), path, head).getresponse()
    read, unread = merge(path), merge(f"{path}-unread")
    node.demo.fill("n1", 32 * MIB)
    node.stack.callback(node.demo.reclaim_space, "n1")
    eventually(lambda: not unread & retired())
    assert read <= retired()
    assert is_whole(response)
    eventually(lambda: not read & retired())
