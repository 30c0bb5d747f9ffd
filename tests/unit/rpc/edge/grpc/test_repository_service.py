"""RepositoryService refuses to start without a handler that its process needs."""

from types import SimpleNamespace

import pytest

from quorepo.rpc.common.methods import described
from quorepo.rpc.edge.grpc.services.repositories.repository_service import RepositoryService
from quorepo.v1 import repository_pb2

CALLS = repository_pb2.DESCRIPTOR.services_by_name["RepositoryService"].methods
READS = {call.name: object() for call in CALLS if not described(call).changes}


def test_only_a_read_only_service_may_lack_write_handlers():
    service = RepositoryService(SimpleNamespace(**READS), reads_only=True)
    assert service.FsckRepository is READS["FsckRepository"]

    with pytest.raises(AssertionError, match="CreateRepository has 0 handlers"):
        RepositoryService(SimpleNamespace(**READS))


def test_read_only_service_must_have_every_read_handler():
    reads = SimpleNamespace(**READS)
    del reads.FsckRepository

    with pytest.raises(AssertionError, match="FsckRepository has 0 handlers"):
        RepositoryService(reads, reads_only=True)
