"""`client.tags`: annotated tags. `client.refs` lists tags and `client.operations` makes them."""

from quorepo.rpc.client import codecs, content_codecs
from quorepo.rpc.client.asynchronous.calls import Calls
from quorepo.rpc.client.content_types import SignedBytes, Tag
from quorepo.rpc.client.literals import Consistency
from quorepo.v1 import commit_pb2 as pb


class Tags:
    """The client's methods for reading annotated tags.

    They call CommitService. All raise `quorepo.errors.ApiError`.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def get(
        self, repository: str, tag: str | bytes, *, consistency: Consistency | None = None
    ) -> Tag:
        """Returns an annotated tag by its name or its object id.

        Raises:
            NotFound
            InvalidArgument: it is a lightweight tag, or no tag.
        """
        request = pb.GetTagRequest(repository=repository, tag=codecs.to_bytes(tag))
        answer: pb.GetTagResponse = await self._calls.unary(request, consistency=consistency)
        return content_codecs.tag(answer.tag)

    async def signed_bytes(
        self, repository: str, tag: str | bytes, *, consistency: Consistency | None = None
    ) -> SignedBytes:
        """Returns a tag's signature and the bytes that it signs, without verifying them.

        Raises:
            NotFound, LimitExceeded
            InvalidArgument: it is a lightweight tag, or no tag.
        """
        request = pb.GetSignedBytesRequest(repository=repository, tag=codecs.to_bytes(tag))
        answer: pb.GetSignedBytesResponse = await self._calls.unary(
            request, consistency=consistency
        )
        return SignedBytes(answer.oid, answer.payload, answer.signature)
