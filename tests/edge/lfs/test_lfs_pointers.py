"""No acknowledged push names a file that its repository lacks, whatever a prune does meanwhile."""

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest
from support.cli import runner
from support.git import refs_of
from support.grpc_api import serving_api
from support.lfs_http import Lfs
from support.lfs_pointers import WITHOUT_FILES, oid, pointer
from support.load.operators import ADA
from support.maintenance import looked_after, run_maintenance
from support.waiting import eventually

from quorepo import errors
from quorepo.cluster.state.machine.lookups.lfs import lfs_files_page
from quorepo.rpc.edge.core_client.rejections import NeededAgain
from quorepo.types import FileAction

_HOUR_S = 3600


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with serving_api(tmp_path_factory.mktemp("node") / "data") as api:
        yield api
        assert api.under_test.edge.maintenance.pack_switch.running == []


class Repository:
    """Each branch is a history of its own."""

    def __init__(self, server, work, path):
        self.server, self.work, self.path = server, work, path
        self.lfs, self.url = Lfs(server.address, path), server.url(path)

    def commit(self, branch, *contents):
        self.work.git("switch", "--quiet", "--orphan", branch)
        self.work.commit(branch, {f"{branch}/{n}.bin": pointer(c) for n, c in enumerate(contents)})

    def push(self, *refs):
        """git's words of a refusal; empty if there was none."""
        pushed = self.work.git("push", "--quiet", self.url, *refs, check=False)
        return pushed.stderr if pushed.returncode else ""

    def add(self, branch, *contents):
        for content in contents:
            if self.lfs.codes("upload", content) == ["link"]:
                self.lfs.upload(content)
        self.commit(branch, *contents)
        assert self.push(branch) == ""

    def wait_hours(self, hours):
        self.server.core.ahead_ms += hours * _HOUR_S * 1000
        self.server.edge.base.clock.now_ms = lambda: _now_ms() + self.server.core.ahead_ms
        Lfs(self.server.address, f"{self.path}-clock").upload(os.urandom(8))

    def files(self, path=None):
        reads = self.server.edge.replica.reads
        repository_id = self.server.do(reads.open(path or self.path)).repository_id
        return {
            row.oid
            for row in reads.states.reader(1).read(lambda db: lfs_files_page(db, repository_id))
        }


def _now_ms():
    return time.time_ns() // 1_000_000


@pytest.fixture
def repository(api, work, path):
    yield Repository(api.under_test, work, path)
    api.under_test.core.before_prune = None


def oids(*contents):
    return set(map(oid, contents))


@pytest.mark.parametrize("exists", [False, True], ids=["new", "empty"])
def test_first_push_with_missing_lfs_files_requires_allow_missing_lfs(
    client, path, repository, exists
):
    if exists:
        client.repositories.create(path)
    repository.commit("main", b"left behind")
    refusal = repository.push("main")
    assert "LFS files are missing here: 'main/0.bin'" in refusal
    assert "`-o allow-missing-lfs`" in refusal
    assert "`git lfs fetch --all OLD_REMOTE`" in refusal.partition("[remote rejected]")[2]
    assert client.repositories.exists(path) == exists
    assert repository.push(WITHOUT_FILES, "main") == ""


def test_refusal_names_ten_missing_files_and_counts_the_rest(repository):
    repository.commit("main", *(b"%d" % number for number in range(12)))
    assert "'main/7.bin' and 2 more;" in repository.push("main")


def test_allow_missing_lfs_does_not_bypass_file_locks(client, path, repository, work):
    repository.add("main", b"here")
    work.commit("lost", {"lost.bin": pointer(b"lost")})
    assert repository.push(WITHOUT_FILES, "main") == ""

    token = client.access.mint_token(path, write=True, as_name="job").token
    assert Lfs(repository.server.address, path, token).lock("locked.bin").status == 201
    work.commit("locked", {"locked.bin": pointer(b"lost")})
    assert "changes locked files" in repository.push(WITHOUT_FILES, "main")


def test_bundle_with_missing_lfs_files_requires_allow_missing_lfs(api, path, tmp_path, work):
    work.commit("first", {"a.bin": pointer(b"a")})
    work.git("bundle", "create", bundle := str(tmp_path / "bundle"), "main")
    run = runner(tmp_path, api.under_test.edge.config.listen.grpc)

    done = run("repo", "unbundle", f"{path}-new", bundle)
    assert (done.exit_code != 0, "'a.bin'" in done.stderr) == (True, True)
    assert "--allow-missing-lfs" in done.stderr
    done = run("repo", "unbundle", f"{path}-new", bundle, "--allow-missing-lfs")
    assert (done.exit_code, "lfs push --all" in done.stderr) == (0, True)

    pushed = Repository(api.under_test, work, f"{path}-pushed")
    assert "LFS files are missing here" in pushed.push("main")
    assert pushed.push(WITHOUT_FILES, "main") == ""


@pytest.mark.parametrize("call", ["fetch", "merge", "pick", "rebase", "commit", "patch"])
def test_api_call_with_missing_lfs_files_requires_allow_missing_lfs(
    client, path, repository, work, call
):
    do, new, old = client.operations, f"{path}-new", {"source_repository": path}
    base = work.commit("base")
    work.git("push", "--quiet", repository.server.url(new), "main")
    work.commit("lost", {"a.bin": pointer(b"lost")})
    assert repository.push(WITHOUT_FILES, "main") == ""

    files, made = [FileAction("write", "a.bin", pointer(b"lost"))], {"message": "m", "author": ADA}
    way = {
        "fetch": partial(do.fetch_ref, new, "main", "main", **old),
        "merge": partial(do.merge, new, "main", "main", **old),
        "pick": partial(do.cherry_pick, new, "main", "main", committer=ADA, **old),
        "rebase": partial(do.rebase, new, "main", "main", committer=ADA, **old),
        "commit": partial(do.commit_files, new, "main", files, **made),
        "patch": partial(do.apply_patch, new, "main", work.git("diff", base).stdout, **made),
    }[call]
    with pytest.raises(errors.PermissionDenied, match=r"'a\.bin'.*allow_missing_lfs") as refused:
        way()
    assert "-o allow" not in str(refused.value)
    way(allow_missing_lfs=True)
    assert client.blobs.file(new, "a.bin").data == pointer(b"lost")


def test_missing_files_are_allowed_from_a_forks_source_or_with_an_external_lfs_server(
    client, path, repository, work
):
    work.commit("base")
    assert repository.push("main") == ""
    client.repositories.fork(path, fork := f"{path}-fork")
    work.commit("lost", {"a.bin": pointer(b"lost")})
    assert repository.push(WITHOUT_FILES, "main") == ""
    client.operations.merge(fork, "main", "main", source_repository=path)

    work.commit("elsewhere", {".lfsconfig": "[lfs]\nurl = https://lfs.example.com/app\n"})
    assert repository.push("main") == ""
    client.repositories.create(new := f"{path}-new")
    client.operations.fetch_ref(new, "main", "main", source_repository=path)


def test_cli_commands_with_missing_lfs_files_require_allow_missing_lfs(api, path, tmp_path):
    (file := tmp_path / "pointer").write_bytes(pointer(b"lost"))
    run = runner(tmp_path, api.under_test.edge.config.listen.grpc)
    author = "--author", "A <a@example.org>"
    old, fetched, merged = (f"{path}-{name}" for name in ("old", "fetched", "merged"))
    for name in old, fetched, merged:
        run("repo", "create", name)
    run("file", "put", merged, "readme", __file__, *author)

    for command in (
        ("file", "put", old, "a.bin", str(file), *author),
        ("ref", "fetch", fetched, "main", f"--from={old}:main"),
        ("merge", merged, "main", f"--from={old}:main", "--allow-unrelated-histories", *author),
    ):
        done = run(*command)
        assert (done.exit_code != 0, "--allow-missing-lfs" in done.stderr) == (True, True)
        done = run(*command, "--allow-missing-lfs")
        assert done.exit_code == 0, done.stderr


@pytest.mark.parametrize("url", ["ssh://git@ssh.example.com:7422/app.git", "git@n2:app.git"])
def test_lfsconfig_with_the_clusters_ssh_address_does_not_skip_the_missing_file_check(
    repository, work, monkeypatch, url
):
    checker = repository.server.edge.checks.lfs_checker
    advertise = checker.advertise.model_copy(update={"ssh_address": "ssh.example.com:7422"})
    monkeypatch.setattr(checker, "advertise", advertise)
    node = SimpleNamespace(http_url="http://n2:7420")
    monkeypatch.setattr(repository.server.edge.replica.states.reader(0), "nodes", lambda: [node])
    work.commit("lacks", {".lfsconfig": f"[lfs]\nurl = {url}\n", "a.bin": pointer(b"a")})
    assert "LFS files are missing here: 'a.bin'" in repository.push("main")


def test_push_requires_lfs_files_only_for_new_pointers(repository, work):
    repository.commit("main", b"on another server")
    assert repository.push(WITHOUT_FILES, "main") == ""
    repository.lfs.upload(b"here")
    work.git("mv", "main/0.bin", "moved.bin")
    work.commit("fine", {"here.bin": pointer(b"here"), "empty.bin": pointer(b"")})
    work.git("branch", "fine")
    work.commit("lacks", {"art/a.bin": pointer(b"a"), "b.bin": pointer(b"b")})
    refusal = repository.push("main", "fine")
    assert "main (LFS files are missing here: 'art/a.bin', 'b.bin'; upload them" in refusal
    assert refs_of(repository.url)["refs/heads/fine"] != refs_of(repository.url)["refs/heads/main"]
    repository.lfs.upload(b"a")
    repository.lfs.upload(b"b")
    assert repository.push("main") == ""
    work.commit("wrong", {"c.bin": pointer(b"a").replace(b"size 1", b"size 2")})
    assert "do not match the sizes of their files: 'c.bin'" in repository.push("main")


@pytest.mark.parametrize("way", ["push", "landing", "squash", "rebase", "pick", "revert"])
def test_already_reachable_pointer_needs_no_file_in_a_new_commit(
    client, path, repository, work, way
):
    repository.add("main", b"here")
    work.git("switch", "--quiet", "-c", "topic")
    lost = work.commit("lost", {"lost.bin": pointer(b"lost") + b"\n"})
    work.git("switch", "--quiet", "main")
    work.commit("later", {"README": "text"})
    assert repository.push(WITHOUT_FILES, "main", "topic") == ""

    do, by = client.operations, {"committer": ADA}
    if way in ("push", "landing"):
        work.git("cherry-pick", "topic")
        assert repository.push("main" if way == "push" else "main:refs/land/main") == ""
        work.commit("forgotten", {"copy.bin": pointer(b"lost") + b"\n", "a.bin": pointer(b"a")})
        assert "LFS files are missing here: 'a.bin';" in repository.push("main:other")
    elif way == "squash":
        do.merge(path, "main", "topic", mode="squash", author=ADA)
    elif way == "rebase":
        do.rebase(path, "topic", "main", **by)
    elif way == "pick":
        do.cherry_pick(path, "main", lost, **by)
    else:
        do.revert(path, "topic", lost, author=ADA)
        do.revert(path, "topic", "topic", author=ADA)


def test_lfsconfig_with_another_nodes_url_does_not_skip_the_missing_file_check(
    repository, work, monkeypatch
):
    node = SimpleNamespace(http_url="http://n2:7420")
    monkeypatch.setattr(repository.server.edge.replica.states.reader(0), "nodes", lambda: [node])
    repository.add("main", b"here")
    config = f"[lfs]\nurl = {node.http_url}/{repository.path}.git/info/lfs\n"
    work.commit("lacks", {".lfsconfig": config, "a.bin": pointer(b"a")})
    assert "LFS files are missing here: 'a.bin'" in repository.push("main")


def test_deleted_branch_can_be_pushed_again_unless_its_lfs_files_were_pruned(api, path, repository):
    repository.commit("main", b"on another server")
    repository.commit("early", b"there too")
    assert repository.push(WITHOUT_FILES, "main", "early") == ""
    repository.add("gone", b"gone")
    assert repository.push(":early", ":gone") == ""
    assert repository.push("early") == ""
    repository.wait_hours(1)
    assert run_maintenance(api, path, "prune", grace_s=60.0).lfs_files_dropped == 1
    assert "LFS files are missing here: 'gone/0.bin'" in repository.push("gone")


def test_lfs_file_is_pruned_with_the_last_commit_that_references_it(api, client, path, repository):
    repository.commit("main", b"late")
    assert repository.push(WITHOUT_FILES, "main") == ""
    repository.lfs.upload(b"late")  # after its commit
    repository.lfs.upload(b"never named")
    repository.add("gone", b"dead", b"shared")
    repository.add("recent", b"recent")
    repository.add("kept", b"shared")
    client.repositories.fork(path, f"{path}-fork")
    everything = repository.files()
    assert repository.push(":gone") == ""
    repository.wait_hours(2)
    assert repository.push(":recent") == ""
    repository.lfs.upload(b"young")
    change = client.repositories.prune(path, grace_s=_HOUR_S)
    assert (change.lfs_files_dropped, change.lfs_bytes_dropped) == (1, 4)
    left = oids(b"late", b"shared", b"recent", b"young")
    assert repository.files() == left | oids(b"never named")
    change = client.repositories.prune(path, grace_s=_HOUR_S, unnamed_lfs_files=True)
    assert (change.packs_removed, change.lfs_files_dropped) == (0, 1)
    assert repository.files() == left
    assert repository.files(f"{path}-fork") == everything
    assert Lfs(api.under_test.address, f"{path}-fork").download(b"dead") == b"dead"


@pytest.mark.parametrize("is_named", [True, False])
def test_lfs_file_referenced_by_a_push_during_a_prune_is_kept(api, path, repository, is_named):
    repository.add("main", b"main")
    if is_named:
        repository.add("gone", b"wanted")
        assert repository.push(":gone") == ""
    else:
        repository.lfs.upload(b"wanted")
    repository.wait_hours(1)
    repository.work.git("switch", "--quiet", "main")
    # Another blob for the same file, so that the push needs no object that the prune drops.
    repository.work.commit("again", {"again.bin": pointer(b"wanted") + b"\n"})

    async def push():
        api.under_test.core.before_prune = None
        assert await asyncio.to_thread(repository.push, "main") == ""

    api.under_test.core.before_prune = push
    run_maintenance(api, path, "prune", grace_s=60.0, unnamed_lfs_files=True)
    assert api.under_test.core.before_prune is None
    assert repository.files() == oids(b"main", b"wanted")


def test_unreferenced_lfs_file_uploaded_again_during_a_prune_is_kept(api, path, repository):
    link = repository.lfs.link("upload", b"twice")
    repository.lfs.upload(b"twice")
    repository.lfs.upload(b"once")
    repository.wait_hours(1)

    async def upload():
        assert (await asyncio.to_thread(repository.lfs.follow, link, b"twice")).status == 200

    api.under_test.core.before_prune = upload
    assert (
        run_maintenance(api, path, "prune", grace_s=60.0, unnamed_lfs_files=True).lfs_files_dropped
        == 1
    )
    assert repository.files() == oids(b"twice")


def test_push_is_refused_if_its_lfs_file_is_pruned_after_the_check(api, path, repository):
    core = api.under_test.core
    repository.lfs.upload(b"only")
    repository.commit("main", b"only")
    repository.wait_hours(1)
    core.holding.clear()
    core.hold = hold = asyncio.Event()
    with ThreadPoolExecutor(1) as thread:
        try:
            push = thread.submit(repository.push, "main")
            eventually(core.holding.is_set)
            run_maintenance(api, path, "prune", grace_s=60.0, unnamed_lfs_files=True)
        finally:
            core.hold = None
            api.under_test.loop.call_soon_threadsafe(hold.set)
        assert "LFS files are missing here: 'main/0.bin'" in push.result()


def test_replica_refuses_a_prune_that_drops_a_referenced_lfs_file(api, path, repository):
    repository.add("main", b"named")
    repository.wait_hours(1)
    edge, core = api.under_test.edge, api.under_test.core
    view = api.under_test.do(edge.replica.reads.open(path))
    command = edge.base.origins.new("wrong").command()
    prune = command.prune
    prune.repository_id, prune.computed_from = view.repository_id, view.row.counter
    prune.object_format = "OBJECT_FORMAT_SHA1"
    prune.unreachable_before_ms = edge.replica.states.reader(1).log_time_ms()
    prune.lfs_files.append(oid(b"named"))
    with pytest.raises(NeededAgain, match=f"drops LFS file {oid(b'named').hex()}"):
        api.under_test.do(core.propose(1, command, 10))


def test_prune_drops_all_unreferenced_files_even_if_they_exceed_one_log_entry(
    api, path, repository, monkeypatch
):
    monkeypatch.setattr(api.under_test.edge.maintenance.pruning, "_files_max", 2)
    repository.add("main", b"main")
    repository.add("gone", *(b"%d" % number for number in range(5)))
    repository.lfs.upload(b"never named")
    assert repository.push(":gone") == ""
    repository.wait_hours(1)
    assert run_maintenance(api, path, "prune", grace_s=60.0).lfs_files_dropped == 5
    assert repository.files() == oids(b"main", b"never named")


def test_large_unreferenced_lfs_file_triggers_an_automatic_prune(tmp_path, work):
    with looked_after(tmp_path, prune_interval_s=0.1, prune_grace_s=60.0) as server:
        repository = Repository(server, work, "app")
        work.commit("the objects that live are far more", {"noise": os.urandom(100_000)})
        assert repository.push("main") == ""
        repository.add("gone", os.urandom(200_000))
        repository.lfs.upload(b"never named")
        assert repository.push(":gone") == ""
        repository.wait_hours(1)
        eventually(lambda: repository.files() == oids(b"never named"))
