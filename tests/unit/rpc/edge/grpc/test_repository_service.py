"""RepositoryService refuses to start without a handler that its process needs."""

from types import SimpleNamespace

import pytest

from quorepo.rpc.common.methods import described
from quorepo.rpc.edge.grpc.services.repositories.repository_service import RepositoryService
from quorepo.v1 import repository_pb2

CALLS = repository_pb2.DESCRIPTOR.services_by_name["RepositoryService"].methods
READS = {call.name: object() for call in CALLS if not described(call).changes}


def test_only_a_front_may_lack_the_handlers_of_writes():
    service = RepositoryService(SimpleNamespace(**READS), reads_only=True)
    assert service.FsckRepository is READS["FsckRepository"]

    with pytest.raises(AssertionError, match="CreateRepository has 0 handlers"):
        RepositoryService(SimpleNamespace(**READS))


def test_a_front_may_not_lack_the_handler_of_a_read():
    reads = SimpleNamespace(**READS)
    del reads.FsckRepository

    with pytest.raises(AssertionError, match="FsckRepository has 0 handlers"):
        RepositoryService(reads, reads_only=True)
