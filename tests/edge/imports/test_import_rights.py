"""Imports under grants: which callers see and cancel them, and what a revocation does to them."""

from unittest.mock import AsyncMock

from support.access import add_user, delete, outcome, revoke, unique
from support.importing import PB, STATES, end_of, exists, hanging

from quorepo.rpc.edge.access import access_changes
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.errors import Unavailable


def importing(api, source, team):
    request = PB.ImportRepositoryRequest(
        path=f"{team}/app", url=source.url("app.git"), request_id=str(new_request_uuid())
    )
    return api.imports.ImportRepository, request


def sees(api, operation, user):
    page = api.call(api.imports.ListOperations, PB.ListOperationsRequest(), user.token)
    is_listed = operation.name in [each.name for each in page.operations]
    for method, request in (
        (api.imports.GetOperation, PB.GetOperationRequest(name=operation.name)),
        (api.imports.WaitOperation, PB.WaitOperationRequest(name=operation.name, timeout_s=0.01)),
    ):
        assert outcome(api.call, method, request, user.token) == (
            "OK" if is_listed else "NOT_FOUND"
        )
    return is_listed


def test_running_import_is_hidden_from_other_writers_and_fails_on_grant_revocation(api, source):
    team = unique("team")
    user, colleague, lead = (add_user(api, r, f"{team}/") for r in ("write", "write", "admin"))
    call, (_asked, proceed) = importing(api, source, team), hanging(source)
    try:
        operation = api.call(*call, user.token).operation
        assert [sees(api, operation, who) for who in (user, colleague, lead)] == [True, False, True]
        cancel = PB.CancelOperationRequest(name=operation.name)
        assert api.refused(api.imports.CancelOperation, cancel, colleague.token).code == "NOT_FOUND"
        for other in colleague, lead:
            assert "another caller's request" in api.refused(*call, other.token).text
        revoke(api, user.user, f"{team}/")
    finally:
        proceed.set()
    assert end_of(api, operation).error_reason == "PERMISSION_DENIED"
    assert not exists(api, f"{team}/app")


def test_retried_import_completes_the_missing_grant_for_its_creator(api, source, monkeypatch):
    team = unique("team")
    user, reader = (add_user(api, role, f"{team}/") for role in ("write", "read"))
    outsider, (method, request) = add_user(api, "admin", "else/"), importing(api, source, team)
    with monkeypatch.context() as patch:
        patch.setattr(
            access_changes.AccessChanges, "propose", AsyncMock(side_effect=Unavailable("no leader"))
        )
        operation = end_of(api, api.call(method, request, user.token).operation)
    assert operation.error_reason == "OUTCOME_UNKNOWN"
    assert api.call(method, request, user.token).operation.state == STATES.STATE_DONE
    assert [sees(api, operation, who) for who in (reader, outsider)] == [True, False]
    header = {"path": "else/app", "request_id": request.request_id}
    bundle = iter([PB.CreateRepositoryFromBundleRequest(header=header)])
    refused = api.refused(api.imports.CreateRepositoryFromBundle, bundle, outsider.token)
    assert "another caller's request" in refused.text
    delete(api, request.path, user.token)
