"""The directory's users: their tokens and keys begin and end without a restart."""

import base64
import subprocess

import pytest
from support.access import add_user, create, mint, outcome, reading, unique
from support.edge import TOKEN
from support.grpc_api import serving_api
from support.ssh import make_key, needs_openssh, with_key
from support.waiting import eventually

from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.core_pb2 import CoreCondition
from quorepo.rpc.common.tokens import new_token, token_digest
from quorepo.rpc.edge.request.origin import Origin
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.errors import Unauthenticated
from quorepo.v1 import user_pb2


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    (folder / "tokens.toml").touch(mode=0o600)
    make_key(folder / "host")
    auth = {"tokens_file": folder / "tokens.toml", "credentials_per_user_max": 3}
    with serving_api(folder / "data", ssh={"host_key_files": [folder / "host"]}, auth=auth) as api:
        create(api, "app")
        yield api


def call(api, method, by=TOKEN, **fields):
    request = getattr(user_pb2, f"{method}Request")(**fields)
    return api.call(getattr(api.users, method), request, by)


def later(api, monkeypatch, seconds):
    clock = api.under_test.edge.base.clock.now_ms
    monkeypatch.setattr(api.under_test.edge.base.clock, "now_ms", lambda: clock() + seconds * 1000)


def test_revoked_token_is_refused_and_the_users_other_tokens_still_work(api):
    first = add_user(api, "read")
    second = call(api, "CreateToken", first.token, user=first.user)
    assert reading(api, "app", first.token) == "OK"
    call(api, "RevokeToken", first.token, user=first.user, id=first.id)
    assert reading(api, "app", first.token) == "UNAUTHENTICATED"
    assert [t.id for t in call(api, "GetUser", second.token, user=first.user).tokens] == [second.id]


def test_disabled_user_can_be_enabled_and_a_removed_users_namesake_inherits_nothing(api):
    user = add_user(api, "read")
    call(api, "SetGroupMember", group="devs", user=user.user)
    call(api, "DisableUser", user=user.user)
    assert reading(api, "app", user.token) == "UNAUTHENTICATED"
    call(api, "DisableUser", user=user.user, enable=True)
    assert reading(api, "app", user.token) == "OK"
    call(api, "RemoveUser", user=user.user)
    outsider = call(api, "AddUser", user=user.user)
    assert reading(api, "app", user.token) == "UNAUTHENTICATED"
    assert reading(api, "app", outsider.token) == "NOT_FOUND"
    assert not call(api, "GetUser", user=user.user).groups


def test_no_token_reaches_the_log_or_the_state(api):
    secret = add_user(api).token.encode()
    assert not any(secret in sent.SerializeToString() for sent in api.under_test.core.commands)
    # In another process: closing a state file here would drop SQLite's locks.
    search = ["grep", "-rqFf", "-", api.under_test.edge.config.node.data_dir]
    assert subprocess.run(search, input=secret, check=False).returncode == 1


def test_retried_add_user_reports_already_applied_instead_of_returning_an_invalid_token(api):
    same = {"user": unique("user"), "request_id": str(new_request_uuid())}
    made = call(api, "AddUser", **same)
    refused = api.refused(api.users.AddUser, user_pb2.AddUserRequest(**same))
    assert (refused.info.reason, made.id in refused.text) == ("APPLIED_BEFORE", True)
    own = new_token()
    same |= {"request_id": str(new_request_uuid()), "token": {"sha256": token_digest(own)}}
    assert call(api, "CreateToken", **same) == call(api, "CreateToken", **same)
    assert len(call(api, "GetUser", own, user=made.user).tokens) == 2


def test_token_expires_and_cannot_create_a_longer_lived_token(api, monkeypatch):
    first = call(api, "AddUser", user=unique("user"), role="ROLE_READ", token={"ttl_s": 600})
    endless = {"user": first.user, "token": {"never_expires": True}}
    own, given = (call(api, "CreateToken", by, **endless) for by in (first.token, TOKEN))
    later(api, monkeypatch, 601)
    outcomes = [reading(api, "app", each.token) for each in (first, own, given)]
    assert outcomes == ["UNAUTHENTICATED", "UNAUTHENTICATED", "OK"]


def test_users_manage_only_their_own_credentials_up_to_the_limit(api):
    user, other = add_user(api, "write"), add_user(api)
    assert outcome(call, api, "CreateToken", user.token, user=other.user) == "PERMISSION_DENIED"
    assert outcome(call, api, "RevokeToken", user.token, user=user.user, id=other.id) == "NOT_FOUND"
    for _ in range(2):
        call(api, "CreateToken", user.token, user=user.user)
    refused = api.refused(api.users.CreateToken, user_pb2.CreateTokenRequest(user=user.user))
    assert "auth.credentials_per_user_max is 3" in refused.text


@needs_openssh
def test_ssh_key_can_push_until_it_is_removed(api, team, work, tmp_path):
    user, key = add_user(api, "write", f"{team}/").user, tmp_path / "key"
    line = make_key(key)
    call(api, "AddKey", user=user, public_key=f"\ufeff{line}\r\n")
    other = add_user(api).user
    assert outcome(call, api, "AddKey", user=other, public_key=line) == "ALREADY_EXISTS"
    url = f"ssh://git@{api.under_test.edge.config.listen.ssh}/{team}/app"
    work.commit("first")
    work.git("push", url, "main", environment=with_key(key))
    shown = subprocess.check_output(["ssh-keygen", "-lf", f"{key}.pub"], text=True).split()[1]
    [listed] = call(api, "GetUser", user=user).keys
    assert (listed.fingerprint, listed.label) == (shown, "someone@laptop")
    call(api, "RemoveKey", user=user, id=shown)
    refused = work.git("ls-remote", url, environment=with_key(key), check=False)
    assert "Permission denied" in refused.stderr


def test_node_without_a_majority_accepts_known_tokens_for_a_limited_time(api, monkeypatch):
    user, directory = add_user(api, "read"), api.under_test.edge.replica.directory

    def outcomes():
        return [reading(api, "app", t, local=True) for t in (TOKEN, user.token, new_token())]

    assert outcomes() == ["OK", "OK", "UNAUTHENTICATED"]
    monkeypatch.setattr(api.under_test.core, "has_leader", False)
    api.under_test.do(directory.confirm())
    assert outcomes() == ["OK", "OK", "UNAVAILABLE"]
    later(api, monkeypatch, 901)
    assert outcomes() == ["OK", "UNAVAILABLE", "UNAVAILABLE"]
    monkeypatch.undo()
    eventually(lambda: outcomes() == ["OK", "OK", "UNAUTHENTICATED"], what="the majority is heard")


def test_basic_auth_picks_the_real_user_although_another_registered_git_as_a_token(api):
    user, other = add_user(api, "read"), add_user(api)
    for text in ("git", ""):
        call(api, "CreateToken", other.token, user=other.user, token={"sha256": token_digest(text)})

    def caller(basic):
        header = "Basic " + base64.b64encode(basic.encode()).decode()
        return api.under_test.do(api.under_test.edge.access.logins.by_header(header)).user

    for token in (user.token, mint(api, "app", user.token)):
        forms = f"git:{token}", f"{token}:", f"{token}:git"
        assert {caller(form) for form in forms} == {user.user}
    with pytest.raises(Unauthenticated):
        caller("git:a-token-of-a-forge")


def test_token_revoked_during_a_partition_cannot_create_a_token_afterwards(api, monkeypatch):
    user, core, edge = add_user(api), api.under_test.core, api.under_test.edge
    removal = {"user": user.user, "kind": "token", "id": bytes.fromhex(user.id)}
    missed = Origin.of_node("admin").command()
    missed.MergeFrom(log_pb2.Command(change_access={"remove_credential": removal}))

    def outwaiting_the_cut(function):
        async def wait(*arguments):
            core.apply(0, missed)
            core.has_leader = True
            return await function(*arguments)

        return wait

    monkeypatch.setattr(core, "has_leader", False)
    api.under_test.do(edge.replica.directory.confirm())
    monkeypatch.setattr(core, "propose", outwaiting_the_cut(core.propose))
    confirm = outwaiting_the_cut(edge.replica.states.confirm_directory)
    monkeypatch.setattr(edge.replica.states, "confirm_directory", confirm)
    assert outcome(call, api, "CreateToken", user.token, user=user.user) == "UNAUTHENTICATED"
    assert not call(api, "GetUser", user=user.user).tokens
    eventually(lambda: not edge.replica.directory.is_cut_off, what="the majority is heard")


def test_at_the_limit_a_new_token_replaces_the_one_that_expired_first(api, monkeypatch):
    user = add_user(api).user
    for ttl_s in (400, 300):
        call(api, "CreateToken", user=user, token={"ttl_s": ttl_s, "label": str(ttl_s)})
    later(api, monkeypatch, 500)
    with monkeypatch.context() as patch:
        patch.setattr(api.under_test.core, "condition", CoreCondition(deletion_pause_s=60))
        assert outcome(call, api, "CreateToken", user=user) != "OK"
    for left in ({"400"}, set()):
        call(api, "CreateToken", user=user)
        tokens = call(api, "GetUser", user=user).tokens
        assert (len(tokens), {one.label for one in tokens} & {"300", "400"}) == (3, left)
    assert outcome(call, api, "CreateToken", user=user) != "OK"
