"""Clones stay cheap while a repository changes, and hold only what their client may have."""

import asyncio
import random
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.access import add_user
from support.edge import TOKEN
from support.git import git
from support.grpc_api import serving_api
from support.raw_http import FETCH_TYPE, packet, request
from support.waiting import eventually

from quorepo.storage.git.builder.fetch_jobs import Derive
from quorepo.types import RefUpdate

V2 = {"Content-Type": FETCH_TYPE, "Git-Protocol": "version=2"}


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("busy") / "data"
    with serving_api(folder, git={"hidden_refs": ["refs/internal"]}) as api:
        yield api


@pytest.fixture(scope="module")
def server(api):
    return api.under_test


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    """700 commits on `main`, in a pack of 1.4 MB. `side` adds a secret and edits a file, so the
    version that `main` has is stored as a delta of the one that only `side` has."""
    folder = tmp_path_factory.mktemp("source")
    git("init", "--quiet", "--bare", "--initial-branch=main", str(folder))
    chance, stream = random.Random(1), []

    def commit(branch, number, name, text, parent=""):
        stream.append(f"commit refs/heads/{branch}\ncommitter C <c@x> {number} +0000\ndata 1\nc\n")
        stream.append(f"{parent}M 644 inline {name}\ndata {len(text)}\n{text}\n")

    for number in range(700):
        text = chance.randbytes(1800).hex()
        commit("main", number, f"f{number % 20}", text)
    commit("side", 700, "f19", text + "longer", "from refs/heads/main\n")
    commit("side", 701, "secret", "a secret")
    git("fast-import", "--quiet", cwd=folder, stdin="".join(stream).encode())
    git("repack", "-adfq", cwd=folder)
    return folder


class Busy:
    """A repository with `main` and `side` in one pack, and the builds of its answers."""

    def __init__(self, server, source, path, folder):
        self.server, self.path, self.folder = server, path, folder
        self.source = folder / "source"
        git("clone", "--quiet", "--bare", str(source), str(self.source))
        self.push("main", "side")
        self.token = TOKEN
        self.builds = []
        self.may_build = asyncio.Event()
        self.may_build.set()

    def git(self, *arguments):
        return git(*arguments, cwd=self.source).stdout.strip()

    def push(self, *specs):
        self.git("push", "--quiet", "--force", self.server.url(self.path), *specs)

    def push_elsewhere(self):
        name = f"other-{random.getrandbits(32)}"
        commit = self.git("commit-tree", "-m", name, "-p", "main", "main^{tree}")
        self.push(f"{commit}:refs/heads/{name}")

    def derive(self):
        edge = self.server.edge
        view = self.server.do(edge.replica.reads.open(self.path))
        self.server.do(edge.pools.workers.run(Derive(view.pack_digests[0]), view.describe(), 60))

    def reached(self, *revisions):
        return set(self.git("rev-list", "--objects", "--no-object-names", *revisions).split())

    def command(self, name, *lines, path=None):
        body = packet(f"command={name}\n".encode()) + b"0001"
        body += b"".join(packet(f"{line}\n".encode()) for line in lines) + b"0000"
        url = f"/{path or self.path}/git-upload-pack"
        headers = V2 | {"Authorization": f"Bearer {self.token}"}
        return request(self.server, "POST", url, body, headers, authorized=False)

    def ask(self, revision, *lines, path=None):
        want = f"want {self.git('rev-parse', revision)}"
        return self.command("fetch", "ofs-delta", "include-tag", want, *lines, "done", path=path)

    def fetch(self, revision, *lines):
        """The ids of the objects in the answer, which git has checked."""
        body = self.ask(revision, *lines).body
        position, pack = body.index(b"packfile\n") + len(b"packfile\n"), b""
        while size := int(body[position : position + 4], 16):
            if body[position + 4] == 1:
                pack += body[position + 5 : position + size]
            position += size
        return self.objects_of(pack)

    def objects_of(self, pack):
        file = self.folder / f"{random.getrandbits(64)}.pack"
        file.write_bytes(pack)
        self.git("index-pack", str(file))
        shown = git("show-index", stdin=file.with_suffix(".idx").read_bytes()).stdout
        return {line.split()[1] for line in shown.splitlines()}

    def bundle_url(self):
        found = re.search(rb"bundle\.base\.uri=(\S+)\n", self.command("bundle-uri").body)
        return f"/{self.path}/{found[1].decode()}"


@pytest.fixture
def busy(server, source, path, tmp_path, monkeypatch):
    busy, run = Busy(server, source, path, tmp_path), server.edge.pools.workers.run

    async def counting(job, *arguments):
        if job.name != "build_pack":
            return await run(job, *arguments)
        await busy.may_build.wait()
        busy.builds.append(built := await run(job, *arguments))
        return built

    monkeypatch.setattr(server.edge.pools.workers, "run", counting)
    return busy


@pytest.mark.parametrize("lines", [("deepen 1",), ("filter blob:none",), ()])
def test_pushes_to_other_branches_do_not_rebuild_a_cached_fetch_pack(busy, lines):
    busy.derive()
    first = busy.fetch("main", *lines)
    for _ in range(2):
        busy.push_elsewhere()
        assert busy.fetch("main", *lines) == first
    assert len(busy.builds) == 1
    assert first <= busy.reached("main")


@pytest.mark.parametrize("hidden", [False, True], ids=["deleted", "hidden"])
def test_cached_pack_of_a_deleted_branch_is_refused_to_a_later_reader(api, busy, client, hidden):
    assert busy.fetch("side", "deepen 1")
    if hidden:
        side = busy.git("rev-parse", "side")
        client.refs.update(busy.path, [RefUpdate("refs/internal/side", side, None)])
    busy.push(":side")
    assert busy.fetch("side", "deepen 1")
    busy.token = add_user(api, "read", busy.path).token
    assert b"not our ref" in busy.ask("side", "deepen 1").body


def test_want_of_a_deleted_commit_is_refused_even_beside_a_visible_want(api, busy):
    busy.derive()  # with a commit graph, a short walk from the tips checks the wants
    busy.push(":side")
    busy.token = add_user(api, "read", busy.path).token
    deleted = busy.git("rev-parse", "side")
    assert b"not our ref" in busy.ask("main~1", f"want {deleted}").body


def test_fork_is_not_served_its_sources_cached_pack(busy, client):
    assert busy.fetch("side", "deepen 1")
    client.repositories.fork(busy.path, f"{busy.path}-fork", only="refs/heads/main")
    assert b"not our ref" in busy.ask("side", "deepen 1", path=f"{busy.path}-fork").body


def test_annotated_tag_is_included_in_a_fetch_only_while_it_exists(busy):
    without = busy.fetch("main", "deepen 1")
    busy.git("tag", "-m", "new", "v1", "main")
    busy.push("v1")
    assert busy.fetch("main", "deepen 1") == without | {busy.git("rev-parse", "v1")}
    busy.push(":v1")
    assert busy.fetch("main", "deepen 1") == without


def test_cached_pack_with_extra_objects_is_dropped_after_a_force_push(busy):
    """Without the table of changes, a clone of `main` gets the whole pack."""
    assert busy.fetch("main") == busy.reached("side")
    busy.push("main:side")
    assert busy.fetch("main") == busy.reached("main")


def test_clone_after_a_branch_deletion_gets_none_of_it_from_a_running_pack_build(busy):
    builds = busy.server.edge.replica.fetch_cache._builds
    busy.may_build.clear()
    with ThreadPoolExecutor(2) as pool:
        try:
            early = pool.submit(busy.fetch, "main")
            eventually(lambda: len(builds) == 1)
            busy.push(":side")
            late = pool.submit(busy.fetch, "main")
            eventually(lambda: [len(one.listeners) for one in builds._running.values()] == [2])
        finally:
            busy.server.loop.call_soon_threadsafe(busy.may_build.set)
        assert early.result() == busy.reached("side")
        assert late.result() == busy.reached("main")


def test_clone_reuses_the_stored_pack_but_omits_a_deleted_branch(busy):
    busy.derive()
    busy.push(":side")
    assert busy.fetch("main") == busy.reached("main")
    [built] = busy.builds
    stored = sum(end - start for path, start, end in built.parts if path.name.startswith("pack-"))
    assert stored > built.pack_bytes / 2, "most of it is not even copied"


def test_fetch_includes_objects_that_a_new_commit_shares_with_a_deleted_branch(busy):
    busy.derive()
    squashed = busy.git("commit-tree", "-m", "squashed", "-p", "main", "side~1^{tree}")
    busy.push(f"{squashed}:refs/heads/main")
    busy.push(":side")
    assert busy.fetch(squashed) == busy.reached(squashed)


def test_cached_pack_is_rebuilt_after_a_prune(busy, client):
    busy.derive()
    busy.push(":side")
    assert busy.fetch("main") == busy.reached("main")
    busy.server.core.ahead_ms += 1
    busy.push_elsewhere()  # log time must pass the deletion
    assert client.repositories.prune(busy.path, grace_s=0).objects_dropped
    assert busy.fetch("main") == busy.reached("main")
    assert busy.builds[0].packs.isdisjoint(busy.builds[1].packs)


def test_bundle_gets_a_new_url_after_a_branch_deletion_and_serves_ranges(busy):
    def get(url, span=None):
        headers = {"Range": f"bytes={span}"} if span else {}
        return request(busy.server, "GET", url, headers=headers, authorized=False)

    busy.derive()
    former = busy.bundle_url()
    busy.push(":side")
    assert get(former).status == 404
    url = busy.bundle_url()
    whole = get(url)
    assert (whole.status, whole.headers["Accept-Ranges"]) == (200, "bytes")
    assert busy.objects_of(whole.body.partition(b"\n\n")[2]) == busy.reached("main")
    file = busy.folder / "base.bundle"
    file.write_bytes(whole.body)
    busy.git("bundle", "verify", str(file))
    busy.push_elsewhere()
    size = len(whole.body)
    for span, start, stop in (
        ("0-9", 0, 10),
        ("10-400000", 10, 400_001),
        ("700000-", 700_000, size),
        (f"{size - 30}-{size - 11}", size - 30, size - 10),
        ("-5", size - 5, size),
    ):
        part = get(url, span)
        assert (part.status, part.body) == (206, whole.body[start:stop])
        assert part.headers["Content-Range"] == f"bytes {start}-{stop - 1}/{size}"
    beyond = get(url, f"{size}-")
    assert (beyond.status, beyond.headers["Content-Range"]) == (416, f"bytes */{size}")
    assert len(busy.builds) == 1
