"""A lock has one owner, and keeps the changes of others from its file at every door."""

import json
from datetime import UTC, datetime, timedelta

import pytest
from support import access
from support.grpc_api import serving_api
from support.lfs_http import Lfs, message
from support.load.operators import ADA

import quorepo
from quorepo.cluster.state.machine import locks
from quorepo.cluster.state.machine.lookups.locks import locks_from
from quorepo.errors import ApiError
from quorepo.types import FileAction


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    with serving_api(tmp_path_factory.mktemp("node") / "data") as api:
        yield api


class User(Lfs):
    def __init__(self, api, path, role="write"):
        made = access.add_user(api, role, path if role == "admin" else "/")
        super().__init__(api.under_test.address, path, made.token)
        self.name, self.token, self.url = (
            made.user,
            made.token,
            api.under_test.url(path, made.token),
        )

    def locks(self, below="", body=None):
        method, text = ("GET", None) if body is None else ("POST", json.dumps(body))
        return self.ask(method, f"/{self.path}.git/info/lfs/locks{below}", text, self.headers)

    def told(self, below="", body=None, status=200):
        answer = self.locks(below, body)
        assert answer.status == status, answer.body
        return json.loads(answer.body)

    def lock(self, path):
        return self.told("", {"path": path, "ref": {"name": "refs/heads/any"}}, 201)["lock"]


@pytest.fixture
def users(api, path):
    access.create(api, path)
    return User(api, path), User(api, path)


def test_unlock_requires_the_owner_or_an_admin_with_force(api, client, path, users):
    alice, bob = users
    lock = alice.lock("art/ä.psd")
    assert (lock["path"], lock["owner"]) == ("art/ä.psd", {"name": alice.name})
    assert datetime.now(UTC) - datetime.fromisoformat(lock["locked_at"]) < timedelta(hours=1)
    for user in users:
        assert user.told("", {"path": "art/ä.psd"}, 409)["lock"] == lock
    assert alice.told("/verify", {}) == {"ours": [lock], "theirs": []}
    assert bob.told("/verify", {}) == {"ours": [], "theirs": [lock]}
    admin, unlock = User(api, path, "admin"), f"/{lock['id']}/unlock"
    for user, force in ((bob, False), (bob, True), (admin, False)):
        words = user.told(unlock, {"force": force}, 403)["message"]
        assert (alice.name in words, "--force" in words) == (True, user is admin)
    assert admin.told(unlock, {"force": True}) == {"lock": lock}
    assert f"no lock '{lock['id']}'" in alice.told(unlock, {}, 404)["message"]
    bob.told(f"/{bob.lock('art/ä.psd')['id']}/unlock", {"force": True})
    pages = client.audit.pages(path, kinds=["change"])
    records = [r for page in pages for r in page.records if r.action.startswith("lfs_")]
    assert [(r.user, r.action, r.subject, r.detail) for r in records] == [
        (alice.name, "lfs_lock", alice.name, "art/ä.psd"),
        (admin.name, "lfs_unlock", alice.name, "art/ä.psd"),
        (bob.name, "lfs_lock", bob.name, "art/ä.psd"),
        (bob.name, "lfs_unlock", bob.name, "art/ä.psd"),
    ]


def test_a_reader_lists_locks_in_pages_and_changes_none(api, client, path, users):
    a, b, c = (users[0].lock(name) for name in "abc")
    reader = User(api, path, "read")
    assert reader.told("?limit=2&refspec=refs/heads/x") == {"locks": [a, b], "next_cursor": "c"}
    assert reader.told("?limit=2&cursor=c") == {"locks": [c]}
    assert users[1].told("/verify", {"cursor": "b", "limit": 1})["theirs"] == [b]
    assert reader.told("?path=b") == reader.told(f"?id={b['id']}") == {"locks": [b]}
    assert reader.told(f"?path=a&id={b['id']}") == reader.told("?path=%ff%00") == {"locks": []}
    assert [lock.path for lock in client.lfs.locks(path, page_size=2)] == ["a", "b", "c"]
    for below in ("", "/verify", f"/{a['id']}/unlock"):
        assert reader.locks(below, {"path": "d", "force": True}).status == 403
    outsider, neighbour = User(api, path, ""), User(api, f"{path}-other")
    assert outsider.locks().status == 404
    access.create(api, neighbour.path)
    assert neighbour.locks(f"/{a['id']}/unlock", {}).status == 404


def test_bad_paths_and_too_many_locks_are_refused_with_the_cause(users, monkeypatch):
    alice = users[0]
    for bad in ("", "/a", "a/", "a//b", "../a", "a/./b", "a\nb", "a\0"):
        status, text = message(alice.locks("", {"path": bad}))
        assert (status, "is not a valid file path" in text) == (400, True)
    for bad in ("art\\cover.psd", "C:/art/cover.psd"):
        status, text = message(alice.locks("", {"path": bad}))
        assert (status, "a backslash or a drive" in text) == (400, True)
    assert "1024 bytes" in message(alice.locks("", {"path": "ä" * 513}))[1]
    assert alice.locks("", {"path": 1}).status == alice.locks("?limit=x").status == 400
    monkeypatch.setattr(locks, "LOCKS_MAX", 1)
    alice.lock("ä" * 512)
    assert "1 locks, which is the limit" in message(alice.locks("", {"path": "b"}))[1]


def test_before_the_first_push_there_are_no_locks_and_none_can_be_made(api, path):
    alice = User(api, path)
    assert alice.told("/verify", {}) == {"ours": [], "theirs": []}
    assert alice.locks("", {"path": "a"}).status == 404


def test_locks_survive_rename_undelete_and_removal_of_their_owner(api, client, path, users):
    alice = users[0]
    alice.lock("a")
    client.repositories.fork(path, f"{path}-fork")
    assert list(client.lfs.locks(f"{path}-fork")) == []
    moved, repository_id = f"{path}-moved", client.repositories.get(path).repository_id
    access.rename(api, path, moved)
    access.delete(api, moved)
    access.undelete(api, repository_id)
    alice.path = moved
    alice.lock("b")
    client.users.remove(alice.name)
    with pytest.raises(ApiError, match=f"'a' is locked by {alice.name}"):
        client.lfs.unlock(moved, "a")
    assert client.lfs.unlock(moved, "a", force=True).owner == alice.name
    assert [lock.path for lock in client.lfs.locks(moved)] == ["b"]
    access.delete(api, moved)
    client.repositories.purge(repository_id)
    state = api.under_test.edge.replica.states.reader(1)
    assert state.read(lambda connection: locks_from(connection, repository_id)) == []


def test_other_users_cannot_change_a_locked_file_by_push_or_api(endpoint, path, users, work):
    alice, bob = users
    first = work.commit("first", {"art/cover.psd": "1"})
    work.git("push", alice.url, "main")
    alice.lock("art/cover.psd")
    work.commit("the owner's", {"art/cover.psd": "2"})
    work.git("push", alice.url, "main:refs/heads/art")
    work.git("reset", "--hard", first)
    free = work.commit("free", {"text": "1"})
    work.commit("locked", {"art/cover.psd": "3"})
    reason = f"changes locked files: 'art/cover.psd' by {alice.name}"
    pushed = work.git("push", bob.url, "main:refs/heads/no", f"{free}:main", check=False)
    assert f"main -> no ({reason}" in pushed.stderr
    with quorepo.Client(endpoint, token=bob.token) as client:
        assert client.refs.get(path, "refs/heads/main").oid == free
        assert not client.refs.exists(path, "refs/heads/no")
        removal = [FileAction("delete", "art/cover.psd")]
        with pytest.raises(ApiError, match=reason):
            client.operations.commit_files(path, "main", removal, message="m", author=ADA)
        with pytest.raises(ApiError, match=reason):
            client.operations.cherry_pick(path, "main", "art", committer=ADA)
        client.operations.create_branch(path, "copy", "art")
        client.operations.merge(path, "main", "art", author=ADA)
        alice.told(f"/{alice.told()['locks'][0]['id']}/unlock", {})
        client.operations.commit_files(path, "main", removal, message="m", author=ADA)


def test_no_merge_or_forced_push_of_another_user_undoes_a_locked_file(api, path, users, work):
    alice, bob = users

    def refusal(user, refspec):
        pushed = work.git("push", user.url, refspec, check=False)
        return pushed.stderr if pushed.returncode else ""

    first = work.commit("first", {"a.psd": "1"})
    assert refusal(alice, "main") == ""
    alice.lock("a.psd")
    work.commit("the owner's", {"a.psd": "2"})
    assert refusal(alice, "main") == ""
    work.git("switch", "--create", "bobs", first)
    free = work.commit("free", {"text": "1"})
    assert refusal(bob, "bobs") == ""
    work.git("merge", "--strategy=ours", "--no-edit", "main")
    assert f"changes locked files: 'a.psd' by {alice.name}" in refusal(bob, "bobs:main")
    for earlier in (first, free):
        assert "discards changes of locked files: 'a.psd'" in refusal(bob, f"+{earlier}:main")
    work.git("reset", "--hard", free)
    work.git("merge", "--no-edit", "main")
    assert refusal(bob, "bobs") == refusal(bob, "bobs:main") == ""
    assert refusal(User(api, path, "admin"), f"+{first}:main") == ""
    assert refusal(bob, "bobs:main") == ""


def test_lfs_listing_of_a_fork_shows_the_sources_files_only_to_a_global_admin(
    api, client, endpoint, path
):
    Lfs(api.under_test.address, path).upload(b"deleted in the source")
    client.repositories.fork(path, fork := f"{path}-fork")
    owner = User(api, fork, "admin")
    owner.upload(b"own")
    with quorepo.Client(endpoint, token=owner.token) as theirs:
        assert [file.size for file in theirs.lfs.files(fork)] == [3]
    assert len(list(client.lfs.files(fork))) == 2
