"""The directory migrates to format 3 with its first change of access, alike on every replica."""

import hashlib
import json

import pytest
from support.state.state_log import Machine, result_of

from quorepo.cluster.state.machine import access as changes
from quorepo.cluster.state.machine.apply import apply_entries
from quorepo.cluster.state.machine.lookups import access
from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.access_pb2 import ChangeAccess


@pytest.fixture
def directory():
    with Machine(0) as machine:
        machine.apply(log_pb2.ReservePath(path="team/app", repository_id="r1", group=1))
        yield machine


def digest(name):
    return hashlib.sha256(name.encode()).digest()


def user(name):
    token = {"user": name, "kind": "token", "digest": digest(name)}
    return ChangeAccess(add_user={"token": token, "role": "read"})


def format_of(machine):
    return machine.connection.execute("PRAGMA user_version").fetchone()[0]


EVERY_KIND = [
    user("ada"),
    user("bob"),
    ChangeAccess(disable_user={"user": "ada", "disabled": True}),
    ChangeAccess(add_credential={"user": "ada", "kind": "key", "digest": digest("key")}),
    ChangeAccess(note_use={"digests": [digest("key")]}),
    ChangeAccess(remove_credential={"user": "ada", "kind": "token", "id": digest("ada")[:8]}),
    ChangeAccess(set_group_member={"group": "@devs", "user": "ada", "is_member": True}),
    ChangeAccess(set_grant={"subject": "@devs", "scope": "r1", "role": "write"}),
    ChangeAccess(set_policy={"kind": "rule", "scope": "r1", "name": "*", "record": b"x"}),
    ChangeAccess(set_policy={"kind": "webhook", "scope": "/", "name": "a", "record": b"x"}),
    ChangeAccess(note_deliveries={"notes": [{"scope": "/", "name": "a", "cursor": b"c"}]}),
    ChangeAccess(set_issuer={"name": "forge", "record": b"x"}),
    ChangeAccess(revoke_issued={"issuer": "forge", "sub": "eve"}),
    ChangeAccess(set_signing_key={"key": b"k"}),
    ChangeAccess(revoke_below={"subject": "bob", "scope": "/"}),
    ChangeAccess(remove_user={"user": "bob"}),
]


def test_state_format_is_not_migrated_until_an_access_change_is_committed(directory):
    directory.apply(log_pb2.RaiseLevel(level=5))
    directory.apply(log_pb2.RenamePath(path="team/app", new_path="team/b", repository_id="r1"))
    before, entry = directory.export(), directory.log.command(user("ada"))
    directory.connection.execute("BEGIN")
    apply_entries(directory.connection, [entry])
    directory.connection.execute("ROLLBACK")  # as a crash does
    assert (format_of(directory), directory.export()) == (2, before)
    directory.apply_entry(entry)
    assert format_of(directory) == 3
    assert access.paths_of(directory.connection, "r1") == ["team/b"]


def test_access_changes_in_one_batch_give_the_same_state_and_all_tables_are_exported(directory):
    kinds = {change.WhichOneof("kind") for change in EVERY_KIND}
    assert kinds == {field.name for field in ChangeAccess.DESCRIPTOR.oneofs_by_name["kind"].fields}
    tables = "SELECT name FROM sqlite_schema WHERE type = 'table'"
    old = set(directory.connection.execute(tables))
    for change in EVERY_KIND:
        assert result_of(directory.apply(change)).HasField("access"), change
    directory.apply(log_pb2.ReleasePath(path="team/app", repository_id="r1"))  # ends a grant
    with Machine(0) as other:
        other.connection.execute("BEGIN")
        apply_entries(other.connection, directory.log.entries)
        other.connection.execute("COMMIT")
        assert other.export() == directory.export()
    exported = {(json.loads(line)[0],) for line in directory.export().splitlines()}
    assert set(directory.connection.execute(tables)) - old <= exported


def test_a_grant_for_a_deleted_repository_or_missing_user_is_rejected(directory):
    directory.apply(user("ada"))
    directory.apply(log_pb2.ReleasePath(path="team/app", repository_id="r1"))
    for subject, scope in (("ada", "r1"), ("bob", "/")):
        late = ChangeAccess(set_grant={"subject": subject, "scope": scope, "role": "admin"})
        assert directory.rejection(late) == log_pb2.REJECTION_REASON_ACCESS_NOT_FOUND


def test_cost_of_token_group_and_grant_lookups_does_not_grow_with_the_number_of_users(directory):
    connection = directory.connection

    def steps():
        counted = []
        connection.set_progress_handler(lambda: counted.append(1), 1)
        assert access.usable_credentials(connection, "token", digest("u1"))
        assert access.groups_of(connection, "u1")
        assert access.grants_on(connection, ("u1", "@anyone"), ("r1", "team/", "/"))
        connection.set_progress_handler(None, 1)
        return len(counted)

    def add(numbers):
        for number in numbers:
            directory.apply(user(f"u{number}"))
            member = {"group": "@devs", "user": f"u{number}", "is_member": True}
            directory.apply(ChangeAccess(set_group_member=member))

    add(range(10))
    few = steps()
    add(range(10, 1000))
    assert steps() <= few + 10


def test_removing_a_token_keeps_the_users_openpgp_keys_without_checksumming_their_rows(
    directory, monkeypatch
):
    directory.apply(user("ada"))
    for name in "ab":
        key = {"user": "ada", "kind": "openpgp", "digest": digest(name), "key_ids": [name]}
        directory.apply(ChangeAccess(add_credential={**key, "certificate": b"x"}))
    checked = []
    monkeypatch.setattr(changes, "check_rows", lambda _, *rows: checked.append(rows))

    def remove(kind, name):
        removal = {"user": "ada", "kind": kind, "id": digest(name)[:8]}
        assert not directory.rejection(ChangeAccess(remove_credential=removal))
        query = "SELECT count(*) FROM policies WHERE kind GLOB 'openpgp*'"
        return directory.connection.execute(query).fetchone()[0]

    assert remove("token", "ada") == 4
    assert [rows for rows in checked if rows[0] == "credentials" or "openpgp key" in rows] == []
    assert remove("openpgp", "a") == 2
