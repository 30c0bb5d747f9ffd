"""A folder that follows a server: what its readers get, and what they cost the source."""

import asyncio
import functools
import json
import re
import shlex
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.access import add_user, grant, revoke, undelete
from support.cli import runner as cli_runner
from support.edge import TOKEN
from support.forge_page import follow_the_page
from support.git import git, refs_of
from support.http_backend import bare_clone
from support.importing import answer, hanging
from support.lfs_http import Lfs, named
from support.lfs_pointers import pointer
from support.ssh import make_key, needs_openssh, with_key
from support.waiting import PATIENCE_S, eventually

import quorepo
from quorepo import errors
from quorepo.internal.v1.core_pb2 import CoreCondition
from quorepo.rpc.edge.fetch import fetch
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.features.imports import fetching
from quorepo.rpc.features.mirrors import folders, freshness, pulling, refusals, runner
from quorepo.storage.errors import Unavailable
from quorepo.types import MirrorFolder
from quorepo.v1.repository_pb2 import GetArchiveRequest

MAIN = "refs/heads/main"


@pytest.fixture
def follow(api, old, team):
    """Adds the folder, in which `old.path` names the source's repository. Unless the test says
    otherwise, it serves through outages."""
    old.path = f"{team}/{old.bare.stem}"
    old.here = api.under_test.url(old.path)

    def add(client=old.client, refs=(), interval_s=None, **options):
        folder = MirrorFolder(**{"wait_s": PATIENCE_S, "refuse_stale": False, **options})
        client.mirrors.add(
            f"{team}/", old.served.url(""), "pull", refs=refs, interval_s=interval_s, folder=folder
        )

    return add


def advance(old, ref="main", files=None):
    commit = old.work.commit("more", files)
    old.push(f"HEAD:{ref}")
    return commit


def refusal(url):
    done = git("ls-remote", url, check=False)
    assert done.returncode
    return done.stderr


def get(api, target, token=TOKEN):
    http = Lfs(api.under_test.address, "", token)
    return http.ask("GET", target, headers=http.headers)


def listing(api, path, token=TOKEN):
    return get(api, f"/{path}.git/info/refs?service=git-upload-pack", token)


def paths(client, team):
    return [each.path for each in client.repositories.list() if each.path.startswith(team)]


def fail(old, status=503, **headers):
    old.served.instead = lambda handler: answer(handler, status, b"", **headers) or True


def test_commands_in_the_in_front_of_a_forge_guide_work(api, old, endpoint, tmp_path):
    """Runs docs/mirrors.md."""
    bare_clone(old.bare, old.served.root / "acme/app.git")
    old.served.authorization = "Bearer secret"
    cluster = api.under_test.url("x").rpartition("/")[0]
    said = follow_the_page(
        tmp_path, old.served.url("acme"), "Bearer secret", cluster, endpoint, TOKEN
    )
    assert "whoever may read forge/ reads all" in said
    assert (tmp_path / "app/a").read_text() == "a"


@pytest.mark.parametrize(("old", "version"), [("sha1", 0), ("sha256", 2)], indirect=["old"])
def test_each_ref_listing_matches_the_current_source(api, old, follow, team, version):
    follow(refs=["refs/heads/*", "refs/tags/*", "refs/pull/*", "refs/merge-requests/*"])
    url = api.under_test.url(old.path, (reader := add_user(api, "read", f"{team}/")).token)
    advance(old)
    for change in ("main:refs/pull/1/head", "main~:refs/heads/main", ":topic"):
        old.push(change)
        here, there = (
            git("-c", f"protocol.version={version}", "ls-remote", each).stdout
            for each in (url, old.url)
        )
        assert here == there
    assert [each.status.warning for each in old.client.mirrors.list(f"{team}/")] == ["", ""]
    assert {g.role for g in old.client.access.list(f"{team}/") if g.subject == reader.user} == {
        "read"
    }


def test_within_max_age_the_source_is_contacted_only_for_missing_objects(api, old, follow, work):
    follow(max_age_s=3600)
    refs_of(old.here)
    commit = advance(old)
    old.served.seen.clear()
    assert refs_of(old.here)[MAIN] == old.first
    assert get(api, f"/{old.path}.git/archive/{old.first}.tar.gz").status == 200
    assert old.served.seen == []
    work.git("fetch", old.here, commit)
    assert get(api, f"/{old.path}.git/archive/{advance(old)}.tar.gz").status == 200
    request = GetArchiveRequest(path=old.path, commit=advance(old).encode())
    assert api.stream(api.repositories.GetArchive, request)

    def serve(handler):
        link = {"actions": {"download": {"href": old.served.url("file")}}}
        bodies = {"batch": json.dumps({"objects": [named(b"big") | link]}).encode(), "file": b"big"}
        if body := bodies.get(handler.path.rpartition("/")[2]):
            answer(handler, 200, body)
        return bool(body)

    old.served.instead = serve
    advance(old, files={"a.bin": pointer(b"big")})
    assert Lfs(api.under_test.address, old.path).download(b"big") == b"big"
    fail(old)
    assert "may be behind" in work.git("fetch", old.here, advance(old), check=False).stderr


def test_readers_arriving_during_a_sync_share_the_next_sync(api, old, follow, monkeypatch):
    follow(max_age_s=0)
    refs_of(old.here)
    edge, runs, proceed = api.under_test.edge, [], asyncio.Event()
    run = edge.mirrors.pulls.run

    async def held(*arguments):
        runs.append(await run(*arguments))
        await proceed.wait()
        return runs[-1]

    async def release():
        proceed.set()

    async def waiting():
        version = edge.mirrors.folders.mirror_at(old.path).version
        return len(edge.replica.reads.sources._checks[version].rounds._waiting)

    monkeypatch.setattr(edge.mirrors.pulls, "run", held)
    with ThreadPoolExecutor(201) as pool:
        pool.submit(listing, api, old.path)
        eventually(lambda: runs)
        commit = advance(old)
        jobs = [pool.submit(listing, api, old.path) for _ in range(200)]
        eventually(lambda: api.under_test.do(waiting()) == 200)
        api.under_test.do(release())
        assert all(commit.encode() in job.result().body for job in jobs)
    assert [outcome.changed for outcome in runs] == [0, 1]


def test_unauthorized_users_and_unmatched_paths_never_reach_the_source(api, old, follow, team):
    follow(repositories=("sha*", "acme/*"))
    assert listing(api, old.path, "").status == 401
    assert listing(api, old.path, add_user(api).token).status == 404
    for rest in ("other", "acme/%252e%252e/x", "acme/..;/x", "acme/.../x", "sha1%3Fx", "sha1%23"):
        assert listing(api, f"{team}/{rest}").status == 404
    old.client.repositories.create(old.path)
    assert refs_of(old.here) == {}
    assert old.served.seen == []
    assert [each.path for each in old.client.mirrors.list(f"{team}/")] == [f"{team}/"]


def test_missing_repositories_cost_few_requests_and_no_state(api, old, follow, team, monkeypatch):
    monkeypatch.setattr(folders, "_MISSES_MAX", 2)
    follow()
    assert [listing(api, f"{team}/{name}").status for name in "aabc"] == [404, 404, 404, 503]
    assert (len(old.served.seen), paths(old.client, team)) == (2, [])
    assert listing(api, old.path, add_user(api, "read", f"{team}/").token).status == 200


def test_readers_cannot_trigger_syncs_faster_than_the_rate_limit(api, old, follow, monkeypatch):
    follow(wait_s=0.3)
    refs_of(old.here)
    monkeypatch.setattr(runner, "_READ_PAUSE_S", 3600)
    monkeypatch.setattr(runner, "_BURST", 1)
    old.status()
    old.served.seen.clear()
    assert listing(api, old.path).status == 200
    assert old.served.seen == []


def test_readers_do_not_override_the_sources_retry_after(api, old, follow):
    follow(wait_s=0.3)
    refs_of(old.here)
    fail(old, 429, Retry_After="600")
    assert old.status().is_failing
    old.served.seen.clear()
    assert listing(api, old.path).status == 200
    assert old.served.seen == []


def test_push_between_creating_the_repository_and_its_mirror_is_kept(api, old, follow, monkeypatch):
    follow()
    changes = api.under_test.edge.access.access_changes
    propose = changes.propose

    async def after_a_push(*arguments):
        monkeypatch.undo()
        await asyncio.to_thread(old.work.git, "push", old.here, "main:own")
        return await propose(*arguments)

    monkeypatch.setattr(changes, "propose", after_a_push)
    for _ in range(2):
        assert {MAIN, "refs/heads/own"} <= refs_of(old.here).keys()


def test_repository_count_quota_stops_a_folder_mirror_from_creating_more_mirrors(old, follow, team):
    follow()
    old.client.repositories.create(f"{team}/own")
    old.client.rules.set(f"{team}/", "*", max_repositories=1)
    assert "(1 of 1 exist) prohibited" in refusal(old.here)
    assert paths(old.client, team) == [f"{team}/own"]


def test_without_the_source_readers_get_a_warning_or_a_refusal(old, follow, team, tmp_path):
    follow(wait_s=0.2)
    refs_of(old.here)
    advance(old)
    _asked, proceed = hanging(old.served)
    assert "took longer than 0.2 s" in git("clone", old.here, str(tmp_path / "a")).stderr
    proceed.set()
    fail(old)
    assert old.status().is_failing
    assert f"may be behind {old.url}" in git("clone", old.here, str(tmp_path / "b")).stderr
    old.client.mirrors.remove(f"{team}/")
    assert "does not follow it any more" in old.status().waits
    follow(refuse_stale=True)
    assert f"may be behind {old.url}" in refusal(old.here)
    old.served.instead = None
    assert advance(old) == refs_of(old.here)[MAIN]


@pytest.mark.parametrize("kind", [(), ("--on-demand",)], ids=["folder", "cache"])
def test_new_folder_refuses_reads_in_an_outage_and_says_how_to_serve_stale_refs(
    old, follow, team, endpoint, tmp_path, kind
):
    run = functools.partial(cli_runner(tmp_path, endpoint), QUOREPO_TOKEN=TOKEN)
    add = ["mirror", "add", f"{team}/", old.served.url(""), "--pull", "--wait=1m", "--exist-ok"]
    add += kind
    assert not run(*add).exit_code
    git("clone", "--quiet", old.here, str(tmp_path / "clone"))

    fail(old)
    advice = re.search(r"with: quorepo (.*)", refusal(old.here))
    assert not run(*shlex.split(advice[1])).exit_code

    old.work.git("fetch", "--no-tags", old.here, "main")
    assert not run(*add).exit_code
    assert "--refuse-stale is no, not yes" in run(*add, "--refuse-stale").stderr


@pytest.mark.parametrize("on_demand", [False, True], ids=["folder", "cache"])
def test_removed_folder_mirror_serves_no_stale_refs(
    api, old, follow, team, endpoint, tmp_path, on_demand
):
    follow(refuse_stale=True, on_demand=on_demand)
    git("clone", "--quiet", old.here, str(tmp_path / "clone"))
    old.client.mirrors.remove(f"{team}/")

    advice = re.search(r"with: quorepo (.*)", refusal(old.here))
    with pytest.raises(errors.ApiError, match="does not follow it"):
        list(old.client.repositories.archive(old.path, "main"))
    assert list(old.client.repositories.archive(old.path, old.first))

    run = cli_runner(tmp_path, endpoint)
    assert not run(*shlex.split(advice[1]), QUOREPO_TOKEN=TOKEN).exit_code
    assert refs_of(old.here)[MAIN] == old.first


@pytest.mark.parametrize("fails", [False, True])
def test_http_sends_keepalives_during_the_first_sync(old, follow, tmp_path, monkeypatch, fails):
    monkeypatch.setattr(fetch, "Keepalive", functools.partial(fetch.Keepalive, interval_s=0.05))
    proceed, trace = threading.Event(), tmp_path / "trace"
    trace.touch()

    def hold_the_run(handler):
        if old.path not in paths(old.client, old.path):
            return False
        proceed.wait(PATIENCE_S)
        if fails:
            answer(handler, 503)
        return fails

    follow()
    old.served.instead = hold_the_run
    with ThreadPoolExecutor() as pool:
        traced = {"GIT_TRACE_CURL": str(trace)}
        reader = pool.submit(git, "ls-remote", old.here, environment=traced, check=False)
        eventually(lambda: trace.read_text().count("quorepo-keepalive") > 2)
        proceed.set()
    done = reader.result()
    assert bool(done.returncode) == fails
    assert "(503)" in done.stderr if fails else old.first in done.stdout


def test_clone_warns_of_stale_refs_after_the_folder_mirror_was_removed(old, follow, team, tmp_path):
    follow()
    git("clone", old.here, str(tmp_path / "a"))
    old.client.mirrors.remove(f"{team}/")
    warning = f"may be behind {old.url}: the folder"
    assert warning in git("clone", old.here, str(tmp_path / "b")).stderr
    assert warning in git("fetch", "origin", advance(old), cwd=tmp_path / "a", check=False).stderr
    old.client.mirrors.remove(old.path)
    assert "may be behind" not in git("clone", old.here, str(tmp_path / "c")).stderr


def test_clone_of_a_never_synced_mirror_fails_instead_of_being_empty(old, follow, team):
    follow()
    old.served.instead = lambda handler: paths(old.client, team) and (answer(handler, 503) or True)
    assert "(503)" in refusal(old.here)
    old.client.mirrors.remove(f"{team}/")
    assert f"never got a copy of {old.url}" in refusal(old.here)


def test_dropped_source_connection_gives_a_readable_error(old, follow):
    def drop(handler):
        handler.close_connection = True
        return True

    follow()
    old.served.instead = drop
    assert "closed the connection before its answer ended" in refusal(old.here)


@pytest.mark.parametrize("status", [400, 503])
def test_only_an_outage_gets_the_advice_to_try_again(old, follow, status):
    follow()
    fail(old, status)
    assert ("try again" in refusal(old.here)) == (status == 503)


def test_a_push_is_refused_with_the_url_of_the_source(old, follow):
    follow()
    for ref in ("refs/heads/first", "refs/heads/new", "refs/own/x"):
        done = old.work.git("push", old.here, f"main:{ref}", check=False)
        assert old.url in done.stderr
        assert ref not in refs_of(old.here)


def test_mirrors_have_the_owner_and_the_credential_of_the_folder(api, old, follow, team, endpoint):
    owner = add_user(api, "admin", f"{team}/")
    with quorepo.Client(endpoint, token=owner.token) as client:
        follow(client, refuse_stale=True)
    refs_of(old.here)
    revoke(api, owner.user, f"{team}/")
    for url in (old.here, api.under_test.url(f"{team}/new")):
        assert "waits for an admin" in refusal(url)
    with pytest.raises(errors.ApiError, match="of its folder"):
        old.client.mirrors.resume(old.path)
    old.served.authorization = "Bearer new"
    old.client.mirrors.resume(f"{team}/", authorization="Bearer new")
    assert advance(old) == refs_of(old.here)[MAIN]
    old.client.repositories.rename(old.path, moved := f"{team}/moved")
    assert "does not follow it" in old.client.mirrors.sync(moved)[0].status.waits


def test_renaming_a_mirrored_repository_away_creates_a_new_mirror_at_its_old_path(
    api, old, follow, team
):
    follow()
    refs_of(old.here)
    old.client.repositories.rename(old.path, f"{team}-kept")
    reader = add_user(api, "read", f"{team}/")
    assert advance(old) == refs_of(api.under_test.url(old.path, reader.token))[MAIN]
    assert refs_of(old.here) == refs_of(old.url)


def test_missing_lfs_files_can_be_accepted_for_one_repository(old, follow):
    advance(old, files={"a.bin": pointer(b"lost")})
    follow()
    refs_of(old.here)
    assert old.client.mirrors.sync(old.path)[0].status.lacks_lfs_files

    old.client.mirrors.resume(old.path, accept_missing_lfs=True)
    assert not old.client.mirrors.sync(old.path)[0].status.lacks_lfs_files
    assert advance(old) == refs_of(old.here)[MAIN]


def test_evict_option_is_refused_for_a_folder_mirror_that_is_not_a_cache(follow):
    with pytest.raises(errors.InvalidArgument, match="only for a cache"):
        follow(evict=True)


def test_removing_a_repository_pattern_from_a_mirror_warns_but_adding_one_does_not(
    old, follow, team
):
    follow(repositories=("a*",))
    assert not old.client.mirrors.resume(f"{team}/", repositories=["a*", "b*"]).warnings

    (warning,) = old.client.mirrors.resume(f"{team}/", repositories=["b*"]).warnings
    assert "no longer has 'a*'" in warning


def test_the_next_reader_finishes_an_interrupted_creation(api, old, follow, team, monkeypatch):
    async def cut_off(*_arguments):
        raise Unavailable("cut off")

    follow()
    with monkeypatch.context() as patch:
        patch.setattr(api.under_test.edge.access.access_changes, "propose", cut_off)
        assert "cut off" in refusal(old.here)
    assert paths(old.client, team) == [old.path]
    assert refs_of(old.here) == refs_of(old.url)


def delete_without_release(api, old):
    command = Origin.of_node("admin").command()
    command.delete_repository.repository_id = old.client.repositories.get(old.path).repository_id
    api.under_test.do(api.under_test.core.propose(1, command, 1))


def test_the_next_reader_finishes_an_interrupted_deletion(api, old, follow):
    follow()
    refs_of(old.here)
    delete_without_release(api, old)
    assert refs_of(old.here) == refs_of(old.url)


def test_next_scheduled_sync_finishes_an_interrupted_mirror_deletion(api, old):
    old.follow(interval_s=1)
    delete_without_release(api, old)
    eventually(lambda: not list(old.client.mirrors.list()))


def test_idle_mirror_expires_unless_it_has_a_grant(api, old, follow, team, monkeypatch):
    monkeypatch.setattr("quorepo.rpc.features.mirrors.service._EXPIRE_S_MIN", 0)
    follow()
    refs_of(old.here)
    repository_id = old.client.repositories.get(old.path).repository_id
    grant(api, user := add_user(api).user, "none", old.path)
    old.client.mirrors.remove(f"{team}/")
    runs = api.under_test.edge.base.metrics.mirror_runs.labels("pull", "ok")._value.get
    before = runs()
    follow(expire_s=0.001, interval_s=1)
    eventually(lambda: runs() > before)
    assert paths(old.client, team) == [old.path]
    with monkeypatch.context() as patch:
        patch.setattr(api.under_test.core, "condition", CoreCondition(deletion_pause_s=60))
        revoke(api, user, old.path)
        old.status()
        assert paths(old.client, team) == [old.path]
    eventually(lambda: not paths(old.client, team))
    old.client.mirrors.remove(f"{team}/")
    follow()
    undelete(api, repository_id)
    assert advance(old) == refs_of(old.here)[MAIN]


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("x/", "--push"), "is a folder"),
        (("x", "--pull", "--max-age=0"), "only for a folder"),
        (("x", "--pull", "--no-refuse-stale"), "only for a folder"),
        (
            ("x/", "--pull", "--forge-decides", "--only=a", "--no-refuse-stale"),
            "cannot serve stale",
        ),
        (("x/", "--pull", "--only=a,b"), "not a valid repository pattern"),
        (("x/", "--pull", "--only=a.git"), "not a valid repository pattern"),
        (("x/", "--pull", "--expire=1s"), "between an hour"),
    ],
)
def test_invalid_mirror_add_options_are_named_in_the_error(
    old, endpoint, tmp_path, arguments, words
):
    done = cli_runner(tmp_path, endpoint)("mirror", "add", *arguments, old.url, QUOREPO_TOKEN=TOKEN)
    assert done.exit_code
    assert words in done.stderr


@needs_openssh
def test_ssh_shows_progress_and_warnings(api, old, follow, team, tmp_path, monkeypatch):
    monkeypatch.setattr(freshness, "_PROGRESS_S", 0.01)
    follow()
    old.client.users.add_key(add_user(api, "read", f"{team}/").user, make_key(tmp_path / "key"))
    url = f"ssh://git@{api.under_test.edge.config.listen.ssh}/{old.path}"

    def over_ssh(*arguments):
        return git(*arguments, environment=with_key(tmp_path / "key"))

    first = over_ssh("ls-remote", url)
    assert old.first in first.stdout
    assert f"Fetching from {old.url}" in first.stderr
    assert advance(old) in over_ssh("archive", f"--remote={url}", "main").stdout
    fail(old)
    assert "may be behind" in over_ssh("ls-remote", url).stderr
    old.client.mirrors.remove(f"{team}/")
    assert "does not follow it" in over_ssh("ls-remote", url).stderr


def test_expiry_blocked_by_a_rule_does_not_fail_the_sync(
    api, old, follow, team, endpoint, monkeypatch
):
    with quorepo.Client(endpoint, token=add_user(api, "admin", f"{team}/").token) as client:
        follow(client)
    refs_of(old.here)
    old.client.rules.set("/", "main", no_delete=True)
    try:
        with monkeypatch.context() as patch:
            patch.setattr(runner.Mirror, "is_unread", lambda *_: True)
            assert old.synced() == {}
    finally:
        old.client.rules.remove("/", "main")


def hold_downloads(monkeypatch, held_count=1):
    """The first downloads end only after the event. Returns all downloads, and the event."""
    downloads, proceed, fetch_chosen = [], threading.Event(), pulling.fetch_chosen

    async def held(*arguments):
        found = await fetch_chosen(*arguments)
        if len(arguments) > 3:  # else it is a listing
            downloads.append(arguments[3])
            if len(downloads) <= held_count:
                await asyncio.to_thread(proceed.wait, 2 * PATIENCE_S)
        return found

    monkeypatch.setattr(pulling, "fetch_chosen", held)
    return downloads, proceed


def test_initial_downloads_do_not_block_updates_of_existing_mirrors(
    api, old, follow, team, monkeypatch
):
    monkeypatch.setattr(runner, "_RUNS_OF_A_SERVER_MAX", 1)
    follow()
    refs_of(old.here)
    bare_clone(old.bare, old.served.root / "large.git")
    downloads, proceed = hold_downloads(monkeypatch)
    with ThreadPoolExecutor() as pool:
        pool.submit(listing, api, f"{team}/large")
        eventually(lambda: downloads)
        assert advance(old) == refs_of(old.here)[MAIN]
        proceed.set()


@pytest.mark.parametrize("is_folder", [True, False])
def test_a_new_credential_restarts_no_download(old, follow, team, monkeypatch, is_folder):
    downloads, proceed = hold_downloads(monkeypatch)
    if is_folder:
        follow()
    else:
        old.client.mirrors.add(old.path, old.url, "pull")
    with ThreadPoolExecutor() as pool:
        pool.submit(refs_of, old.here)
        eventually(lambda: downloads)
        for header in ("Bearer second", "Bearer third"):
            old.served.authorization = header
            old.client.mirrors.resume(f"{team}/" if is_folder else old.path, authorization=header)
        proceed.set()
    assert (old.synced(), refs_of(old.here)[MAIN], len(downloads)) == ({}, old.first, 1)


def test_azure_devops_urls_get_no_dot_git_suffix(api, old, follow, team):
    bare_clone(old.bare, old.served.root / "shop/_git/app")
    follow()
    assert refs_of(api.under_test.url(f"{team}/shop/_git/app"))[MAIN] == old.first
    assert not any(".git" in path for path, _ in old.served.seen)


@pytest.mark.parametrize("first", ["sha1", "new"])
def test_retry_after_applies_to_all_repositories_that_share_the_credential(
    api, old, follow, team, first
):
    follow(refuse_stale=True, wait_s=300)
    refs_of(old.here)
    old.synced()
    fail(old, 403, Retry_After="3000")
    old.served.seen.clear()
    for name in (first, "sha1", "new", "other"):
        assert "needs a pause" in refusal(api.under_test.url(f"{team}/{name}"))
    assert len(old.served.seen) == 1
    old.served.instead = None
    old.client.mirrors.resume(f"{team}/", authorization="Bearer other")
    assert advance(old) == refs_of(old.here)[MAIN]


def test_first_clone_of_a_mirror_reuses_an_idle_fetch_process(api, old, follow, team, monkeypatch):
    monkeypatch.setattr(fetching, "_REUSED_S", 3600)
    follow()
    assert listing(api, f"{team}/missing").status == 404
    monkeypatch.setattr(fetching._Process, "start", None)
    assert refs_of(old.here)[MAIN] == old.first


def spoil(old, *branches):
    """Gives the branches a commit that fails fsck."""
    for name in branches:
        tree, who = old.git("rev-parse", "main^{tree}").stdout.strip(), "A<a@b> 1 +0000"
        text = f"tree {tree}\nparent {old.first}\nauthor {who}\ncommitter {who}\n\n{name}\n"
        made = old.git("hash-object", "-wtcommit", "--literally", "--stdin", stdin=text.encode())
        old.git("update-ref", f"refs/heads/{name}", made.stdout.strip())


def test_refused_ref_blocks_no_other_ref_and_is_downloaded_only_once(
    old, follow, work, monkeypatch
):
    follow()
    spoil(old, "odd")
    good = advance(old, "refs/heads/other")
    assert refs_of(old.here)["refs/heads/other"] == good
    downloads, _ = hold_downloads(monkeypatch, 0)
    assert advance(old) == refs_of(old.here)[MAIN]
    said = work.git("fetch", old.here, "odd", check=False).stderr
    assert "refs/heads/odd was not updated" in said
    assert f'[git.fsck]: "{old.path}" = {{ missingSpaceBeforeEmail' in said
    assert downloads == [[MAIN.encode()]]
    advance(old, "odd")
    assert old.synced() == {}


def test_expensive_search_for_the_refused_refs_continues_in_later_syncs(old, follow, monkeypatch):
    monkeypatch.setattr(refusals, "_CHEAP_FAILURES", 2)
    monkeypatch.setattr(refusals, "_FIRST_RETRY_S", 0)
    follow()
    refs_of(old.here)
    old.synced()
    spoil(old, "a", "c")
    for name in "bd":
        advance(old, f"refs/heads/{name}")
    assert "one of 2 refs" in old.synced()["refs/heads/b"]
    eventually(lambda: list(old.synced()) == ["refs/heads/a", "refs/heads/c"])


def test_with_refuse_stale_only_reads_of_a_ref_that_could_not_be_mirrored_fail(
    api, old, follow, team, tmp_path
):
    follow(refuse_stale=True)
    git("clone", old.here, job := str(tmp_path / "job"))
    old.client.rules.set(f"{team}/", "*", max_file_bytes=100)
    main = advance(old)
    advance(old, "topic", {"video": "x" * 200})
    git("clone", "--single-branch", old.here, str(tmp_path / "main"))
    assert git("rev-parse", "HEAD", cwd=tmp_path / "main").stdout.strip() == main
    assert refs_of(old.here) == refs_of(old.url)
    for version in (0, 2):
        done = git("-C", job, "-c", f"protocol.version={version}", "fetch", check=False)
        assert done.returncode
        assert "refs/heads/topic was not updated" in done.stderr
    for name, status in {"main": 200, "topic": 503}.items():
        assert get(api, f"/{old.path}.git/archive/{name}.tar.gz").status == status
    old.client.rules.remove(f"{team}/", "*")
    git("-C", job, "fetch")


@pytest.mark.parametrize("refuse_stale", [False, True])
def test_clone_fails_if_the_default_branch_could_not_be_mirrored(
    old, follow, tmp_path, refuse_stale
):
    follow(refuse_stale=refuse_stale)
    spoil(old, "main")
    done = git("clone", old.here, str(tmp_path / "a"), check=False)
    assert (done.returncode, "refs/heads/main was not updated" in done.stderr) == (128, True)
    git("clone", "--single-branch", "--branch=topic", old.here, str(tmp_path / "b"))


def test_force_pushes_are_mirrored_after_a_failed_first_sync(old, follow, monkeypatch):
    follow()
    with monkeypatch.context() as patch:
        patch.setattr(pulling._Pull, "_follow_head", None)  # comes after the refs are set
        assert "internal error" in refusal(old.here)
        old.work.git("commit", "--amend", "--message=rewritten")
        old.push("main")
    assert refs_of(old.here)[MAIN] == old.work.head()


@pytest.mark.parametrize("refuse_stale", [False, True])
def test_skipped_branch_named_head_does_not_hide_the_default_branch(old, follow, refuse_stale):
    old.push("main:refs/heads/HEAD")
    follow(refuse_stale=refuse_stale)
    assert "refs/heads/HEAD" not in refs_of(old.here)
    old.work.git("fetch", old.here, "HEAD")
    assert old.client.blobs.file(old.path, "a").data == b"a"
