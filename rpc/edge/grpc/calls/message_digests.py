"""Computes a digest of a call's request messages, to recognize retries, ignoring the fields that a
retry may change.
"""

import copy
from typing import Any

from quorepo.rpc.edge.request.request_digest import chained, joined

# These say whether and how the caller wants to proceed, not what is changed.
_CONFIRMATIONS = ("confirm_cluster", "dry_run", "expected_plan", "forks_after")
# In these, `path` names the repository that stores the result, as `repository` does in others.
_BY_PATH = tuple(f"{verb}RepositoryRequest" for verb in ("Expire", "Optimize", "Prune", "Update"))


class MessageDigests:
    """A running hash of one API call's request messages, which distinguishes a retry from a
    different request with the same request id.
    """

    def __init__(self, action: str, *, is_stream: bool) -> None:
        self._action = action.encode()
        self._is_stream = is_stream
        self._exact = self._head = self._whole = b""
        self._content_bytes = 0

    def add(self, message: Any) -> bytes:
        """Adds the call's next message, and returns the digest so far."""
        # So that nobody can test guessed passwords against a stored digest.
        message = _without(message, "authorization")
        self._exact = chained(self._exact, self._action, _encoded(message))

        if self._head:
            self._whole = chained(self._whole, *self._without_content(message))
        elif (essence := _without_retry_fields(message)) is message:
            self._head = self._whole = self._exact
        else:
            self._head = self._whole = _digest(essence)

        is_complete = not self._is_stream or bool(getattr(message, "sha256", b""))
        return joined(self._exact, self._head, self._whole if is_complete else b"")

    def _without_content(self, message: Any) -> list[bytes]:
        """Returns a later message without its content, which the stream's `sha256` stands for."""
        pieces = []
        for field, value in message.ListFields():
            if field.name != "chunk":
                pieces.append(b"%d at %d" % (field.number, self._content_bytes))

            if field.name in ("chunk", "patch"):
                self._content_bytes += len(value)
            elif field.name == "action":
                self._content_bytes += len(value.content)
                pieces.append(_encoded(_without(value, "content")))
            else:
                pieces.append(_encoded(message))
        return pieces


def ref_update_digest(call_digest: bytes, update: Any) -> bytes:
    """Hashes one ref transaction of a request, so that a retry of it is recognized whether it is
    sent alone or in any batch.
    """
    own = _digest(_without_retry_fields(update))
    return joined(call_digest, own, own)


def _without_retry_fields(message: Any) -> Any:
    """Returns a call's first message without the fields that a retry may change."""
    fields = message.DESCRIPTOR.fields_by_name
    message = _without(message, *_CONFIRMATIONS)
    if "confirm_cluster" in fields:  # elsewhere `force` changes the result
        message = _without(message, "force")

    # After a rename, a retry may use the new path. A batch's item may get its id from the node.
    if "repository" in fields:
        message = _without(message, "repository", "request_id")
    elif message.DESCRIPTOR.name in _BY_PATH and not _changes_access(message):
        message = _without(message, "path")
    elif getattr(getattr(message, "header", None), "repository", ""):
        return _without_retry_fields(message.header)

    # A client that is started again reads its clock again, and generates another token.
    for role in ("author", "committer", "tagger"):
        if role in fields and getattr(message, role).HasField("time"):
            message = copy.copy(message)
            getattr(message, role).ClearField("time")
    if getattr(getattr(message, "token", None), "sha256", b""):
        message = copy.copy(message)
        message.token.ClearField("sha256")
    return message


def _changes_access(message: Any) -> bool:
    """Returns whether the directory stores the result. All repositories share its request ids, so
    only the path tells a retry from the same change of another repository."""
    return "past_open" in message.DESCRIPTOR.fields_by_name and message.HasField("past_open")


def _without(message: Any, *names: str) -> Any:
    """Returns a copy without these fields, or the message itself if it has none of them."""
    fields = message.DESCRIPTOR.fields_by_name
    if present := [name for name in names if name in fields and getattr(message, name)]:
        message = copy.copy(message)
        for name in present:
            message.ClearField(name)
    return message


def _digest(message: Any) -> bytes:
    return chained(b"", message.DESCRIPTOR.full_name.encode(), _encoded(message))


def _encoded(message: Any) -> bytes:
    return bytes(message.SerializeToString(deterministic=True))
