"""RepositoryService of quorepo.v1: the calls that concern a whole repository.

The handlers are in the other `repository_*` modules, by job: creation, queries, updates, deletion,
maintenance, fsck and downloads.
"""

from quorepo.rpc.common.methods import described
from quorepo.v1 import repository_pb2, repository_pb2_grpc


class RepositoryService(repository_pb2_grpc.RepositoryServiceServicer):
    """The gRPC service for whole repositories, which delegates each call to the one object, among
    those given to its constructor, that has a method of that name.

    With `reads_only`, as in a front, the calls that change something answer UNIMPLEMENTED.
    """

    def __init__(self, *parts: object, reads_only: bool = False) -> None:
        for call in repository_pb2.DESCRIPTOR.services_by_name["RepositoryService"].methods:
            if reads_only and described(call).changes:
                continue
            handlers = [getattr(part, call.name) for part in parts if hasattr(part, call.name)]
            assert len(handlers) == 1, f"{call.name} has {len(handlers)} handlers"
            setattr(self, call.name, handlers[0])
