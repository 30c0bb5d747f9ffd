"""A folder on demand: its readers get what the forge would give them, for less of its work."""

import json
import shutil
import threading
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

from quorepo.rpc.edge.mirrors import cache_filling, forge_sessions, runner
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
        folder = MirrorFolder(**{"wait_s": PATIENCE_S, "on_demand": True, **options})
        old.client.mirrors.add(f"{team}/", old.served.url(""), "pull", refs=refs, folder=folder)

    return add


def advance(old, ref=MAIN, files=None):
    commit = old.work.commit("more", files)
    old.push(f"HEAD:{ref}")
    return commit


def stored(api, old):
    view = api.under_test.do(api.under_test.edge.reads.open(old.path))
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
def test_each_kind_of_clone_has_the_forges_result(old, cache, tmp_path, version):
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


def test_a_listing_asks_and_changes_only_its_prefixes(api, old, cache, work):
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


def test_a_commit_that_no_ref_reaches_comes_by_id_and_is_let_go(api, old, cache, work, monkeypatch):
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


def test_patterns_of_refs_also_limit_ids(old, cache, work):
    cache(refs=["main"])
    advance(old)
    outside = advance(old, "refs/pull/1/head")
    work.git("fetch", old.here, old.first)
    assert "not our ref" in refusal(work, old.here, outside)
    assert set(refs_of(old.here)) - {"HEAD"} == {MAIN}


def test_jobs_share_a_download_which_holds_up_no_other_repository(old, cache, tmp_path):
    cache()
    bare_clone(old.bare, old.served.root / "other.git")
    go_on = threading.Event()
    old.hook = lambda h: "other" not in h.path and b"want " in h.body and not go_on.wait(PATIENCE_S)
    with ThreadPoolExecutor(5) as pool:
        jobs = [pool.submit(git, "clone", old.here, str(tmp_path / f"job{n}")) for n in range(5)]
        eventually(lambda: downloads(old))
        git("clone", old.here.replace("sha1", "other"), str(tmp_path / "small"))
        go_on.set()
        assert all(job.result() for job in jobs)
    assert downloads(old) == 2


def test_a_refused_ref_has_a_status_and_holds_up_no_other(old, cache, work):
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


@pytest.mark.parametrize(
    ("status", "refuse_stale", "is_served"),
    [(502, False, True), (502, True, False), (401, False, False), (404, False, False)],
)
def test_only_an_outage_gives_old_refs(old, cache, work, tmp_path, status, refuse_stale, is_served):
    cache(refuse_stale=refuse_stale)
    work.git("fetch", old.here, "main")
    fail(old, status)
    done = git("clone", old.here, str(tmp_path / "job"), check=False)
    assert (done.returncode == 0, str(status) in done.stderr) == (is_served, True), done.stderr
    if status < 500:
        assert str(status) in refusal(WorkTree(tmp_path / "by id"), old.here, old.first)


def test_one_fault_is_repeated_and_a_pause_holds_for_all_repositories(old, cache, work):
    cache(wait_s=100, refuse_stale=True)
    old.hook = lambda handler: old.asked.count(handler.body) == 1 and (answer(handler, 502) or True)
    work.git("fetch", old.here, "main")
    fail(old, 429, Retry_After="1000")
    old.asked.clear()
    for url in old.here, old.here, old.here.replace("sha1", "other"):
        assert "pause" in refusal(work, url)
    assert len(old.asked) == 1


def test_lfs_files_come_when_they_are_asked_for(api, old, cache, work, endpoint, team, tmp_path):
    cache()
    files, sent = {named(each)["oid"]: each for each in (b"old", b"new", b"raw", b"packed")}, []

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

    old.hook, lfs = serve, Lfs(api.under_test.address, old.path)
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
    assert sorted(sent) == sorted(files.values())
    bundle = "repo", "bundle", old.path, str(tmp_path / "bundle")
    for command in bundle, ("mirror", "remove", f"{team}/"), ("mirror", "remove", old.path):
        done = cli_runner(tmp_path, endpoint)(*command, QUOREPO_TOKEN=TOKEN)
        assert "LFS files that nobody fetched" in done.stderr


def test_sync_stores_all_branches_and_tags(api, old, cache):
    cache()
    refs_of(old.here)
    assert old.synced() == {}
    assert set(stored(api, old)) == {MAIN, "refs/heads/topic", "refs/tags/v1"}


def test_an_expiry_asks_the_forge_first(old, cache, work, team, monkeypatch):
    monkeypatch.setattr("quorepo.rpc.edge.grpc.mirror_service._EXPIRE_S_MIN", 0)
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
