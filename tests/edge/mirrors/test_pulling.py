"""What a pull mirror fetches and changes, and what it shuts to others."""

import json
import random
import threading

import pytest
from support.callbacks import NO, SECRET, YES, serving_hook
from support.cli import runner
from support.git import clone, git, refs_in, refs_of
from support.importing import answer, hanging
from support.lfs_http import Lfs, named
from support.lfs_pointers import pointer
from support.load.operators import ADA
from support.ssh import make_key
from support.waiting import PATIENCE_S

from quorepo import errors
from quorepo.rpc.features.mirrors import pulling
from quorepo.types import FileAction, RefUpdate

MAIN, TOPIC = "refs/heads/main", "refs/heads/topic"


def is_in_step(old):
    return refs_of(old.here) == refs_of(str(old.bare))


@pytest.mark.parametrize("old", ["sha1", "sha256"], indirect=True)
def test_mirror_follows_commits_deletions_and_the_default_branch(old, tmp_path):
    assert old.follow() == {}
    assert is_in_step(old)
    old.work.commit("second", {"b": "b"})
    old.push("main:trunk", ":topic", "v1^{}:refs/heads/topic/one")
    old.git("symbolic-ref", "HEAD", "refs/heads/trunk")
    old.push(":main")
    assert old.synced() == {}
    assert is_in_step(old)
    assert old.client.refs.default_branch(old.path).name == b"refs/heads/trunk"
    git("fsck", "--strict", cwd=clone(old.here, tmp_path / "clone"))


@pytest.mark.parametrize("old", ["sha256"], indirect=True)
def test_empty_repository_adopts_the_object_format_of_the_source(old):
    old.client.repositories.create(old.path)
    assert old.follow() == {}
    assert is_in_step(old)


@pytest.mark.parametrize("old", ["sha256"], indirect=True)
def test_empty_source_may_still_change_its_object_format(old):
    with old.undecided():
        assert old.follow() == {}
    assert old.synced() == {}
    assert is_in_step(old)


def test_mirror_keeps_local_commits_that_the_source_lacks(old):
    old.follow()
    old.client.mirrors.remove(old.path)
    own = old.work.commit("own")
    old.work.git("push", old.here, "main:topic", "main:own")
    assert old.follow() == {TOPIC: "has diverged from the source"}
    old.push(":topic")
    assert old.synced() == old.synced() == {TOPIC: pulling._ORPHANED}
    before = refs_of(old.here)
    assert before[TOPIC] == before["refs/heads/own"] == own
    for name in (MAIN, "refs/tags/v1"):
        old.git("update-ref", "-d", name)
    assert "nothing was deleted" in old.status().last_error
    assert refs_of(old.here) == before


def test_local_commits_are_kept_if_the_source_deletes_their_ref_during_a_sync(old):
    old.follow()
    old.client.mirrors.remove(old.path)
    old.work.commit("theirs")
    old.push("main:topic")
    old.work.git("reset", "--hard", old.first)
    own = old.work.commit("own", {"own": "1"})
    old.work.git("push", old.here, "main:topic")
    old.served.seen.clear()

    def delete_at_the_second_listing(_handler):
        if sum("info/refs" in path for path, _ in old.served.seen) == 2:
            old.git("update-ref", "-d", TOPIC)

    old.served.instead = delete_at_the_second_listing
    old.follow()
    old.synced()
    assert (TOPIC in refs_in(old.bare), refs_of(old.here).get(TOPIC)) == (False, own)


@pytest.mark.parametrize("refs", [600, pytest.param(5000, marks=pytest.mark.slow)])
def test_mirror_fetches_only_new_objects(old, monkeypatch, refs):
    sizes, fetch_chosen = [], pulling.fetch_chosen

    async def counting(*arguments):
        found = await fetch_chosen(*arguments)
        if len(arguments) > 3:  # else it is a listing
            sizes.append(arguments[5].stat().st_size)
        return found

    def pack_bytes():
        sizes.clear()
        assert old.synced() == {}
        assert is_in_step(old)
        return sum(sizes)

    monkeypatch.setattr(pulling, "fetch_chosen", counting)
    large = random.Random(0).randbytes(200_000)
    old.work.commit("large", {"large": large})
    old.push("main")
    branch = "commit refs/heads/b/{0}\ncommitter A <a@b> {0} +0000\ndata 0\nfrom {1}\n\n"
    stream = "".join(branch.format(number, old.first) for number in range(1, refs + 1))
    old.git("fast-import", "--quiet", stdin=stream.encode())
    old.follow(overwrite=True)
    assert sum(sizes) > 200_000
    assert pack_bytes() == 0

    old.work.commit("a small change of a large file", {"large": large + b"more"})
    old.push("main")
    assert 0 < pack_bytes() < 2000
    old.push("main~1:refs/heads/older")
    assert pack_bytes() < 100
    old.push(":older")
    assert pack_bytes() == 0

    old.work.commit("a mistake", {"b": "b"})
    old.push("main")
    assert 0 < pack_bytes() < 2000
    old.work.git("commit", "--amend", "--message=rewritten")
    old.push("main")
    old.git("gc", "--quiet", "--prune=now")  # the source forgets the tip that the mirror has
    assert 0 < pack_bytes() < 2000


def test_running_sync_changes_nothing_after_the_mirror_is_removed(old, client):
    asked, proceed = hanging(old.served)
    client.repositories.create(old.path)
    client.mirrors.add(old.path, old.url, "pull", overwrite=True)
    assert asked.wait(60)
    client.mirrors.remove(old.path)
    old.work.commit("after the removal")
    old.work.git("push", old.here, "main")
    pushed = refs_of(old.here)
    proceed.set()
    # The next mirror starts only when that run is over.
    assert list(old.follow(refs=["main"])) == [MAIN]
    assert refs_of(old.here) == pushed


def test_lfs_files_are_fetched_before_refs_update_unless_the_source_lost_them(old):
    kept, lost, codes = b"kept", b"lost", {"download": 500}

    def serve(handler):
        if handler.path.endswith("/objects/batch"):
            link = {"actions": {"download": {"href": old.served.url("file")}}}
            objects = [named(kept) | link, named(lost) | {"error": {"code": 404, "message": "?"}}]
            if "lost" in codes:
                objects[1] = named(lost) | {"actions": {"download": {"href": old.served.url("b")}}}
            answer(handler, 200, json.dumps({"objects": objects}).encode())
        elif handler.path == "/file":
            answer(handler, codes["download"], kept)
        elif handler.path == "/b":
            answer(handler, codes["lost"], lost)
        return handler.path.endswith(("/objects/batch", "/file", "/b"))

    old.served.instead = serve
    old.work.commit("large", {"a.bin": pointer(kept), "b.bin": pointer(lost)})
    old.push("main")
    old.client.mirrors.add(old.path, old.url, "pull")
    assert "a download failed (500)" in old.synced()[MAIN]
    assert [refs_of(old.here).get(name) for name in (MAIN, TOPIC)] == [None, old.first]
    codes["download"] = 200
    assert old.synced() == {}
    assert is_in_step(old)
    assert [file.size for file in old.client.lfs.files(old.path)] == [len(kept)]
    assert "1 of 1 LFS files did not come ('b.bin')" in old.status().warning
    codes["lost"] = 200
    assert old.status().warning == ""
    assert len(list(old.client.lfs.files(old.path))) == 2


def test_missing_lfs_warning_survives_a_failed_sync_and_clears_when_the_ref_is_deleted(
    old, monkeypatch
):
    old.follow()
    old.work.commit("large", {"a.bin": pointer(b"elsewhere")})
    old.push("main:large")
    with monkeypatch.context() as patch:
        patch.setattr(pulling._Pull, "_follow_head", None)  # comes after the refs are set
        assert "internal error" in old.status().last_error
    assert is_in_step(old)
    assert old.synced() == {}
    assert "serves no LFS there" in old.status().warning
    old.push(":large")
    assert old.status().warning == ""


def test_source_with_unrelated_history_deletes_nothing_without_overwrite(old):
    old.follow()
    old.work.commit("second")
    old.push("main", ":topic", ":v1")  # no value stays, but the history does
    assert old.synced() == {}
    assert is_in_step(old)
    before = refs_of(old.here)
    old.work.git("checkout", "--orphan", "fresh")
    old.work.commit("readme")
    old.push("fresh")
    old.git("symbolic-ref", "HEAD", "refs/heads/fresh")
    old.git("update-ref", "-d", MAIN)
    for _ in range(2):
        assert "shares no history" in old.status().last_error
        assert refs_of(old.here) == before
    old.client.mirrors.resume(old.path, overwrite=True)
    assert old.synced() == {}
    assert is_in_step(old)


def test_mirror_updates_obey_rules_callbacks_and_quotas(old, client, team):
    old.push("main:internal/secret")
    assert old.follow(overwrite=True) == {}
    assert not client.refs.exists(old.path, "refs/heads/internal/secret")
    client.rules.set(old.path, "main", no_force=True)
    client.rules.set(old.path, "topic", no_delete=True)
    client.rules.set(old.path, "closed", pushers="boss")
    old.work.git("commit", "--amend", "--message=rewritten")
    old.push("main", ":topic", "main:free", "main:closed")
    left = old.synced()
    assert "boss" not in left.pop("refs/heads/closed")  # a mirror's readers may see the reason
    old.push(":closed")
    assert [name for name in left if "prohibited by rule" in left[name]] == [MAIN, TOPIC]
    assert refs_of(old.here)["refs/heads/free"] == old.work.head()
    records = [one for page in client.audit.pages(old.path) for one in page.records]
    told = {(r.action, "prohibited by rule" in r.detail) for r in records if r.kind == "refusal"}
    assert told == {("mirror pull", True)}
    for name in ("main", "topic"):
        client.rules.remove(old.path, name)

    with serving_hook() as hook:
        hook.answer = lambda _: NO
        client.callbacks.set(old.path, hook.url, secret=SECRET)
        assert sorted(old.synced()) == [MAIN, TOPIC]
        assert refs_of(old.here)[MAIN] == old.first
        hook.answer = lambda _: YES
        assert old.synced() == {}
        client.callbacks.remove(old.path)

    before = refs_of(old.here)
    client.rules.set(f"{team}/", "*", max_total_bytes=5000)
    old.work.commit("large", {"large": random.Random(0).randbytes(20_000)})
    old.push("main")
    assert "of 5000 are used" in old.synced()[MAIN]
    assert refs_of(old.here) == before


def test_source_cannot_unprotect_the_default_branch_by_moving_head(old, client, team):
    client.rules.set(f"{team}/", ":default", no_force=True)
    client.repositories.create(old.path)
    old.git("symbolic-ref", "HEAD", TOPIC)
    assert old.follow(overwrite=True) == {}
    assert client.repositories.get(old.path).head == TOPIC.encode()

    old.git("symbolic-ref", "HEAD", MAIN)
    old.work.git("commit", "--amend", "--message=rewritten")
    old.push("main:topic")
    for _run in range(2):
        assert sorted(old.synced()) == ["HEAD", TOPIC]
    assert refs_of(old.here)[TOPIC] == old.first

    client.mirrors.remove(old.path, old.url)
    client.refs.set_default_branch(old.path, "main")
    assert old.follow(overwrite=True) == {}


def test_require_signatures_rule_applies_to_mirrored_commits(old, client, team, tmp_path):
    assert old.follow(overwrite=True) == {}
    client.rules.set(old.path, "main", require_signatures=True)
    old.work.commit("second", {"b": "b"})
    old.push("main", "main:topic")
    assert "it has no signature" in old.synced()[MAIN]
    assert [refs_of(old.here)[name] for name in (MAIN, TOPIC)] == [old.first, old.work.head()]
    public_key = make_key(tmp_path / "key")
    old.work.git("-c", "gpg.format=ssh", "commit", "--amend", "--no-edit", f"-S{tmp_path}/key")
    old.push("main")
    assert "is unknown" in old.synced()[MAIN]
    client.users.add(team)
    client.users.add_key(team, public_key)
    assert old.synced() == {}
    assert is_in_step(old)


def test_mirrored_refs_refuse_all_local_writes_and_other_refs_accept_them(old, client):
    path, do = old.path, client.operations
    second = old.work.commit("second", {"b": "b"})
    old.push("main")
    client.repositories.create(path)
    old.work.git("push", old.here, f"{old.first}:{MAIN}", f"{old.first}:refs/heads/free")
    before = do.create_branch(path, "marker", "main").revision
    old.follow(refs=["main"])
    client.repositories.fork(path, fork := f"{path}-fork")
    files = [FileAction("write", "c", b"c")]
    do.commit_files(fork, "main", files, message="m", author=ADA)
    old.work.commit("third", {"d": "d"})

    def pushed(target):
        if (done := old.work.git("push", old.here, target, check=False)).returncode:
            raise PermissionError(done.stderr)

    doors = [
        lambda name: pushed(f"HEAD:refs/land/{name}"),
        lambda name: do.fetch_ref(path, name, "main", source_repository=fork, force=True),
        lambda name: do.commit_files(
            path, name, [FileAction("delete", "a")], message="m", author=ADA
        ),
        lambda name: client.refs.restore(path, [f"refs/heads/{name}"], before=before),
        lambda name: pushed(f"HEAD:refs/heads/{name}"),
    ]
    for door in doors:
        with pytest.raises((errors.ApiError, PermissionError), match="pull mirror of"):
            door("main")
        value = refs_of(old.here)["refs/heads/free"]
        door("free")
        assert refs_of(old.here)["refs/heads/free"] != value
    with pytest.raises(errors.ApiError, match="pull mirror of"):
        client.refs.update(path, [RefUpdate(MAIN, old.first, second)])
    with pytest.raises(errors.ApiError, match="pull mirror of"):
        client.refs.set_default_branch(path, "free")
    with pytest.raises(errors.ApiError, match="pull mirror of"):
        client.refs.set_head(path, oid=old.first, expected_branch=MAIN)
    assert refs_of(old.here)["HEAD"] == refs_of(old.here)[MAIN] == second


def test_refs_sync_if_the_source_has_lfs_disabled_but_not_if_its_lfs_fails(old):
    def run(status, kind="application/vnd.git-lfs+json", **more):
        body = b'{"message": "LFS is off"}'
        old.served.instead = lambda it: (
            "/lfs/" in it.path and not answer(it, status, body, Content_Type=kind, **more)
        )
        old.work.commit("large", {"a.bin": pointer(old.work.head().encode())})
        old.push("main")
        return old.status()

    old.follow()
    for status in (403, 501):
        assert f"({status}): LFS is off" in run(status).warning
        assert is_in_step(old)
    assert "serves no LFS" in run(200, "text/html").warning
    assert "(500)" in run(500).left_alone[0].reason
    for status in (403, 429):
        assert "a pause of 600 s" in run(status, Retry_After="600").last_error
    assert "a pause of 50 s" in run(429, Retry_After="50").last_error
    assert not is_in_step(old)


def test_lfs_files_downloaded_before_a_429_are_kept(api, old):
    def serve(handler):
        if "/lfs/" in handler.path:
            answer(handler, 200, json.dumps({"objects": objects}).encode())
        elif handler.path == "/early":
            begun.set()
            answer(handler, 200, b"early")
        elif handler.path == "/late":
            begun.wait(PATIENCE_S)
            answer(handler, 429, Retry_After="50")
        else:
            return False
        return True

    begun, names = threading.Event(), ("early", "late")
    objects = [
        named(name.encode()) | {"actions": {"download": {"href": old.served.url(name)}}}
        for name in names
    ]
    old.follow()
    old.served.instead = serve
    old.work.commit("large", {name: pointer(name.encode()) for name in names})
    old.push("main")
    assert "a pause of 50 s" in old.status().last_error
    assert Lfs(api.under_test.address, old.path).download(b"early") == b"early"


def test_default_branch_can_be_renamed_from_main_to_main_slash_v2_and_back(old):
    old.follow()
    for name in ("main/v2", "main"):
        old.git("branch", "--move", name)
        assert old.synced() == {}
        assert is_in_step(old)


def test_a_branch_over_the_quota_holds_up_no_other(old, client, team):
    old.follow()
    client.rules.set(f"{team}/", "*", max_total_bytes=15_000)
    small = old.work.commit("small")
    old.work.commit("large", {"large": random.Random(0).randbytes(20_000)})
    old.push("main~:refs/heads/main", "main:topic")
    assert (list(old.synced()), refs_of(old.here)[MAIN]) == ([TOPIC], small)


def test_a_branch_named_after_a_commit_is_mirrored_with_a_warning(api, client, old, tmp_path):
    old.follow()
    client.rules.set(old.path, "main", no_force=True)
    old.work.commit("second")
    old.push(f"main:refs/heads/{old.first}")
    assert old.synced() == {}
    done = runner(tmp_path, api.under_test.edge.config.listen.grpc)("mirror", "sync", old.path)
    assert done.exit_code == 0
    assert f"warning: refs/heads/{old.first}" in done.stderr


def test_ref_that_differs_only_in_case_is_mirrored_with_a_warning(
    api, client, old, tmp_path, caplog
):
    old.follow()
    client.rules.set(old.path, "main", no_force=True)
    old.push("main:refs/heads/Main")
    assert old.synced() == {}
    assert "unportable refs" in caplog.text

    done = runner(tmp_path, api.under_test.edge.config.listen.grpc)("mirror", "sync", old.path)
    assert "it differs from 'refs/heads/Main'" in done.stderr


def test_new_ref_that_would_break_clones_is_skipped_and_reported(old):
    old.push("main:refs/heads/HEAD/x")
    assert list(old.follow()) == ["refs/heads/HEAD/x"]
    assert refs_of(old.here).keys() == refs_of(old.url).keys() - {"refs/heads/HEAD/x"}


def test_a_credential_may_end_with_a_newline(old):
    old.served.authorization = "Bearer first"
    assert old.follow(authorization="Bearer first\n") == {}

    old.served.authorization = "Bearer second"
    old.client.mirrors.resume(old.path, authorization="Bearer second\r\n")
    with pytest.raises(errors.InvalidArgument):
        old.client.mirrors.resume(old.path, authorization="\n")
    assert old.synced() == {}
