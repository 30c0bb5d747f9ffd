"""Feeds an upload's messages to gRPC, and records any exception from reading the caller's data.

Inside gRPC such an error would look like a network error, and the call would be retried.
"""

from collections.abc import Iterable, Iterator

from google.protobuf.message import Message


class SentMessages:
    """Iterates over the gRPC messages of one upload attempt.

    If producing a message raises an error, the stream ends and `failure` holds the error. The node
    does not act on such a stream, because it lacks the last message, which carries the digest.
    """

    def __init__(self, messages: Iterable[Message]) -> None:
        self._messages = messages
        self.failure: Exception | None = None

    def __iter__(self) -> Iterator[Message]:
        try:
            yield from self._messages
        except Exception as error:  # noqa: BLE001  raised to the caller in `Transport.upload`
            # Without its digest the node does not act upon the stream.
            self.failure = error
