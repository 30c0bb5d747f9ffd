"""RepositoryService of quorepo.v1: the calls that concern a whole repository.

The handlers are in the other `repository_*` modules, by job: creation, queries, updates, deletion,
maintenance, fsck and downloads.
"""

from __future__ import annotations

from quorepo.v1 import repository_pb2, repository_pb2_grpc


class RepositoryService(repository_pb2_grpc.RepositoryServiceServicer):
    """Serves each call with the method of the same name, which exactly one of `parts` must have."""

    def __init__(self, *parts: object) -> None:
        for call in repository_pb2.DESCRIPTOR.services_by_name["RepositoryService"].methods:
            handlers = [getattr(part, call.name) for part in parts if hasattr(part, call.name)]
            assert len(handlers) == 1, f"{call.name} has {len(handlers)} handlers"
            setattr(self, call.name, handlers[0])
