"""Finds the grants, rules and locks that already name a new user or group."""

from functools import partial

from quorepo.cluster.state.lookups.access_changes import possible_removals
from quorepo.cluster.state.machine.lookups import access
from quorepo.cluster.state.machine.lookups.locks import lock_counts
from quorepo.rpc.edge.access.rule_fields import named_users
from quorepo.rpc.edge.integrations import Integrations
from quorepo.rpc.edge.reads.directory import Directory
from quorepo.rpc.edge.reads.states import States
from quorepo.storage.errors import Rejected, Unavailable
from quorepo.v1.rule_pb2 import Rule

_NAMED_MAX = 10  # of each kind


async def inherited_by(
    name: str, directory: Directory, integrations: Integrations, states: States
) -> list[str]:
    """Returns a warning for each existing grant, rule or lock that a new user or group member gets
    through `name`, for the admin of `/` who has added it.

    A failure becomes a warning, since an error would lose the new user's token.
    """
    try:
        found = await _inheritance(name, directory, integrations, states)
    except Unavailable as error:
        return [f"the check of what {name!r} inherits failed: {error.message}"]
    return [f"{name!r} inherits {one}" for one in found]


async def refuse_reused_name(
    name: str, directory: Directory, integrations: Integrations, states: States
) -> None:
    """Raises Rejected if a new user would inherit the permissions of a removed user of the same
    name. Raises Unavailable.

    A rule may also name a user who is yet to be added, as in a setup script.
    """
    await states.confirm_directory()
    if not await directory.many_rows(possible_removals, name):
        return
    if directory.rows(access.user, name):  # apply refuses the name, or answers a retry
        return
    if found := await _inheritance(name, directory, integrations, states):
        raise Rejected(
            f"{name!r} may be the name of a removed user, and would inherit {'; '.join(found)}",
            unchanged=True,
            next_step="choose another name, or hand these rights over with --inherit (inherit in "
            "the API)",
        )


async def _inheritance(
    name: str, directory: Directory, integrations: Integrations, states: States
) -> list[str]:
    """Describes each kind of right that a name has. A group is new only with its first member."""
    found: dict[str, list[str]] = {}
    if name.startswith("@"):  # a user's grants end with the user
        first_members = directory.rows(access.users, name, "", 2)
        if len(first_members) > 1:
            return []
        lookup = access.grants_below
        grants = await directory.many_rows(lookup, "/", name, ("", ""), _NAMED_MAX + 1)
        found["grants"] = [f"{grant.role} on {path!r}" for grant, path in grants]

    found["the right to push under rules"] = [
        f"{row.name!r} on {path!r}"
        for path, row in await integrations.rules_naming({name})
        if name in named_users(Rule.FromString(row.record))
    ]

    locks = await states.in_every_group(partial(lock_counts, owners={name}))
    found["LFS locks"] = [
        f"{count} in {path!r}"
        for repository_id, _, count in locks
        for path in directory.rows(access.paths_of, repository_id)
    ]

    described = []
    for kind, items in found.items():
        if items:
            more = " and more" if len(items) > _NAMED_MAX else ""
            described.append(f"{kind}: {', '.join(items[:_NAMED_MAX])}{more}")
    return described
