"""The file of users while a node runs: changes, mistakes, and users that cannot be shut out."""

import pytest
from support.access import add_user, create, reading
from support.edge import TOKEN

from quorepo.rpc.edge.access.users_file import FileUsers, TokenDigest
from quorepo.rpc.edge.health import node_reports
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.v1 import user_pb2

OTHER = "the-token-of-another-user"


class File:
    def __init__(self, api):
        self._server = api.under_test
        self._watch = self._server.edge.base.users_file
        self.path = self._server.edge.config.auth.tokens_file

    def write(self, text, checks=2):
        self.path.touch()
        self.path.chmod(0o600)
        self.path.write_text(f'admin = "{TOKEN}"\n{text}\n')
        self.check(checks)

    def check(self, times=2):
        for _ in range(times):
            self._server.do(self._watch.refresh())

    def unusable(self):
        return self._server.edge.base.metrics.registry.get_sample_value(
            "quorepo_users_file_unusable"
        )


@pytest.fixture
def file(api, team):
    create(api, team)
    file = File(api)
    file.write(f'other = "{OTHER}"')
    return file


def test_users_file_change_is_applied_once_the_file_stops_changing(api, team, file):
    file.write("", checks=1)
    assert reading(api, team, OTHER) == "OK"
    file.check(1)
    assert reading(api, team, OTHER) == "UNAUTHENTICATED"


@pytest.mark.parametrize(
    "spoil",
    [
        lambda path: path.write_text(f"other = {OTHER}"),
        lambda path: path.write_text("deep = " + "[" * 5000),
        lambda path: path.write_text(""),
        lambda path: path.chmod(0o644),
        lambda path: path.unlink(),
    ],
    ids=["no TOML", "nested", "empty", "public", "gone"],
)
def test_unusable_users_file_keeps_the_previous_users(api, team, file, spoil, caplog):
    spoil(file.path)
    file.check(4)
    assert (file.unusable(), reading(api, team, OTHER)) == (1, "OK")
    [line] = [record for record in caplog.records if "is not usable" in record.message]
    assert OTHER not in str(vars(line))
    file.write(f'other = "{OTHER}"')
    assert file.unusable() == 0


def test_users_file_digest_ignores_order_and_notation_but_not_content():
    users = FileUsers({"a": TOKEN, "b": OTHER})
    assert FileUsers({"b": TokenDigest.of(OTHER), "a": TOKEN}).digest == users.digest
    others = [
        FileUsers({"a": OTHER, "b": TOKEN}),
        FileUsers({"a": TOKEN, "b": TokenDigest.of(OTHER, "read")}),
        FileUsers({"a": TOKEN, "b": OTHER}, {b"key": Identity("b")}),
    ]
    assert users.digest not in [other.digest for other in others]


@pytest.mark.parametrize("name", ["DisableUser", "RemoveUser"])
def test_user_in_the_users_file_cannot_be_disabled_or_removed_by_the_api(
    api, team, file, name, monkeypatch
):
    monkeypatch.setattr(node_reports, "_EDIT_KNOWN_S", 0)
    user, method = add_user(api, "read"), getattr(api.users, name)
    kind = getattr(user_pb2, f"{name}Request")
    assert "still lets 'other' in on n1" in api.refused(method, kind(user="other")).text
    request = kind(user=user.user, request_id=str(new_request_uuid()))
    file.write(f'{user.user} = "{OTHER}"')
    assert api.refused(method, request).code == "FAILED_PRECONDITION"
    assert reading(api, team, user.token) == "OK"
    api.call(api.users.DisableUser, user_pb2.DisableUserRequest(user=user.user, enable=True))
    file.write("")
    api.call(method, request)
    assert reading(api, team, user.token) == "UNAUTHENTICATED"
    file.write(f'{user.user} = "{OTHER}"')
    api.call(method, request)  # a repeat must not claim that nothing happened
