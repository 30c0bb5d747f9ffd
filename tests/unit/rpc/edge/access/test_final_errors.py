"""The error that a failed retry reports when its node is unavailable or damaged."""

from unittest.mock import AsyncMock, Mock

import pytest

from quorepo.rpc.edge.access.retries import Retries
from quorepo.rpc.edge.request.rights import Identity
from quorepo.rpc.request_ids import new_request_uuid
from quorepo.storage.errors import DamagedState, OutcomeUnknown, RepositoryNotFound, Unavailable

OPERATOR = Identity("admin")
TENANT = Identity("ann", "none", "ann", is_replicated=True)


async def final_error(error, identity, *, stored):
    """`stored` is the list of the request's stored results, or the error of looking for them."""
    reads = AsyncMock()
    reads.states.lookup.return_value = False  # log time was never set back
    reads.results.applied.side_effect = [stored]

    retries = Retries(Mock(), reads, Mock())
    return await retries.final_error(error, identity, str(new_request_uuid()), may_be_retry=True)


@pytest.mark.parametrize(("actor", "expected"), [("ann", OutcomeUnknown), ("bob", Unavailable)])
async def test_unavailable_becomes_outcome_unknown_only_if_the_same_caller_has_a_stored_result(
    actor, expected
):
    refusal = Unavailable("no leader; nothing was changed")
    error = await final_error(refusal, TENANT, stored=[Mock(actor=actor)])

    assert type(error) is expected
    assert ("nothing was changed" in error.message) == (expected is Unavailable)


@pytest.mark.parametrize(
    ("identity", "failure", "expected"),
    [
        (TENANT, Unavailable("no state"), Unavailable),
        (OPERATOR, Unavailable("no state"), RepositoryNotFound),
        (OPERATOR, DamagedState("a wrong checksum"), DamagedState),
    ],
)
async def test_failed_lookup_of_an_earlier_attempt_is_reported_to_a_tenant_instead_of_not_found(
    identity, failure, expected
):
    error = await final_error(RepositoryNotFound("app"), identity, stored=failure)
    assert type(error) is expected
