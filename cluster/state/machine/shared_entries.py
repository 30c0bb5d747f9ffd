"""Shared entries: several transactions of one repository in one log entry, with one pack.

Owns how such a command is put together and taken apart. apply.py applies each member as if it had
an entry of its own; see cluster/state/DESIGN.md, "Shared entries".

Pure: no clock, no randomness, no environment, no I/O.
"""

from collections.abc import Sequence

from quorepo.internal.v1 import log_pb2

# Trimming and the readers of the history handle all rows of an entry in one step.
MEMBERS_MAX = 256


def share_entry(
    members: Sequence[tuple[log_pb2.Command, bool]], packs: Sequence[log_pb2.PackAddition] = ()
) -> log_pb2.Command:
    """Combines several transactions of one repository into one log command, a shared entry.

    Each member comes with a flag that says whether `packs` hold its objects.
    """
    first = members[0][0]
    command = log_pb2.Command(version=first.version, request_id=first.request_id)
    command.asked_as = first.asked_as
    shared = command.shared_entry
    shared.repository_id = first.transaction.repository_id
    for member, in_packs in members:
        shared.members.add(command=member, in_packs=in_packs)
    shared.packs_added.extend(packs)
    return command


def commands_in(command: log_pb2.Command) -> list[log_pb2.Command]:
    """Returns the commands that a combined (shared) entry contains, or else just `command`."""
    if command.HasField("shared_entry"):
        return [member.command for member in command.shared_entry.members]
    return [command]


def results_in(result: log_pb2.Result) -> list[log_pb2.Result]:
    """Returns the results for the commands of a combined (shared) entry, or else just `result`."""
    return list(result.shared_entry.results) if result.HasField("shared_entry") else [result]


def pushed_packs(command: log_pb2.Command) -> list[log_pb2.PackAddition]:
    """Returns the packs that the transactions of a command may add to its repository."""
    own = [pack for one in commands_in(command) for pack in one.transaction.packs_added]
    return [*command.shared_entry.packs_added, *own]


def sharing_problem(shared: log_pb2.SharedEntry) -> str | None:
    """Returns why these transactions can never be combined in one log entry, or None."""
    if not 0 < len(shared.members) <= MEMBERS_MAX:
        return f"shared entry has {len(shared.members)} members, not 1 to {MEMBERS_MAX}"
    verified_under: dict[tuple[int, int], None] = {}
    for member in shared.members:
        transaction = member.command.transaction
        if not member.command.HasField("transaction"):
            return "a member of a shared entry is no transaction"
        if transaction.repository_id != shared.repository_id:
            return "a member of a shared entry is for another repository"
        if member.in_packs:
            # The shared packs may be added although this member is refused. They must then refer
            # to nothing that the repository lacks (cluster/DESIGN.md, invariant 6).
            if transaction.packs_added:
                return "a member has objects in the shared packs, and packs of its own"
            verified_under[transaction.prune_epoch, transaction.object_format] = None
    if len(verified_under) > 1:
        return "the shared packs hold objects of several prune epochs or object formats"
    if bool(verified_under) != bool(shared.packs_added):
        return "a shared entry has packs without a member in them, or the reverse"
    return None
