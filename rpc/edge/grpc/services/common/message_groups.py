"""Batches the small messages of a stream, because a send costs more than their content."""

from google.protobuf.message import Message

INLINE_BYTES_MAX = 64 * 1024  # content that goes into a message of a group; more goes in chunks
GROUP_BYTES = 256 * 1024


class Group[MessageT: Message]:
    """Collects small messages until there are enough to send them as one."""

    def __init__(self) -> None:
        self._messages: list[MessageT] = []
        self._bytes = 0

    def __bool__(self) -> bool:
        return bool(self._messages)

    def add(self, message: MessageT) -> bool:
        """Adds a message to the batch, and returns whether the batch is now large enough to
        send.
        """
        self._messages.append(message)
        self._bytes += message.ByteSize()
        return self._bytes >= GROUP_BYTES

    def take(self) -> list[MessageT]:
        """Returns all batched messages, and empties the batch."""
        messages, self._messages, self._bytes = self._messages, [], 0
        return messages
