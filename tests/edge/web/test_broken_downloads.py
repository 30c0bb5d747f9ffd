"""A plain HTTP client never takes a damaged or truncated download for a whole one."""

import contextlib
import http.client
import os
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.edge import TOKEN
from support.grpc_api import serving_api
from support.lfs_http import Lfs
from support.lfs_pointers import oid, pointer
from support.nginx import running_nginx, shipped_server
from support.other_clients import installed
from support.pages import Browser
from support.waiting import PATIENCE_S, eventually

from quorepo.rpc.edge.http import checked_files
from quorepo.storage.disk.unreadable_packs import expire_open_files, take_unreadable
from quorepo.storage.packs.pack_set import PackSet

LOGIN = {"Authorization": f"Bearer {TOKEN}"}
HEADER = f"--header=Authorization: Bearer {TOKEN}"
LARGE_BYTES = 5_000_000  # a blob of this size is inflated while it is sent
STREAMS = ["archive/main.tar.gz", "commit/main.patch", "compare/main...main.diff"]


class Stored:
    """A repository with one file of random bytes, as a blob or in LFS."""

    def __init__(self, server, work, path, kind, size=LARGE_BYTES):
        self.server, self.path, self.content = server, path, os.urandom(size)
        self.layout = server.edge.replica.states.layout(1)
        self.raw = f"/{path}.git/raw/main/file"

        if kind == "lfs":
            Lfs(server.address, path).upload(self.content)
        text = pointer(self.content) if kind == "lfs" else self.content
        # Only the checksum at the end of an uncompressed zlib stream shows a flipped bit.
        work.git("config", "core.compression", "0")
        work.commit("one", {".gitattributes": "file filter=lfs\n" * (kind == "lfs"), "file": text})
        work.git("push", server.url(path), "main")
        self.is_lfs = kind == "lfs"
        take_unreadable(self.layout)

    def flip(self):
        """Flips a bit in the middle of the file, as a disk does: its inode and times stay."""
        if self.is_lfs:
            stored = self.layout.lfs_path(oid(self.content))
        else:
            view = self.server.do(self.server.edge.replica.reads.open(self.path))
            stored = self.layout.pack_paths(view.repository_id, view.pack_rows[0].digest)[0]

        before = stored.stat()
        stored.chmod(0o600)
        with stored.open("r+b") as file:
            middle = len(self.content) // 2
            offset = file.read().index(self.content[middle + 1 : middle + 9]) - 1
            file.seek(offset)
            byte = file.read(1)[0]
            file.seek(offset)
            file.write(bytes([byte ^ 1]))
        os.utime(stored, ns=(before.st_atime_ns, before.st_mtime_ns))

    def repair(self):
        self.flip()
        expire_open_files(self.layout)

    def get(self, method="GET", **headers):
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        return Browser(self.server.address).get(self.raw, LOGIN | headers, method)

    def received(self):
        """The bytes that arrive before the connection breaks."""
        connection = http.client.HTTPConnection(self.server.address, timeout=PATIENCE_S)
        pieces = []
        with contextlib.closing(connection), contextlib.suppress(ConnectionResetError):
            connection.request("GET", self.raw, headers=LOGIN)
            answer = connection.getresponse()
            while piece := answer.read1():
                pieces.append(piece)
        return b"".join(pieces)


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with serving_api(tmp_path_factory.mktemp("node") / "data", api={"over_http": True}) as api:
        yield api


@pytest.fixture(params=["lfs", "blob"])
def stored(request, api, work, path):
    return Stored(api.under_test, work, path, request.param)


@pytest.fixture
def hashed(monkeypatch):
    """The sizes of the blocks that checks have hashed."""
    sizes, real = [], checked_files._hashed

    def counting(digest, blocks):
        sizes.extend(map(len, blocks))
        return real(digest, blocks)

    monkeypatch.setattr(checked_files, "_hashed", counting)
    return sizes


def wget(url, out, *options):
    program = installed("wget-1.21.3/usr/bin/wget")
    fixed = ["--no-config", "--no-proxy", "--no-hsts", "--quiet", "--tries=3", HEADER]
    return subprocess.Popen([program, *fixed, *options, "-O", out, url])


def wget_across_a_repair(stored, url, out):
    """Runs wget, and repairs the file once the node has reported it. Returns the exit code."""
    with wget(f"http://{stored.server.address}{url}", out) as process:
        eventually(lambda: take_unreadable(stored.layout), what="the report to the scrub")
        stored.repair()
        return process.wait(PATIENCE_S)


def curl(url, *options):
    """Returns the exit code and the body."""
    command = ["curl", "-q", "-sk", "--noproxy", "*", "--fail-with-body", *HEADER.split("=")]
    done = subprocess.run([*command, *options, url], capture_output=True, check=False)
    return done.returncode, done.stdout


@pytest.mark.parametrize("was_checked", [False, True])
def test_wget_never_saves_a_damaged_file(stored, was_checked, tmp_path):
    if was_checked:
        assert stored.get().body == stored.content
    stored.flip()

    code = wget_across_a_repair(stored, stored.raw, tmp_path / "got")

    saved = (tmp_path / "got").read_bytes()
    assert (code == 0, stored.content.startswith(saved)) == (saved == stored.content, True)
    with wget(f"http://{stored.server.address}{stored.raw}", tmp_path / "got", "-c") as resumed:
        assert resumed.wait(PATIENCE_S) == 0
    assert (tmp_path / "got").read_bytes() == stored.content


@pytest.mark.parametrize("size", [100_000, 1_000_000, LARGE_BYTES])
@pytest.mark.parametrize("kind", ["lfs", "blob"])
def test_download_of_a_corrupt_file_gets_500_before_any_content_is_sent(
    api, work, path, kind, size
):
    stored = Stored(api.under_test, work, path, kind, size)
    stored.flip()

    assert [stored.get().status, stored.get(Range="bytes=0-9").status] == [500, 500]
    assert take_unreadable(stored.layout)

    stored.repair()
    assert stored.get().body == stored.content


def test_bytes_corrupted_after_a_file_passed_its_hash_check_are_never_sent(stored):
    assert stored.get().body == stored.content
    stored.flip()

    received = stored.received()

    assert len(received) <= LARGE_BYTES // 2
    assert stored.content.startswith(received)
    assert take_unreadable(stored.layout)
    assert stored.get(Range="bytes=0-9").status == 500  # the check is forgotten


@pytest.mark.parametrize("size", [100_000, 1_000_000])
def test_blob_whose_content_does_not_match_its_oid_is_not_sent(api, work, path, monkeypatch, size):
    """zlib's checksum covers neither the index nor the base of a delta."""
    stored, real = Stored(api.under_test, work, path, "blob", size), PackSet.get_at

    def swapped(*arguments):
        kind, content = real(*arguments)
        return kind, content[::-1] if content == stored.content else content

    monkeypatch.setattr(PackSet, "get_at", swapped)
    assert stored.get().status == 500
    assert take_unreadable(stored.layout)


def test_file_is_hashed_once_and_not_for_head_304_or_416_responses(stored, hashed):
    tag = stored.get("HEAD").headers["ETag"]
    assert stored.get(If_None_Match=tag).status == 304
    assert stored.get(Range=f"bytes={LARGE_BYTES}-").status == 416
    assert hashed == []

    with ThreadPoolExecutor(3) as threads:
        assert set(threads.map(lambda _: stored.get().body, range(3))) == {stored.content}
    for start, stop in ((0, 1), (262_143, 262_145), (262_144, 524_288), (999_999, LARGE_BYTES)):
        assert stored.get(Range=f"bytes={start}-{stop - 1}").body == stored.content[start:stop]
    assert sum(hashed) == LARGE_BYTES


@pytest.mark.parametrize("size", [100_000, 1_000_000])
def test_curl_download_of_a_corrupt_lfs_object_fails_until_it_is_repaired(api, work, path, size):
    stored = Stored(api.under_test, work, path, "lfs", size)
    stored.raw = f"/{path}.git/info/lfs/objects/{oid(stored.content).hex()}"
    middle = size // 2
    stored.flip()
    assert [stored.get().status, stored.get(Range=f"bytes={middle}-").status] == [500, 500]
    assert take_unreadable(stored.layout)

    stored.repair()
    assert curl(f"http://{stored.server.address}{stored.raw}") == (0, stored.content)
    resumed = stored.get(Range=f"bytes={middle}-")
    assert (resumed.status, resumed.body) == (206, stored.content[middle:])

    stored.flip()  # after the check
    assert curl(f"http://{stored.server.address}{stored.raw}")[0] != 0


def test_git_lfs_download_skips_server_side_hashing(api, work, path, hashed):
    stored = Stored(api.under_test, work, path, "lfs")
    assert Lfs(api.under_test.address, path).download(stored.content) == stored.content
    assert hashed == []


def test_next_request_resumes_the_hash_check_of_a_disconnected_client(stored, hashed, monkeypatch):
    """Otherwise a client with a timeout would never get a huge file."""
    is_stuck, has_left, counting = threading.Event(), threading.Event(), checked_files._hashed

    def stuck_at_second_step(digest, blocks):
        if hashed and not is_stuck.is_set():
            is_stuck.set()
            has_left.wait(PATIENCE_S)
            return None  # nobody waits for it
        return counting(digest, blocks)

    monkeypatch.setattr(checked_files, "_hashed", stuck_at_second_step)
    connection = http.client.HTTPConnection(stored.server.address, timeout=PATIENCE_S)
    with contextlib.closing(connection):
        connection.request("GET", stored.raw, headers=LOGIN)
        assert is_stuck.wait(PATIENCE_S)

    try:
        assert stored.get().body == stored.content
    finally:
        has_left.set()
    assert sum(hashed) == LARGE_BYTES


def test_wget_resuming_an_archive_across_a_repair_fails_or_gets_intact_content(
    api, work, path, tmp_path
):
    """wget keeps what it has, even if the answer to its `Range` is the whole archive."""
    stored = Stored(api.under_test, work, path, "lfs")
    stored.flip()

    code = wget_across_a_repair(stored, f"/{path}.git/archive/main.tar", tmp_path / "got")

    assert code != 0 or stored.content in (tmp_path / "got").read_bytes()


@pytest.mark.parametrize("page", STREAMS)
def test_range_request_for_a_generated_stream_is_refused(api, work, path, page):
    Stored(api.under_test, work, path, "lfs", size=9)
    url = f"http://{api.under_test.address}/{path}.git/{page}"

    code, body = curl(url, "-HRange: bytes=5-")
    assert (code, b"cannot be resumed" in body) == (22, True)

    # These clients expect that they may get the whole.
    whole = curl(url)
    assert whole[0] == 0
    assert curl(url, "-HRange: bytes=5-", '-HIf-Range: "x"') == whole
    assert curl(url, "-HRange: bytes=0-") == curl(url, "-HRange: bytes=-5") == whole


@contextlib.contextmanager
def nginx_before(api, folder, without=()):
    """Yields the URL of the shipped nginx, less the lines that have one of these words."""
    lines = shipped_server(api.under_test.address).splitlines(keepends=True)
    server = "".join(line for line in lines if not any(word in line for word in without))
    with running_nginx(folder, server) as nginx:
        yield f"https://{nginx.address}"


@pytest.mark.parametrize("way", ["direct", "shipped nginx", "default nginx"])
def test_http_1_0_gets_only_responses_with_a_content_length(api, work, path, tmp_path, way):
    stored = Stored(api.under_test, work, path, "lfs", size=300_000)
    # curl would offer only HTTP/1.0 in the handshake.
    options = [] if way == "default nginx" else ["--http1.0", "--no-alpn"]
    reached = {
        "direct": contextlib.nullcontext(f"http://{api.under_test.address}"),
        "shipped nginx": nginx_before(api, tmp_path),
        "default nginx": nginx_before(api, tmp_path, without=["proxy_http_version", "Via"]),
    }
    call = ["-HContent-Type: application/json", f'-d{{"path": "{path}", "commit": "main"}}']

    with reached[way] as base:
        refused = [curl(f"{base}/{path}.git/{page}", *options) for page in STREAMS]
        refused.append(curl(f"{base}/quorepo.v1.RepositoryService/GetArchive", *options, *call))
        assert [(code, b"proxy_http_version 1.1" in body) for code, body in refused] == [
            (22, True)
        ] * len(refused)

        assert curl(base + stored.raw, *options) == (0, stored.content)
        assert curl(f"{base}/{path}.git/", *options)[0] == 0
        if way == "default nginx":
            remote = f"{base.replace('//', f'//admin:{TOKEN}@')}/{path}"
            work.git("-c", "http.sslVerify=false", "clone", "--bare", remote, str(tmp_path / "c"))
        else:
            assert curl(f"{base}/{path}.git/{STREAMS[0]}", "--http1.1")[0] == 0


def test_truncated_archive_download_fails_behind_nginx(api, work, path, tmp_path):
    Stored(api.under_test, work, path, "lfs").flip()
    with nginx_before(api, tmp_path) as base:
        url = f"{base}/{path}.git/archive/main.tar"
        assert curl(url)[0] != 0
        with wget(url, tmp_path / "got", "--no-check-certificate", "--tries=1") as process:
            assert process.wait(PATIENCE_S) != 0
