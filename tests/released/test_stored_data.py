"""What a release stored opens whole, years after a kill -9 of all nodes. See fixture.py."""

import contextlib
import sqlite3

import pytest
from support.git import clone, git, refs_of
from support.ssh import needs_openssh, with_key
from support.waiting import eventually

import quorepo
from quorepo import errors
from quorepo.cluster.state.levels import LEVEL
from quorepo.cluster.state.machine.purging import unfinished_purges
from released import found, stored
from released.comparison import changed
from released.fixture import FOLDER, WITH_FIXTURES, FixtureDemo, host_keys_at
from released.stored import SMALL

pytestmark = pytest.mark.system

since = pytest.mark.since


@pytest.fixture(scope="module")
def opened(writer, tmp_path_factory):
    """The cluster under today's program, and the nodes that it found drained."""
    with FixtureDemo(tmp_path_factory.mktemp("site"), writer.version) as site:
        drained = [node["name"] for node in site.status()["nodes"] if node["draining"]]
        site.undrain()
        eventually(lambda: site.levels("n1")[0] == LEVEL, what="today's level")
        yield site, drained


@pytest.fixture
def site(opened):
    return opened[0]


def ssh_address(site, name):
    return next(node["ssh"] for node in site.status()["nodes"] if node["name"] == name)


def test_each_released_format_has_a_fixture():
    expected = {f"{release.version}.tar.xz" for release in WITH_FIXTURES}
    assert expected <= {path.name for path in FOLDER.iterdir()}


def test_every_ref_and_object_survives_the_upgrade(site, tmp_path):
    assert stored.PUSHED in site.manifest["refs"]
    found.check_repositories(site, site.manifest["refs"], tmp_path)


def test_old_entries_give_the_state_that_the_release_computed(site):
    """n3 has just applied them."""
    site.cli("cluster", "verify")


@pytest.mark.parametrize("node", ["n1", "n3"])
def test_queries_get_the_same_responses_as_under_the_old_release(site, node):
    found.check_answers(site, node, site.manifest)


def test_repository_deleted_before_the_upgrade_can_be_undeleted(site, tmp_path):
    with site.client("n2") as client:
        assert client.repositories.undelete(site.manifest["gone_id"]) == stored.GONE
    found.check_repositories(site, {stored.GONE: site.manifest["gone_refs"]}, tmp_path)


def test_event_stream_resumes_from_a_cursor_of_the_old_release(site):
    def events(cursor=""):
        responses = stored.events_of(site.nodes["n3"].grpc, site.token, SMALL, cursor)
        return [response["event"] for response in responses]

    recorded = site.manifest["events"]
    expected = [response["event"] for response in recorded]
    assert len(expected) > 3
    now = events()
    if site.release.level < 7:  # it reported no creation by a push
        assert now.pop(0)["kind"] == "KIND_REPOSITORY_CREATED"
    assert changed(expected, now) == []
    assert changed(expected[2:], events(recorded[1]["cursor"])) == []


def test_a_drained_node_stays_drained(opened):
    _site, drained = opened
    assert drained == ["n3"]


def test_ssh_host_keys_survive_the_upgrade(site):
    assert len(site.manifest["host_keys"]) == (2 if site.release.level >= 14 else 1)
    assert host_keys_at(ssh_address(site, "n1")) == site.manifest["host_keys"]


@needs_openssh
def test_stored_ssh_keys_still_authenticate_their_users(site):
    """One key is in the tokens file, and one is a stored user's."""
    for key in ("key", "user-key") if site.release.level >= 6 else ("key",):
        url = f"ssh://git@{ssh_address(site, 'n3')}/{SMALL}"
        listed = git("ls-remote", url, environment=with_key(site.folder / key))
        assert site.manifest["refs"][SMALL]["HEAD"] in listed.stdout


def test_push_on_top_of_history_stored_by_an_old_release_succeeds(site, tmp_path):
    with site.client("n1") as client:
        client.repositories.fork(stored.FORK, "later/fork")
    work = clone(site.url("n1", "later/fork"), tmp_path / "work")
    git("commit", "--allow-empty", "--message=Later", cwd=work)
    git("push", "origin", "main", cwd=work)
    tip = git("rev-parse", "main", cwd=work).stdout.strip()
    assert refs_of(site.url("n3", "later/fork"))["HEAD"] == tip


@since(6)
def test_a_user_keeps_her_token_and_her_rights(site):
    found.check_user(site, site.manifest)
    with quorepo.Client(site.nodes["n3"].grpc, token=site.manifest["minted_token"]) as client:
        assert client.refs.exists(SMALL, "refs/heads/main")


@since(6)
def test_a_purged_repository_stays_purged(site):
    with site.client("n3") as client, pytest.raises(errors.ApiError, match="be taken back"):
        client.repositories.undelete(site.manifest["purged_id"])


@since(6)
def test_backup_continues_after_the_upgrade(site):
    site.cli("backup", "now")
    site.cli("backup", "verify", "--all")


@since(7)
def test_a_former_path_serves_the_renamed_repository(site):
    former, present = (site.url("n3", path) for path in (stored.FORMER, stored.RENAMED))
    assert git("ls-remote", former).stdout == git("ls-remote", present).stdout


@since(8)
def test_lfs_files_survive_the_upgrade(site):
    found.check_lfs(site)


@since(9)
def test_a_token_stays_limited_to_its_refs(site):
    with quorepo.Client(site.nodes["n3"].grpc, token=site.manifest["limited_token"]) as client:
        assert client.refs.exists(SMALL, "refs/heads/main")
        with pytest.raises(errors.PermissionDenied):
            client.operations.create_branch(SMALL, "other", "main")


@since(10)
def test_storage_tier_stays_enabled_after_the_upgrade(site):
    with site.client("n2") as client:
        assert client.tier.status().stored_bytes > len(stored.LFS_FILES[-1])


@since(13)
def test_an_erased_commit_stays_erased(site):
    with site.client("n3") as client, pytest.raises(errors.NotFound):
        client.commits.get(stored.ERASED, site.manifest["erased_oid"])


@since(14)
def test_single_sign_on_user_can_still_sign_in_and_keeps_her_label(site):
    found.check_sign_on(site, site.manifest)


@since(16)
def test_repository_without_an_object_format_accepts_a_sha256_push_after_the_upgrade(
    site, tmp_path
):
    with site.client("n1") as client:
        client.repositories.fork(stored.UNDECIDED, "later/undecided")
    copy = clone(site.url("n1", stored.SHA256), tmp_path / "copy")
    git("push", site.url("n3", "later/undecided"), "main", cwd=copy)
    assert refs_of(site.url("n2", "later/undecided")) == site.manifest["refs"][stored.SHA256]


@since(16)
def test_repository_purge_interrupted_under_the_old_release_finishes_after_the_upgrade(site):
    def rows_left(node):
        file = max(node.data_dir.glob("groups/1/state.*.sqlite3"))
        with contextlib.closing(sqlite3.connect(f"file:{file}?mode=ro", uri=True)) as state:
            query = "SELECT 1 FROM refs WHERE repository_id = ? LIMIT 1"
            refs = state.execute(query, (site.manifest["huge_id"],)).fetchall()
            return refs + unfinished_purges(state)

    eventually(lambda: not any(map(rows_left, site.nodes.values())), what="the purge's end")


@since(17)
def test_audit_search_by_token_finds_the_changes_made_before_the_upgrade(site):
    creator = site.manifest["creator"]
    assert len(creator["changes"]) > 1
    with site.client("n3") as client:
        assert stored.changes_with(client, creator["token_id"]) == creator["changes"]


@since(17)
def test_creator_loses_access_to_her_repository_when_her_folder_grant_is_revoked(site):
    with quorepo.Client(site.nodes["n1"].grpc, token=site.manifest["creator"]["token"]) as carol:
        assert carol.repositories.exists(stored.OWN)
        site.cli("access", "revoke", "carol", "made/")
        assert not carol.repositories.exists(stored.OWN)


@since(17)
def test_an_unfinished_folder_move_can_be_finished_and_all_former_paths_serve(site):
    site.cli("access", "callback", "remove", f"{stored.MOVING}b")
    site.cli("repo", "rename", stored.MOVING, stored.MOVED)

    for name, stored_at in ("a", stored.MOVED), ("b", stored.MOVING):
        for folder in "first/", stored.MOVING, stored.MOVED:
            assert refs_of(site.url("n3", folder + name)) == site.manifest["refs"][stored_at + name]
    with quorepo.Client(site.nodes["n3"].grpc, token=site.manifest["user_token"]) as ada:
        assert ada.repositories.get(f"{stored.MOVED}b").path == f"{stored.MOVED}b"
