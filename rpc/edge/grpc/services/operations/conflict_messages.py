"""Converts merge conflicts and resolutions between the API's messages and `storage/operations`."""

from quorepo.storage.errors import InvalidArgument, StaleReference
from quorepo.storage.history.revisions import shown
from quorepo.storage.operations.conflicts import Resolution, Resolved
from quorepo.storage.operations.merging import Conflicts
from quorepo.v1 import errors_pb2, operation_pb2

_CHOICES = {
    operation_pb2.Resolution.CHOICE_CONTENT: "content",
    operation_pb2.Resolution.CHOICE_OURS: "ours",
    operation_pb2.Resolution.CHOICE_THEIRS: "theirs",
    operation_pb2.Resolution.CHOICE_DELETE: "delete",
}


def conflict_message(found: Conflicts, ours: bytes) -> errors_pb2.MergeConflict:
    """Converts conflicts to their message. `ours` is the commit the operation started from."""
    detail = errors_pb2.MergeConflict(
        conflict_count=found.count, commit_oid=found.commit.hex(), our_commit_oid=ours.hex()
    )
    for conflict in found.first:
        ancestor_oid, our_oid, their_oid = ((side or b"").hex() for side in conflict.sides)
        detail.conflicts.add(
            path=conflict.path,
            other_path=conflict.other_path,
            ancestor_oid=ancestor_oid,
            our_oid=our_oid,
            their_oid=their_oid,
            kind=f"KIND_{conflict.kind.name}",
            text=conflict.text,
            no_text=conflict.no_text and f"NO_TEXT_{conflict.no_text.name}",
        )
    return detail


def resolutions_of(
    destination: operation_pb2.Destination, ours: bytes, theirs: bytes
) -> Resolved | None:
    """Returns the resolutions of merge conflicts that a request supplies; None if it has none. They
    must be for `ours` and `theirs`.

    Raises:
        InvalidArgument
        StaleReference: the caller saw the conflicts of other commits.
    """
    if not destination.HasField("resolved"):
        return None
    given = destination.resolved
    if not (given.our_commit_oid and given.their_commit_oid):
        raise InvalidArgument("resolved needs our_commit_oid and their_commit_oid of the conflict")
    for side, seen, now in (
        ("our", given.our_commit_oid, ours),
        ("their", given.their_commit_oid, theirs),
    ):
        if seen.lower() != now.hex():
            raise StaleReference(
                f"{side} side is commit {now.hex()}, but the resolutions are for {seen[:64]!r}",
                unchanged=True,
                next_step="read the conflicts again with MergeCheck, and resolve those",
            )
    return Resolved([_resolution(one) for one in given.resolutions], given.allow_markers)


def _resolution(message: operation_pb2.Resolution) -> Resolution:
    choice, what = _CHOICES.get(message.choice), f"the resolution for {shown(message.path)}"
    if choice is None:
        raise InvalidArgument(f"{what} needs a choice: content, ours, theirs or delete")
    if message.content and choice != "content":
        raise InvalidArgument(f"{what} has content, but its choice is {choice}")
    return Resolution(message.path, choice, message.content)
