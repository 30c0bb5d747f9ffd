"""`quorepo restore --repository|--below` against an edge, with real git."""

import json
import os
import re
import shlex
import struct
from datetime import datetime
from types import SimpleNamespace

import pytest
from support.access import add_user
from support.git import WorkTree, clone
from support.lfs_http import Lfs, named
from support.lfs_pointers import WITHOUT_FILES
from support.ref_names import accepting_all_names
from support.repositories.packing import git_bytes
from support.state.damage import flip_bit

from quorepo import errors
from quorepo.cluster.backup.archive.blob_copies import Blob
from quorepo.rpc.cli.backup.archive_options import ArchiveOptions
from quorepo.rpc.cli.restore import object_push
from quorepo.rpc.cli.restore import repositories as restore_repositories
from quorepo.rpc.cli.restore import restorer as fetched_objects
from quorepo.rpc.cli.restore.object_push import ObjectPush
from quorepo.rpc.client.synchronous.backup import Backup
from quorepo.rpc.client.synchronous.repositories import Repositories
from quorepo.rpc.client.synchronous.transfers import Transfers
from quorepo.rpc.edge.writes import transactions

MAIN, HIDDEN = "refs/heads/main", "refs/internal/keep"


@pytest.fixture
def app(path):
    return f"{path}/app"


@pytest.fixture
def oids(site, work, app):
    """Two commits on main. The first is too large to travel in the log."""
    made = []
    for content in (os.urandom(150_000), "small"):
        made.append(work.commit("change", {f"file{len(made)}": content}))
        site.push(work, app)
    return made


def rewind(site, app, oids, *, prune):
    site.set(app, MAIN, oids[0])
    site.moment()
    if prune:
        site.client.repositories.create(f"{app}-tick")  # the grace is measured in log time
        site.client.repositories.prune(app, grace_s=0)
        assert not site.has(app, oids[1])


def sent_packs(site, since):
    return [pack for one in site.core.commands[since:] for pack in one.transaction.packs_added]


def advised_moment(told):
    return re.search(r"next: .*--at (\S+)", told)[1]


def interrupt(patch, owner, method):
    def stop(*_args, **_kwargs):
        raise KeyboardInterrupt

    patch.setattr(owner, method, stop)


@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
def test_restored_copy_has_exactly_the_state_at_the_chosen_time(site, tmp_path, app, object_format):
    work, tips = WorkTree(tmp_path / "work", object_format=object_format), {}
    first = work.commit("first")
    work.git("tag", "-a", "-m", "v1", "v1")
    for name in ("secret", "hidden", "detached", "kept"):
        work.git("reset", "--hard", first)
        tips[name] = work.commit(name, {name: name})
        site.push(work, app)
    site.push(work, app, "v1", "main^{tree}:refs/trees/ä", *(f"main:refs/x/{n}" for n in range(20)))
    for number in range(10):
        site.set(app, f"{HIDDEN}{number}", tips["hidden"])
    site.client.refs.set_head(app, oid=tips["detached"])
    site.client.repositories.update(app, description="old", read_only=True)
    then, at = site.picture(app), site.moment()
    site.client.repositories.update(app, description="new", read_only=False)
    later = work.commit("later")
    site.push(work, app)
    now, _ = site.picture(app), site.moment()

    done = site.restore(app, at, "--as", f"{app}-old")
    assert (done["action"], done["restored"], done["notes"]) == ("create", True, [])
    assert (site.picture(f"{app}-old"), site.picture(app)) == (then, now)
    assert not any(site.has(f"{app}-old", oid) for oid in (later, tips["secret"]))
    clone(site.url(f"{app}-old"), tmp_path / "clone", "--mirror")
    assert site.restore(app, at, "--as", f"{app}-old")["action"] == "none"


@pytest.mark.parametrize(("branch", "head"), [("", b"dev"), ("unborn", b"unborn")])
def test_restored_empty_repository_picks_its_default_branch_as_the_original_would(
    site, work, app, branch, head
):
    site.client.repositories.create(app, default_branch=branch)
    then, at = site.picture(app), site.moment()
    site.client.repositories.delete(app)
    site.restore(app, at)
    assert site.picture(app) == then
    work.commit("first")
    site.push(work, app, "main:dev")
    assert site.client.repositories.get(app).head == b"refs/heads/" + head


@pytest.mark.parametrize("chosen", ["", "sha1"])
def test_restored_empty_repository_has_a_fixed_object_format_only_if_it_had_one(
    site, tmp_path, app, chosen
):
    site.client.repositories.create(app, object_format=chosen)
    site.restore(app, site.moment(), "--as", f"{app}2")
    work = WorkTree(tmp_path / "work", object_format="sha256")
    work.commit("first")
    is_refused = work.git("push", site.url(f"{app}2"), "main", check=False).returncode != 0
    assert is_refused == bool(chosen)


def test_ref_names_that_the_api_refuses_are_restored(site, work, app, oids, monkeypatch):
    with accepting_all_names():
        site.push(work, app, "main:refs/heads/-x", "main:refs/tags/HEAD")
    site.set(app, HIDDEN + "x" * 255, oids[1])
    site.client.refs.set_default_branch(app, "-x")
    then, at = site.picture(app), site.moment()
    site.restore(app, at, "--as", f"{app}2")
    assert site.picture(f"{app}2") == then

    site.push(work, app, ":refs/tags/HEAD")
    monkeypatch.setattr(transactions, "former_values", lambda *_: {})  # the history has expired
    site.restore(app, at)
    assert site.picture(app) == then


def test_repository_with_only_hidden_refs_is_restored_without_exposing_them(site, app, oids):
    site.set(app, HIDDEN, oids[1])
    site.set(app, MAIN, "")
    site.restore(app, site.moment(), "--as", f"{app}2")
    assert site.picture(f"{app}2") == site.picture(app)
    log = site.client.refs.log(f"{app}2")
    assert [one.name.decode() for one in log if one.new_oid in oids] == [HIDDEN]


@pytest.mark.parametrize("prune", [False, True])
@pytest.mark.parametrize("extra", ["refs/heads/new", HIDDEN])
def test_in_place_restore_sends_only_missing_objects_and_can_be_undone(
    site, app, oids, prune, extra
):
    then, at = site.picture(app), site.moment()
    site.set(app, extra, oids[0])
    rewind(site, app, oids, prune=prune)
    now, count = site.picture(app), len(site.core.commands)
    if prune:
        done = site.restore(app, at)
    else:
        with site.without("packs"):
            done = site.restore(app, at)
    assert site.picture(app) == then
    assert [pack.pack_bytes < 2000 for pack in sent_packs(site, count)] == [True] * prune
    assert len({one.revision for one in list(site.client.refs.log(app))[:2]}) == 1
    assert site.run(*shlex.split(done["undo"])[1:], "--yes").exit_code == 0
    assert site.picture(app) == now


def test_in_place_restore_moves_head_off_a_branch_that_it_deletes(site, app, oids):
    then, at = site.picture(app), site.moment()
    site.set(app, "refs/heads/new", oids[0])
    site.client.refs.set_default_branch(app, "new")
    rewind(site, app, oids, prune=True)
    site.restore(app, at)
    assert site.picture(app) == then


@pytest.mark.parametrize("prune", [False, True])
def test_write_during_the_confirmation_prompt_is_not_overwritten(
    site, app, oids, monkeypatch, prune
):
    at = site.moment()
    site.set(app, "refs/heads/new", oids[0])
    rewind(site, app, oids, prune=prune)
    monkeypatch.setattr(restore_repositories, "confirm", lambda *_, **__: site.set(app, MAIN, ""))
    assert "moved meanwhile" in site.command("--repository", app, "--at", at, code=1).stderr
    assert [ref.name for ref in site.picture(app)[0]] == [b"refs/heads/new"]


def test_confirmation_prompt_and_dry_run_show_the_plan_and_change_nothing(site, app, oids):
    options = "--repository", app, "--at", site.moment()
    site.set(app, "refs/heads/new", oids[0])
    rewind(site, app, oids, prune=True)
    count = len(site.core.commands)
    for told in site.command(*options, code=5).stderr, site.command(*options, "--dry-run").stdout:
        assert f"move    {oids[0][:12]} -> {oids[1][:12]}  {MAIN}" in told
        assert re.search(r"delete .* refs/heads/new", told)
        assert re.search(r"15\d\.\d kB to fetch.* roughly 1 s", told)
    assert len(site.core.commands) == count


def test_restore_refuses_to_overwrite_a_different_or_read_only_repository(site, app, oids):
    at = site.moment()
    rewind(site, app, oids, prune=False)
    site.client.repositories.create(f"{app}-other")
    assert "different repository" in site.refusal(app, at, "--as", f"{app}-other")
    site.client.repositories.update(app, read_only=True)
    assert "is read-only" in site.refusal(app, at)
    site.client.repositories.rename(app, f"{app}2")
    site.client.repositories.create(app)
    assert "different repository" in site.refusal(app, at)
    assert not site.picture(app)[0]


def test_a_renamed_repository_is_rolled_back_as_advised(site, path, app, oids):
    at, then, new = site.moment(), site.picture(app), f"{path}/new"
    key = site.client.repositories.rename(app, new).repository_id
    rewind(site, new, oids, prune=False)

    planned = site.command("--repository", app, "--at", at, "--dry-run").stdout
    assert f"the original is now at '{new}'" in planned
    for told in planned, site.command("--repository", app, "--at", at, code=5).stderr:
        assert f"'{app}' is a former path of '{new}'" in told
    advised = re.search(r"next: give (.*) to roll back", site.refusal(new, at))[1]
    site.command(*shlex.split(advised), "--at", at, "--yes")

    assert site.picture(new) == then
    assert site.client.repositories.get(new).repository_id == key
    assert site.paths(f"{path}/") == [new]


def test_a_renamed_folder_is_rolled_back(site, path, app, oids):
    at, then, new = site.moment(), site.picture(app), f"{path}-new/app"
    site.client.repositories.rename(app, new)
    rewind(site, new, oids, prune=False)
    site.command("--below", path, "--as", f"{path}-new", "--at", at, "--yes")
    assert site.picture(new) == then


def test_dry_run_after_folder_and_repository_renames_suggests_a_working_rollback_command(
    site, path, app, oids
):
    site.client.rules.set(f"{path}/", "main", no_delete=True)
    site.client.rules.set(f"{path}/", "gone", no_delete=True)
    at, then, moved = site.moment(), site.picture(app), f"{path}-new"
    site.client.rules.remove(f"{path}/", "gone")
    site.client.repositories.rename(app, f"{app}2")
    site.client.repositories.rename(f"{path}/", f"{moved}/")
    rewind(site, f"{moved}/app2", oids, prune=False)

    told = site.command("--below", path, "--as", moved, "--at", at, "--dry-run").stdout

    assert re.findall(r"not restored: rule (\w+)", told) == ["gone"]
    advised = re.search("to roll it back instead, give (.*)", told)[1]
    site.command(*shlex.split(advised), "--at", at, "--yes")
    assert site.picture(f"{moved}/app2") == then


def test_rollback_too_large_for_one_request_suggests_restoring_a_copy(site, app, oids, monkeypatch):
    at = site.moment()
    for number in range(8):
        site.set(app, f"refs/heads/{number}{'x' * 200}", oids[0])
    monkeypatch.setattr("quorepo.rpc.client.attempts._REQUEST_BYTES_MAX", 1000)
    assert re.search("the request has .*\nnext: .* --as", site.refusal(app, at))


def test_path_is_resolved_as_of_the_restore_time(site, path, app):
    repositories, new = site.client.repositories, f"{path}/new"
    repositories.create(f"{path}/other")
    before = site.moment()
    repositories.create(app)
    created = site.moment()
    repositories.rename(app, new)
    renamed = site.moment()
    assert f"--repository {app} --as {new} to roll back" in site.refusal(new, created)
    repositories.delete(new)
    deleted = site.moment()
    assert "it existed from" in site.refusal(app, before)
    assert f"it was called '{app}' then" in site.refusal(new, created)
    assert f"it was called '{new}' then" in site.refusal(app, renamed)
    assert site.restore(new, advised_moment(site.refusal(new, deleted)))["restored"]
    assert site.restore(app, created)["restored"]


def test_restore_to_a_time_in_the_middle_of_a_creation_or_deletion_is_refused(
    site, app, monkeypatch
):
    apply, moments = site.core.apply, []
    site.client.repositories.create(f"{app}2")

    def apply_and_pause(group, command):
        result = apply(group, command)
        moments.append(site.moment())
        return result

    with monkeypatch.context() as patch:
        patch.setattr(site.core, "apply", apply_and_pause)
        site.client.repositories.create(app)
        site.client.repositories.delete(app)
    assert "it existed from" in site.refusal(app, moments[0])
    assert "it was deleted at" in site.refusal(app, moments[2])


def test_restore_to_a_new_path_interrupted_by_an_outage_resumes_when_repeated(
    site, app, oids, monkeypatch
):
    at, send = site.moment(), ObjectPush.send

    def send_without_majority(push, **options):
        monkeypatch.setattr(site.core, "has_leader", False)
        return send(push, **options)

    with monkeypatch.context() as patch:
        patch.setattr(ObjectPush, "send", send_without_majority)
        options = "--repository", app, "--at", at, "--as", f"{app}2", "--yes", "--timeout=1s"
        done = site.command(*options, code=3)
    assert "resumes from the partial copy" in done.stdout

    monkeypatch.setattr(site.core, "has_leader", True)
    site.restore(app, at, "--as", f"{app}2")
    assert site.picture(f"{app}2") == site.picture(app)


def test_restore_before_a_revision_works_and_explains_unknown_revisions(site, app, oids):
    then = site.picture(app)
    deletion = site.client.repositories.delete(app).revision
    site.moment()
    assert "did not exist before" in site.refusal(app, "before:1.1")
    assert "no revision 1.99" in site.refusal(app, "before:1.99")
    assert "no timeline 2" in site.refusal(app, "before:2.1")
    assert site.restore(app, "before:1.2", "--as", f"{app}2")["changes"][0]["new_oid"] == oids[0]
    site.restore(app, f"before:{deletion}")
    assert site.picture(app) == then
    site.moment()
    assert "2 repositories had the path" in site.refusal(app, "before:1.1")


@pytest.mark.parametrize(
    "step", [(Transfers, "receive_pack"), (Repositories, "update"), (Repositories, "rename")]
)
def test_retry_resumes_an_interrupted_restore(site, path, app, oids, monkeypatch, step):
    site.set(app, HIDDEN, oids[0])
    site.client.repositories.update(app, read_only=True)
    at, count = site.moment(), len(site.core.commands)
    with monkeypatch.context() as patch:
        interrupt(patch, *step)
        site.refusal(app, at, "--as", f"{app}2")
    assert not site.client.repositories.exists(f"{app}2")
    site.restore(app, at, "--as", f"{app}2")
    assert site.picture(f"{app}2") == site.picture(app)
    assert site.paths(f"{path}/") == [app, f"{app}2"]
    assert len(sent_packs(site, count)) == 1


def test_restore_discards_the_leftover_of_an_unfinished_restore_to_another_time(
    site, path, app, oids
):
    at = site.moment()
    site.core.answers_lost = 1
    assert "repeat the command" in site.refusal(app, at, "--as", f"{app}2", code=4)
    site.restore(app, "before:1.2", "--as", f"{app}2")
    assert not site.has(f"{app}2", oids[1])
    assert site.paths(f"{path}/") == [app, f"{app}2"]


def test_folder_restore_continues_after_a_failure_and_skips_purged_repositories(
    site, path, app, oids
):
    repositories = site.client.repositories
    repositories.fork(app, f"{path}/deep/fork")
    repositories.create(path)
    repositories.create(f"{path}-neighbour")
    site.archive.note_purge(repositories.create(f"{path}/purged").repository_id)
    assert "purged and cannot" in site.refusal(f"{path}/purged", site.moment(), "--as", f"{app}2")
    repositories.create(f"{path}/old/app")
    options = "--below", path, "--as", f"{path}/old", "--yes", "-o", "json"
    assert "2 restored and 1 failed" in site.command(*options, code=4).stderr
    repositories.delete(f"{path}/old/app")
    site.moment()
    done = json.loads(site.command(*options).stdout)["repositories"]
    assert [one["action"] for one in done] == ["none", "create", "none"]
    assert site.paths(f"{path}/old/") == [f"{path}/old/app", f"{path}/old/deep/fork"]
    assert site.has(f"{path}/old/deep/fork", oids[1])


@pytest.mark.parametrize("lost", ["pack", "segment"])
def test_damaged_archive_error_suggests_a_time_that_can_be_restored(
    site, work, path, app, oids, lost
):
    then, _ = site.picture(app), site.moment()
    work.commit("large", {"large": os.urandom(150_000)})
    site.push(work, app)
    name = f"{Blob.of_pack(sent_packs(site, 0)[-1]).name}.0.0"
    site.client.repositories.optimize(app)
    at, chain = site.moment(), site.chains[1]
    with site.without(name if lost == "pack" else chain.log.segment_name(chain.last_segment)):
        told = site.refusal(app, at, "--as", f"{app}2")
        assert (name if lost == "pack" else "lacks the entries") in told
        assert site.paths(f"{path}/") == [app]
        site.restore(app, advised_moment(told), "--as", f"{app}2")
    assert site.picture(f"{app}2") == then


def test_dry_run_warns_only_if_there_are_changes_after_the_end_of_the_archive(site, app, oids):
    site.moment()
    assert "cannot know" not in site.command("--repository", app, "--dry-run").stdout
    site.set(app, MAIN, oids[0])
    assert "cannot know" in site.command("--repository", app, "--dry-run").stdout


def test_restore_keeps_a_bounded_number_of_packs_open(site, work, app, oids, monkeypatch):
    for number in range(8):
        work.commit("more", {"file": str(number)})
        site.push(work, app)
    site.client.repositories.optimize(app)
    real, sizes = fetched_objects.PackSet, []
    monkeypatch.setattr(fetched_objects, "_OPEN_PACKS_MAX", 3)
    monkeypatch.setattr(fetched_objects, "PackSet", lambda p, f: sizes.append(len(p)) or real(p, f))
    site.restore(app, site.moment(), "--as", f"{app}2")
    assert (site.picture(f"{app}2"), max(sizes)) == (site.picture(app), 3)


def test_restore_over_a_limit_names_the_config_key_and_leaves_nothing_behind(
    site, work, path, app, oids
):
    work.commit("large", {"large": os.urandom(400_000)})
    site.push(work, app)
    at = site.moment()
    assert "next: change limits.push_bytes_max" in site.refusal(app, at, "--as", f"{app}2")
    assert site.paths(f"{path}/") == [app]
    site.push(work, app, *(f"main:refs/x/{number}" for number in range(9)))
    assert re.search("refs_per_transaction_max.*\nnext: .* --as", site.refusal(app, at))


@pytest.mark.parametrize(
    ("count", "words"), [(20_000_000, "change limits."), (20_000_001, "demo --restore-from")]
)
def test_refusal_does_not_suggest_raising_a_limit_that_cannot_be_raised_enough(
    site, app, oids, monkeypatch, count, words
):
    def write_header(file, *_):
        file.write(struct.pack(">4sLL", b"PACK", 2, count) + bytes(100))

    monkeypatch.setattr(object_push, "write_pack", write_header)
    told = site.refusal(app, site.moment(), "--as", f"{app}2")

    assert words in told
    assert "raise limits." not in told


@pytest.mark.parametrize("place", ["content", "header"])
def test_restore_with_equal_refs_fails_if_the_repository_has_lost_objects(site, app, oids, place):
    at = site.moment()
    assert site.restore(app, at)["action"] == "none"
    key = site.client.repositories.get(app).repository_id
    packs = site.api.under_test.edge.replica.states.layout(1).repositories.glob(
        f"{key}.git/**/*.pack"
    )
    oldest = max(packs, key=lambda pack: pack.stat().st_size)
    oldest.chmod(0o600)
    if place == "content":
        flip_bit(oldest, 100_000)
    else:
        with oldest.with_suffix(".idx").open("rb") as index, oldest.open("r+b") as pack:
            entries = git_bytes("show-index", cwd=oldest.parent, stdin=index.read()).splitlines()
            os.pwrite(pack.fileno(), b"\0", max(int(line.split()[0]) for line in entries))

    assert re.search("has lost objects.*\nnext: .* --as", site.refusal(app, at))


def test_restore_obeys_grants_and_rules_and_lists_those_that_it_does_not_copy(
    site, path, app, oids
):
    reader = add_user(site.api, "read", app)
    site.client.rules.set(app, "main", no_force=True)
    site.client.rules.set(f"{path}/", "*", no_delete=True)
    at = site.moment()
    assert "rule" in site.refusal(app, "before:1.2")
    site.refusal(app, at, "--as", f"{app}2", QUOREPO_TOKEN=reader.token)
    assert site.paths(f"{path}/") == [app]
    assert site.restore(app, at, "--as", f"{app}2")["notes"] == [
        f"not restored: grant read for {reader.user} on {app}",
        f"not restored: rule main on {app}",
    ]


@pytest.mark.parametrize(
    "barred", ["before", "later", "later, then deleted", "later, then renamed"]
)
def test_restored_copy_of_a_private_repository_in_a_public_folder_is_private_throughout(
    site, path, app, oids, barred, monkeypatch
):
    access, reader = site.client.access, add_user(site.api, "read", f"{path}/").user
    access.grant("@anyone", "read", f"{path}/")
    at = site.moment()
    for subject in ("@anyone", reader):
        access.grant(subject, "none", app)
    if barred == "before":
        at = site.moment()
        for subject in ("@anyone", reader):
            access.revoke(subject, app)
    elif barred.endswith("deleted"):
        site.client.repositories.delete(app)
    elif barred.endswith("renamed"):
        site.client.repositories.rename(app, f"{app}-moved")
    if barred != "later":  # only the cluster knows the grants of that case
        site.moment()
    with monkeypatch.context() as patch:
        interrupt(patch, ObjectPush, "send")
        site.refusal(app, at, "--as", f"{app}2")
    [unfinished] = site.paths(f"{path}/.restoring-")
    assert access.check(reader, unfinished).role == "none"
    assert "kept: grant none for @anyone" in site.restore(app, at, "--as", f"{app}2")["notes"]
    assert access.check(reader, f"{app}2").role == "none"


def test_missing_later_grant_history_gives_a_note_but_the_restore_succeeds(site, path, app, oids):
    at, chain = site.moment(), site.chains[0]
    for name in ("kept", "lost"):
        site.client.repositories.create(f"{path}/{name}")
        site.moment()
    with site.without(chain.log.segment_name(chain.last_segment)):
        [note] = site.restore(app, at, "--as", f"{app}2")["notes"]
    assert note.startswith("later grants of none may be missing")


def test_the_copy_of_a_private_subfolder_is_as_private_as_it_was(site, path):
    access = site.client.access
    for name in ("sub/closed", "sub/open", "top"):
        site.client.repositories.create(f"{path}/old/{name}")
    for role, scope in (("read", ""), ("none", "old/sub/"), ("read", "old/sub/open")):
        access.grant("@anyone", role, f"{path}/{scope}")
    site.command("--below", f"{path}/old", "--as", f"{path}/new", "--at", site.moment(), "--yes")
    roles = [access.check("@anyone", copy).role for copy in site.paths(f"{path}/new/")]
    assert roles == ["none", "read", "read"]


@pytest.mark.parametrize("role", ["write", "admin"])
def test_restore_succeeds_and_skips_none_grants_for_the_caller_and_for_a_removed_user(
    site, path, app, oids, role
):
    caller, removed = add_user(site.api, role, f"{path}/"), add_user(site.api).user
    for subject in ("@anyone", caller.user, removed):
        site.client.access.grant(subject, "none", app)
    options = "--repository", app, "--at", site.moment(), "--yes", "--as", f"{app}2"
    site.client.users.remove(removed)
    assert "kept:" not in site.command(*options, "--dry-run").stdout
    told = site.command(*options, QUOREPO_TOKEN=caller.token).stdout
    assert re.findall(r"kept: grant none for (\S+)", told) == ["@anyone"]
    assert told.count("not restored: grant none") == 2
    assert site.picture(f"{app}2") == site.picture(app)


def test_restore_clears_an_expiry_that_has_passed(site, path, app, oids):
    repositories, at = site.client.repositories, site.moment()
    site.set(app, MAIN, oids[0])
    repositories.expire(app, 0.001)  # this edge deletes nothing by itself
    [note] = site.restore(app, site.moment(), "--as", f"{app}2")["notes"]
    assert note.startswith("not restored: the expiry at ")
    site.restore(app, at)
    assert [one.expire_time for one in repositories.list(path)] == [None, None]


def test_writer_can_restore_to_a_new_path_in_a_folder_with_a_no_force_rule(site, path, app, oids):
    writer = add_user(site.api, "write", f"{path}/")
    site.client.rules.set(f"{path}/", "main", no_force=True)
    options = "--repository", app, "--at", site.moment(), "--yes", "--as", f"{app}2"
    site.command(*options, QUOREPO_TOKEN=writer.token)
    assert site.picture(f"{app}2") == site.picture(app)


def test_invalid_restore_options_are_refused(site, app, monkeypatch):
    site.client.repositories.create(app)
    site.moment()
    assert "future" in site.refusal(app, f"{datetime.now().astimezone().year + 2}-01-01")
    assert "the oldest moment is 20" in site.refusal(app, "2001-01-01")
    site.refusal(app, "now", "--below", "team", code=2)
    site.refusal(app, "now", "--as", "", code=2)
    site.command("--below", "", code=2)
    site.command("--below", "team", "--at", "before:1.1", code=2)
    monkeypatch.chdir(site.folder.parent)
    assert "holds no archive" in site.refusal(app, "now", "--from", "scratch")
    assert site.restore(app, "now", "--from", "archive")["action"] == "none"


def test_scratch_folder_is_private_and_a_killed_commands_leftover_is_removed(tmp_path):
    (tmp_path / "quorepo-scratch-killed00.tmp" / "packs").mkdir(parents=True)
    options = ArchiveOptions("", scratch_parent=tmp_path)
    with options.scratch() as first:
        (first / "state").touch()
        with options.scratch() as second:
            assert set(tmp_path.iterdir()) == {first, second}
            assert second.stat().st_mode & 0o777 == 0o700
    assert not list(tmp_path.iterdir())


def test_restore_to_now_waits_for_the_archive_to_catch_up(site, app, oids, monkeypatch):
    site.moment()
    site.set(app, "refs/heads/late", oids[0])
    status = SimpleNamespace(url=site.folder.as_uri(), behind_s=3600.0)
    monkeypatch.setattr(Backup, "status", lambda _: status)
    monkeypatch.setattr(Backup, "now", lambda _, timeout_s: site.moment())
    assert site.restore(app, "now")["changes"] == []


def test_a_copy_gets_the_lfs_files_of_its_moment(site, work, app, oids):
    elsewhere = "version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize {size}\n"
    work.commit("of another server", {"old.bin": elsewhere.format(**named(b"not here"))})
    work.git("push", WITHOUT_FILES, site.api.under_test.url(app), "main")
    files, address = [b"", b"small", os.urandom(600_000)], site.api.under_test.address
    for content in files:
        Lfs(address, app).upload(content)
    moment = site.moment()
    Lfs(address, app).upload(b"later")
    site.moment()
    assert site.restore(app, moment, "--as", f"{app}2")["lfs_files"] == 3
    assert [Lfs(address, f"{app}2").download(one) for one in files] == files
    assert len(list(site.client.lfs.files(f"{app}2"))) == 3
    assert site.restore(app, moment, "--as", f"{app}2")["action"] == "none"
    oid = named(b"small")["oid"]
    with site.without(f"lfs/{oid[:2]}/{oid}.0.0"):
        told = site.refusal(app, moment, "--as", f"{app}3")
    assert "lacks LFS files" in told
    assert site.restore(app, advised_moment(told), "--as", f"{app}3")["lfs_files"] == 1


def test_lfs_upload_with_a_wrong_hash_is_refused_and_stores_nothing(site, app, oids, tmp_path):
    (file := tmp_path / "file").write_bytes(b"one")
    with pytest.raises(errors.InvalidArgument, match="have the SHA-256"):
        site.client.lfs.upload(app, file, oid_sha256=named(b"two")["oid"])
    assert not list(site.client.lfs.files(app))


def test_restored_copy_keeps_refs_that_differ_only_in_case_and_warns(site, path, app, oids):
    site.set(app, "refs/heads/Main", oids[0])
    site.client.rules.set(f"{path}/", "main", no_force=True)
    (note,) = site.restore(app, site.moment(), "--as", f"{app}2")["notes"]
    assert "it differs from 'refs/heads/Main'" in note


def test_a_copy_keeps_a_branch_named_after_a_commit_and_warns(site, path, app, oids):
    site.set(app, f"refs/heads/{oids[0]}", oids[1])
    site.client.rules.set(f"{path}/", "main", no_force=True)
    (note,) = site.restore(app, site.moment(), "--as", f"{app}2")["notes"]
    assert note.startswith(f"warning: refs/heads/{oids[0]}")
