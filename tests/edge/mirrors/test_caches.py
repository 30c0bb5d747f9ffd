"""A folder on demand: its readers get what the forge would give them, for less of its work."""

import asyncio
import json
import math
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.cli import runner as cli_runner
from support.edge import TOKEN
from support.git import WorkTree, git, refs_of
from support.http_backend import bare_clone
from support.importing import answer
from support.lfs_http import Lfs, named
from support.lfs_pointers import pointer
from support.waiting import PATIENCE_S, eventually

from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.edge.lfs.content import LfsFile
from quorepo.rpc.features.mirrors import cache_filling, forge_sessions, runner
from quorepo.types import MirrorFolder

MAIN = "refs/heads/main"


@pytest.fixture
def cache(api, old, team, monkeypatch):
    """Adds the folder. `old.asked` has the bodies of the requests, and `old.hook` may answer."""
    monkeypatch.setattr(forge_sessions, "_PAUSE_S", 0)
    old.path = f"{team}/{old.bare.stem}"
    old.here, old.asked, old.hook = api.under_test.url(old.path), [], lambda handler: False
    old.served.instead = lambda handler: old.asked.append(handler.body) or old.hook(handler)
    old.git("config", "uploadpack.allowFilter", "true")

    def add(refs=(), **options):
        defaults = {"wait_s": PATIENCE_S, "on_demand": True, "refuse_stale": False}
        folder = MirrorFolder(**defaults | options)
        old.client.mirrors.add(f"{team}/", old.served.url(""), "pull", refs=refs, folder=folder)

    return add


def advance(old, ref=MAIN, files=None):
    commit = old.work.commit("more", files)
    old.push(f"HEAD:{ref}")
    return commit


def stored(api, old):
    view = api.under_test.do(api.under_test.edge.replica.reads.open(old.path))
    return {name.decode(): oid.hex() for name, oid in view.refs.items()}


def downloads(old):
    return sum(b"want " in body for body in old.asked)


def fail(old, status, **headers):
    old.hook = lambda handler: answer(handler, status, b"", **headers) or True


def refusal(work, *arguments):
    done = work.git("fetch", *arguments, check=False)
    assert done.returncode
    return done.stderr


def odd_commit(old, ref, entry="file", author="a <a@example.org>"):
    blob = old.git("rev-parse", "main:a").stdout.strip()
    tree = old.git("mktree", stdin=f"100644 blob {blob}\t{entry}\n".encode()).stdout.strip()
    text = f"tree {tree}\nauthor {author} 1 +0000\ncommitter {author} 1 +0000\n\nodd\n"
    write = "hash-object", "-w", "--literally", "-t", "commit", "--stdin"
    old.git("update-ref", ref, commit := old.git(*write, stdin=text.encode()).stdout.strip())
    return commit


@pytest.mark.parametrize(("old", "version"), [("sha1", 0), ("sha256", 2)], indirect=["old"])
def test_each_kind_of_clone_matches_a_direct_clone_of_the_forge(old, cache, tmp_path, version):
    cache()
    if version == 0:  # the forge is as old as the client
        old.hook = lambda handler: handler.headers.__delitem__("Git-Protocol")
        old.git("config", "uploadpack.allowAnySHA1InWant", "true")
    advance(old, "refs/pull/1/head")
    kinds = "--depth=1", "--single-branch", "--filter=blob:none", "--shallow-exclude=v1", "--mirror"
    for number, kind in enumerate(kinds):
        old.git("tag", "--annotate", "--message=later", f"tag{number}", "main")
        advance(old, files={"a": kind})
        results = []
        for url, folder in (old.here, tmp_path / "here"), (old.url, tmp_path / "there"):
            git("-c", f"protocol.version={version}", "clone", kind, url, str(folder))
            results.append(git("log", "--all", "--decorate", cwd=folder).stdout)
            shutil.rmtree(folder)
        assert results[0] == results[1]
    listed = [git("ls-remote", "--symref", url).stdout for url in (old.here, old.url)]
    assert listed[0] == listed[1]


@pytest.mark.parametrize("old", ["sha256"], indirect=True)
@pytest.mark.parametrize("version", [0, 2])
def test_clone_works_after_an_empty_upstream_repository_changes_its_object_format(
    old, cache, tmp_path, version
):
    cache()
    with old.undecided():
        assert refs_of(old.here) == {}
    git("-c", f"protocol.version={version}", "clone", old.here, str(tmp_path / "clone"))
    assert git("rev-parse", "HEAD", cwd=tmp_path / "clone").stdout.strip() == old.first


def test_ref_listing_queries_and_updates_only_the_requested_prefixes(api, old, cache, work):
    cache()
    advance(old, "refs/pipelines/7")
    work.git("fetch", old.here, "refs/pipelines/7", "topic")
    old.push(":refs/pipelines/7", ":topic")
    old.asked.clear()
    assert "couldn't find remote ref" in refusal(work, old.here, "refs/pipelines/7")
    [body] = old.asked
    assert b"ref-prefix refs/pipelines/7\n" in body
    assert b"ref-prefix refs/heads/\n" not in body
    eventually(lambda: "refs/pipelines/7" not in stored(api, old))
    assert "refs/heads/topic" in stored(api, old)


def test_unreachable_commit_is_fetched_by_id_and_later_expires(api, old, cache, work, monkeypatch):
    monkeypatch.setattr(runner, "_TEND_S", 0.05)
    monkeypatch.setattr(runner, "_SPREAD_S_MAX", 0)
    cache()
    commit = advance(old, "refs/pull/1/merge")
    old.push(":refs/pull/1/merge")
    work.git("fetch", "--no-tags", "--depth=1", old.here, commit)
    assert list(stored(api, old).values()) == [commit]
    assert commit not in refs_of(old.here).values()
    assert "not our ref" in refusal(work, old.here, "1" * 40)
    old.asked.clear()
    monkeypatch.setattr(cache_filling, "_BY_ID_DAYS", -1)
    eventually(lambda: not stored(api, old))
    assert old.asked == []  # an idle repository costs the forge nothing


def test_old_ci_pipeline_refs_are_removed_from_the_cache(api, old, cache, work, monkeypatch):
    monkeypatch.setattr(runner, "_TEND_S", 0.05)
    monkeypatch.setattr(runner, "_SPREAD_S_MAX", 0)
    cache()
    for ref in (refs := ["refs/pipelines/9", "refs/pipelines/10", "refs/heads/1"]):
        advance(old, ref)
    work.git("fetch", "--no-tags", old.here, *refs)
    assert set(stored(api, old)) == set(refs)
    monkeypatch.setattr(cache_filling, "_NUMBERED_MAX", 1)
    eventually(lambda: set(stored(api, old)) == set(refs[1:]))


def test_ref_patterns_also_restrict_fetches_by_object_id(old, cache, work):
    cache(refs=["main"])
    advance(old)
    outside = advance(old, "refs/pull/1/head")
    work.git("fetch", old.here, old.first)
    assert "not our ref" in refusal(work, old.here, outside)
    assert set(refs_of(old.here)) - {"HEAD"} == {MAIN}


def test_concurrent_clones_share_a_download_that_blocks_no_other_repository(old, cache, tmp_path):
    cache()
    bare_clone(old.bare, old.served.root / "other.git")
    proceed = threading.Event()
    old.hook = lambda h: (
        "other" not in h.path and b"want " in h.body and not proceed.wait(PATIENCE_S)
    )
    with ThreadPoolExecutor(5) as pool:
        jobs = [pool.submit(git, "clone", old.here, str(tmp_path / f"job{n}")) for n in range(5)]
        eventually(lambda: downloads(old))
        git("clone", old.here.replace("sha1", "other"), str(tmp_path / "small"))
        proceed.set()
        assert all(job.result() for job in jobs)
    assert downloads(old) == 2


def test_refused_ref_shows_in_the_status_and_blocks_no_other_ref(old, cache, work):
    cache()
    odd_commit(old, "refs/heads/harmless", author="a<a@example.org>")
    odd_commit(old, "refs/heads/evil", entry=".git")
    every = old.here, "refs/heads/*:refs/remotes/origin/*"
    assert "refs/heads/evil" in refusal(work, *every)
    advance(old)
    before = downloads(old)
    assert "hasDotgit" in refusal(work, *every)
    assert downloads(old) == before
    work.git("fetch", old.here, "main", "harmless")

    def refused():
        return [ref.name for ref in next(iter(old.client.mirrors.list(old.path))).status.left_alone]

    assert refused() == ["refs/heads/evil"]
    old.git("branch", "-D", "evil")
    work.git("fetch", *every)
    eventually(lambda: not refused())


def test_cache_refuses_a_malformed_commit_only_while_an_fsck_setting_makes_it_an_error(
    api, old, cache, work
):
    cache()
    odd_commit(old, "refs/heads/odd", author="a<a@example.org>")
    edge = api.under_test.edge
    edge.checks.verifier.fsck.take(
        GitSection(fsck={old.path: {"missingSpaceBeforeEmail": "error"}})
    )
    try:
        assert "missingSpaceBeforeEmail" in refusal(work, old.here, "odd")
    finally:
        edge.checks.verifier.fsck.take(edge.config.git)
    work.git("fetch", old.here, "odd")


def test_a_new_credential_restarts_no_download(old, cache, team, tmp_path):
    cache()
    proceed = threading.Event()
    old.hook = lambda handler: b"want " in handler.body and not proceed.wait(PATIENCE_S)
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(git, "clone", old.here, str(tmp_path / "first"))
        eventually(lambda: downloads(old))
        old.client.mirrors.resume(f"{team}/", authorization="Bearer new")
        second = pool.submit(git, "clone", old.here, str(tmp_path / "second"))
        eventually(lambda: sum(header == "Bearer new" for _, header in old.served.seen) > 1)
        proceed.set()
    assert (first.exception(), second.exception(), downloads(old)) == (None, None, 1)


def test_azure_devops_urls_get_no_dot_git_suffix(api, old, cache, team, work):
    bare_clone(old.bare, old.served.root / "shop/_git/app")
    cache()
    work.git("fetch", api.under_test.url(f"{team}/shop/_git/app"), old.first)
    assert not any(".git" in path for path, _ in old.served.seen)


def session_of(api, old):
    refs_of(old.here)
    caches = api.under_test.edge.mirrors.caches
    return caches.sessions.of(caches.folders.mirror_at(old.path))


def test_readers_share_an_upstream_ref_listing_only_if_it_began_after_they_arrived(api, old, cache):
    cache()
    session, held, proceed = session_of(api, old), threading.Event(), threading.Event()
    old.asked.clear()
    old.hook = lambda handler: not held.is_set() and (held.set() or not proceed.wait(PATIENCE_S))

    async def read(*prefixes):
        return await asyncio.gather(*(session.listing([each], math.inf) for each in prefixes))

    with ThreadPoolExecutor(1) as pool:
        early = pool.submit(api.under_test.do, read(b"refs/"))
        assert held.wait(PATIENCE_S)
        one, other = api.under_test.do(read(b"refs/heads/topic", b"refs/tags/"))
        proceed.set()
    assert one is other is not early.result()[0]
    assert (len(one.view.refs), len(old.asked)) == (3, 2)


def test_forge_session_caches_are_bounded(api, old, cache, monkeypatch):
    monkeypatch.setattr(forge_sessions, "_CONFIRMED_MAX", 5)
    monkeypatch.setattr(forge_sessions, "_OLDER_COST_MAX", 5)
    cache()
    session, contents = session_of(api, old), [b"%d" % number for number in range(350)]
    serve_lfs(old, *contents)
    files = [LfsFile(bytes.fromhex(named(each)["oid"]), len(each)) for each in contents]
    assert api.under_test.do(session.lfs_files(files)) == set(files)
    for number in range(6):
        api.under_test.do(session.listing([b"refs/tags/", b"refs/pull/%d" % number], math.inf))
    assert 0 < len(session.confirmed(files)) <= 10
    assert len(session.listings()) == 3


def test_fetch_by_object_id_adds_a_ref_only_for_objects_that_were_not_cached_yet(
    api, old, cache, work, monkeypatch
):
    monkeypatch.setattr(cache_filling, "_MINUTE_MS", 1)
    monkeypatch.setattr(cache_filling, "_BY_ID_HAVES", 1)
    cache()
    commits = [odd_commit(old, "refs/pull/1/merge", entry=name) for name in "xyz"]
    for commit in commits:
        work.git("fetch", "--no-tags", old.here, commit)
    assert [f"have {each}".encode() in old.asked[-1] for each in commits] == [False, True, False]
    old.client.mirrors.resume(old.path.removesuffix("sha1"), authorization="Bearer new session")
    blob = old.git("rev-parse", "main:a").stdout.strip()
    WorkTree(work.path / "other").git("fetch", "--no-tags", old.here, blob)
    assert list(stored(api, old).values()) == commits


def test_fetch_with_include_tag_gets_tags_that_this_node_has_not_listed(api, old, cache, work):
    cache()
    work.git("fetch", old.here, "main:before")
    old.git("tag", "--annotate", "--message=two", "v2", "main")
    body = f"003ewant {old.first} include-tag\n00000009done\n".encode()
    lfs = Lfs(api.under_test.address, old.path)
    headers = {**lfs.headers, "Content-Type": "application/x-git-upload-pack-request"}
    reply = lfs.ask("POST", f"/{old.path}.git/git-upload-pack", body=body, headers=headers).body
    assert b"PACK\0\0\0\2\0\0\0\5" in reply  # a commit, a tree, a file and two tags


def test_redirect_is_not_followed_once_a_new_repository_takes_the_path(old, cache):
    cache()
    bare_clone(old.bare, old.served.root / "moved.git")
    commit = advance(old)
    old.hook = lambda h: (
        "sha1" in h.path and not answer(h, 301, Location=h.path.replace("sha1", "moved"))
    )
    assert refs_of(old.here)[MAIN] == old.first
    old.hook = lambda handler: False
    assert refs_of(old.here)[MAIN] == commit


def test_truncated_ref_advertisement_is_an_error_not_an_empty_repository(old, cache, work):
    cache()
    body, kind = (
        b"001e# service=git-upload-pack\n0000",
        "application/x-git-upload-pack-advertisement",
    )
    old.hook = lambda handler: not answer(handler, 200, body, Content_Type=kind)
    assert "before its answer ended" in refusal(work, old.here)


def test_rules_and_quotas_hold_also_for_a_fetch_by_id(old, cache, team, work):
    cache()
    old.client.rules.set(f"{team}/", "main", max_file_bytes=100)
    assert "rule 'main'" in refusal(
        work, "--no-tags", old.here, advance(old, MAIN, {"b": "b" * 101})
    )
    old.client.rules.set(f"{team}/", "*", max_total_bytes=1, max_repositories=1)
    assert "cannot take refs/heads/topic" in refusal(work, old.here, "topic")
    bare_clone(old.bare, old.served.root / "other.git")
    assert "rule '*'" in refusal(work, old.here.replace("sha1", "other"))
    old.client.rules.set(f"{team}/", "*", max_total_bytes=10**9, replace=True)
    work.git("fetch", old.here, "topic")


@pytest.mark.parametrize(
    ("status", "refuse_stale", "is_served"),
    [(502, False, True), (502, True, False), (401, False, False), (404, False, False)],
)
def test_stale_refs_are_served_only_during_a_forge_outage(
    old, cache, work, tmp_path, status, refuse_stale, is_served
):
    cache(refuse_stale=refuse_stale)
    work.git("fetch", old.here, "main")
    fail(old, status)
    done = git("clone", old.here, str(tmp_path / "job"), check=False)
    assert (done.returncode == 0, str(status) in done.stderr) == (is_served, True), done.stderr
    if status < 500:
        assert str(status) in refusal(WorkTree(tmp_path / "by id"), old.here, old.first)


def test_fetch_with_a_missing_ca_file_fails_with_an_error_that_names_the_setting(
    api, old, cache, work, tmp_path, monkeypatch
):
    cache()
    edge = api.under_test.edge
    monkeypatch.setitem(edge.config.imports.__dict__, "ca_file", tmp_path / "missing.pem")
    for loaded in ("_connections", "_load_cas"):  # as after a restart
        monkeypatch.setattr(edge.mirrors.caches.sessions, loaded, None)
    assert "cannot load imports.ca_file" in refusal(work, old.here, "main")


def test_in_an_outage_clone_fails_if_the_default_branch_is_not_cached(
    api, old, cache, work, tmp_path
):
    cache()
    commit = advance(old, "topic")
    work.git("fetch", "--no-tags", old.here, "topic")
    fail(old, 503)
    assert "the default branch" in git("clone", old.here, "new", cwd=tmp_path, check=False).stderr
    assert "does not have this ref" in refusal(work, old.here, "main")
    assert "the default branch" in refusal(work, old.here, "HEAD")
    WorkTree(tmp_path / "job").git("fetch", old.here, "topic", commit)

    def status():
        return next(iter(old.client.mirrors.list(old.path))).status

    eventually(lambda: refusal(work, old.here) and "503" in status().last_error)
    assert not status().is_failing  # nobody may read it again, so that would last
    fail(old, 401)
    eventually(lambda: refusal(work, old.here) and status().is_failing)


def test_a_hung_request_holds_up_no_later_reader(old, cache, monkeypatch):
    cache()
    proceed = threading.Event()
    old.hook = lambda handler: len(old.asked) == 1 and not proceed.wait(PATIENCE_S)
    with ThreadPoolExecutor() as pool:
        hung = pool.submit(refs_of, old.here)
        eventually(lambda: old.asked)
        monkeypatch.setattr(forge_sessions, "monotonic", lambda: time.monotonic() + 1)
        assert refs_of(old.here)[MAIN] == old.first
        assert not hung.done()
        proceed.set()


def test_forge_502_is_retried_and_retry_after_applies_to_all_repositories(old, cache, work):
    cache(wait_s=100, refuse_stale=True)
    old.hook = lambda handler: old.asked.count(handler.body) == 1 and (answer(handler, 502) or True)
    work.git("fetch", old.here, "main")
    fail(old, 429, Retry_After="1000")
    old.asked.clear()
    for url in old.here, old.here, old.here.replace("sha1", "other"):
        assert "pause" in refusal(work, url)
    assert len(old.asked) == 1


def serve_lfs(old, *contents):
    """Returns the list of the files that were asked for. The file b"old" fails."""
    files, sent = {named(each)["oid"]: each for each in contents}, []

    def serve(handler):
        last = handler.path.rpartition("/")[2]
        if last == "batch":
            asked = [each for each in json.loads(handler.body)["objects"] if each["oid"] in files]
            for each in asked:
                each["actions"] = {"download": {"href": old.served.url(each["oid"])}}
            answer(handler, 200, json.dumps({"objects": asked}).encode())
        elif last in files:
            sent.append(files[last])
            answer(handler, 500 if files[last] == b"old" else 200, files[last])
        return last == "batch" or last in files

    old.hook = serve
    return sent


def test_cache_converted_to_a_full_mirror_downloads_all_lfs_files(api, old, cache, work, team):
    cache()
    sent = serve_lfs(old, b"former", b"latest")
    for content in b"former", b"latest":
        advance(old, files={"a.bin": pointer(content)})
    work.git("fetch", old.here, "main")
    assert (sent, old.client.repositories.size(old.path).is_partial) == ([], True)
    old.client.mirrors.remove(f"{team}/")
    cache(on_demand=False)
    assert (old.synced(), sorted(sent)) == ({}, [b"former", b"latest"])
    assert Lfs(api.under_test.address, old.path).download(b"former") == b"former"
    assert not old.client.repositories.size(old.path).is_partial


def test_lfs_files_are_downloaded_on_demand(api, old, cache, work, endpoint, team, tmp_path):
    cache()
    files = b"old", b"new", b"raw", b"packed", b"read"
    sent, lfs = serve_lfs(old, *files), Lfs(api.under_test.address, old.path)
    for content in b"old", b"new":
        advance(old, files={"a.bin": pointer(content)})
    work.git("fetch", old.here, "main")
    assert sent == []
    assert lfs.codes("download", b"old", b"new", b"none") == [503, "link", 404]
    assert lfs.download(b"new") == b"new"
    for content, target in (b"raw", "raw/main/a.bin"), (b"packed", "archive/main.tar"):
        advance(old, files={"a.bin": pointer(content), ".gitattributes": "*.bin filter=lfs"})
        body = lfs.ask("GET", f"/{old.path}.git/{target}", headers=lfs.headers).body
        assert (content in body, b"sha256:" in body) == (True, False), body[:500]
    assert [each for each in sent if each != b"old"] == [b"new", b"raw", b"packed"]
    advance(old, files={"a.bin": pointer(b"read")})
    work.git("fetch", old.here, "main")
    read = cli_runner(tmp_path, endpoint)("file", "get", old.path, "a.bin", QUOREPO_TOKEN=TOKEN)
    assert read.stdout == "read"
    bundle = "repo", "bundle", old.path, str(tmp_path / "bundle"), "--no-lfs"
    for command in bundle, ("mirror", "remove", f"{team}/"), ("mirror", "remove", old.path):
        done = cli_runner(tmp_path, endpoint)(*command, QUOREPO_TOKEN=TOKEN)
        assert "LFS files that nobody fetched" in done.stderr


def test_a_drained_node_fills_its_cache_for_readers(api, old, cache, work):
    cache()
    serve_lfs(old, b"large")
    commit = advance(old, files={"a.bin": pointer(b"large")})
    slots = api.under_test.edge.pools.push_slots
    api.under_test.core.draining = True
    try:
        eventually(lambda: slots.drained, what="the edge knows")
        work.git("fetch", old.here, "main")
        assert stored(api, old)[MAIN] == commit
        assert Lfs(api.under_test.address, old.path).download(b"large") == b"large"
    finally:
        api.under_test.core.draining = False
        eventually(lambda: not slots.drained, what="the edge knows")


def test_sync_stores_all_branches_and_tags(api, old, cache):
    cache()
    refs_of(old.here)
    assert old.synced() == {}
    assert set(stored(api, old)) == {MAIN, "refs/heads/topic", "refs/tags/v1"}


def test_cached_repository_expires_only_if_the_forge_still_has_it(
    old, cache, work, team, monkeypatch
):
    monkeypatch.setattr("quorepo.rpc.features.mirrors.service._EXPIRE_S_MIN", 0)
    monkeypatch.setattr(runner, "_TEND_S", 0.05)
    monkeypatch.setattr(runner, "_SPREAD_S_MAX", 0)
    monkeypatch.setattr(forge_sessions, "_REFUSAL_S", 0)
    cache()
    work.git("fetch", old.here, "main")
    old.client.mirrors.remove(f"{team}/")
    fail(old, 404)
    old.asked.clear()
    cache(expire_s=0.001)
    eventually(lambda: len(old.asked) > 1)
    assert old.client.repositories.exists(old.path)
    old.hook = lambda handler: False
    eventually(lambda: not old.client.repositories.exists(old.path))


def test_existing_cache_can_be_changed_to_match_more_repositories_and_to_mirror_all_refs(
    api, cache, old, team, work
):
    cache(repositories=("other",))
    assert "--only" in refusal(work, old.here)
    old.client.mirrors.resume(f"{team}/", repositories="*")
    side = advance(old, "refs/heads/side")
    work.git("fetch", old.here, "main")
    assert "refs/heads/side" not in stored(api, old)
    old.client.mirrors.resume(f"{team}/", on_demand=False, interval_s=1)
    eventually(lambda: stored(api, old).get("refs/heads/side") == side)
    old.client.mirrors.remove(f"{team}/")
