"""What the core tells the edge of an error: may the same be tried again?"""

from typing import Any

import grpc
import pytest
from support.core_parts import core_service

from quorepo.cluster.node_phase import NodePhase
from quorepo.internal.v1 import core_pb2
from quorepo.storage.errors import NotFound, QuorepoError, Rejected, Unavailable


class Failing:
    """A driver whose copies end with `error`; and the packs that it would copy."""

    def __init__(self, error: QuorepoError) -> None:
        self._error = error

    async def adopt(self, header: Any) -> None: ...

    async def replicate_pack(self, *_: Any) -> None:
        raise self._error


class Context:
    async def abort(self, code: grpc.StatusCode, details: str, metadata=()) -> None:
        raise AssertionError(code, details)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (Unavailable("no leader is known"), grpc.StatusCode.UNAVAILABLE),
        (NotFound("no such pack"), grpc.StatusCode.FAILED_PRECONDITION),
        (Rejected("a replica refuses it"), grpc.StatusCode.FAILED_PRECONDITION),
    ],
)
async def test_failed_pack_replication_gets_a_status_code_that_says_whether_to_retry(
    error: QuorepoError, code: grpc.StatusCode
) -> None:
    """`repo optimize` failed when a leader died meanwhile."""
    failing = Failing(error)
    service = core_service(uploads=failing, packs=failing)
    context: Any = Context()
    with pytest.raises(AssertionError, match=str(code)):
        await service.ReplicatePack(core_pb2.ReplicatePackRequest(group=1), context)


@pytest.mark.parametrize(
    ("phase", "cause"),
    [(NodePhase.REMOVED, "was removed"), (NodePhase.WRONG_DISK, "refuses its disk")],
)
async def test_read_on_a_node_that_is_out_of_the_cluster_fails_with_that_cause(
    phase: str, cause: str
) -> None:
    service = core_service(lambda: core_pb2.CoreStatus(phase=phase))
    context: Any = Context()
    with pytest.raises(AssertionError, match=cause):
        await service.ReadIndex(core_pb2.CoreReadIndexRequest(groups=[1], timeout_ms=5), context)
