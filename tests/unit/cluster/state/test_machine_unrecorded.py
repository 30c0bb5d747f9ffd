"""What users and jobs repeat without end leaves no permanent row, once all nodes agree on that."""

import pytest
from support.state.state_log import Machine, result_of

from quorepo.internal.v1 import log_pb2
from quorepo.internal.v1.access_pb2 import ChangeAccess


def grant(role="read", **more):
    return ChangeAccess(set_grant={"subject": "@dev", "scope": "team/", "role": role, **more})


def sign_out(expires_ms):
    name = f"{expires_ms:020}/cookie"
    return ChangeAccess(set_policy={"kind": "sign-out", "scope": "/", "name": name, "record": b"1"})


def rows(machine):
    query = "SELECT (SELECT count(*) FROM access_history) + (SELECT count(*) FROM policies)"
    return machine.connection.execute(query).fetchone()[0]


@pytest.mark.parametrize("change", [lambda _: grant(), sign_out], ids=["equal grant", "sign-out"])
@pytest.mark.parametrize(("level", "growth"), [(17, 6), (18, 0)])
def test_repeated_identical_changes_add_no_history_rows_from_level_18(change, level, growth):
    with Machine(0) as machine:
        machine.apply(log_pb2.RaiseLevel(level=level))
        machine.apply(change(machine.log.now_ms))
        before = rows(machine)
        for _ in range(3):
            result = result_of(machine.apply(change(machine.log.now_ms), token_id=b"t" * 8))
            assert result.access.is_unrecorded == (level == 18)
        assert rows(machine) - before == growth


def test_grant_is_recorded_only_if_its_role_or_creator_flag_changes():
    with Machine(0) as machine:
        machine.apply(log_pb2.RaiseLevel(level=18))
        creators = grant("admin", of_creator=True)
        changes = grant(), grant("admin"), creators, creators, grant("admin"), grant("admin")
        unrecorded = [result_of(machine.apply(change)).access.is_unrecorded for change in changes]
        assert unrecorded == [False, False, False, True, False, True]
