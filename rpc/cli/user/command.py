"""`quorepo user`: the cluster's users and their groups."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from quorepo.rpc.cli.access.shared import (
    ROLE,
    emit_change,
    emit_removal,
    emit_rows,
    emit_token,
    note_behind,
    request_id_option,
)
from quorepo.rpc.cli.common.api import api_client, moment
from quorepo.rpc.cli.common.groups import CommandGroup
from quorepo.rpc.cli.common.output import emit, say
from quorepo.rpc.cli.common.shared_options import Settings, common_options
from quorepo.rpc.cli.user.credentials import (
    KEY_COLUMNS,
    TOKEN_COLUMNS,
    about_token,
    credential_document,
    key,
    lifetime,
    token,
    token_options,
)

if TYPE_CHECKING:
    from quorepo.types import Role, User


_COLUMNS = ("name", "role", "disabled", "groups", "create_time")


@click.group("user", cls=CommandGroup)
def command() -> None:
    """Manage users, their tokens and SSH keys, and groups.

    These commands need an admin of /, but users may show themselves and manage their own tokens
    and keys. See docs/access.md.

    \b
    Examples:
      quorepo user add alice
      quorepo user key add alice alice.pub
    """


command.add_command(token)
command.add_command(key)


@command.command("add")
@click.argument("name")
@click.option("--role", type=ROLE, help="Grant this role on all repositories.")
@token_options
@request_id_option
@common_options
def add(
    name: str,
    role: Role | None,
    label: str,
    ttl_s: float | None,
    request_id: str | None,
    settings: Settings,
) -> None:
    """Adds a user, and prints the user's first token once.

    Without --role the user has no grant; see `quorepo access grant`.

    \b
    Examples:
      quorepo user add alice
      quorepo user add backup --role read --ttl never -o json
    """
    with api_client(settings) as client:
        made = client.users.add(
            name, role=role, label=label, request_id=request_id, **lifetime(ttl_s)
        )
    sentence = f"added user {name}; {about_token(made)}"
    if role is None:
        sentence += f"\nnext: quorepo access grant {name} write PATH"
    emit_token({"name": name, "token": made.token}, settings.output, sentence)
    note_behind(made.change)


@command.command("list")
@common_options
def list_(settings: Settings) -> None:
    """Lists users with their roles on /. The users of auth.tokens_file are not listed.

    \b
    Example:
      quorepo user list
    """
    with api_client(settings) as client:
        documents = [_document(user) for user in client.users.list()]
    emit_rows(documents, settings.output, _COLUMNS)


@command.command("show")
@click.argument("name")
@common_options
def show(name: str, settings: Settings) -> None:
    """Shows a user with groups, tokens and SSH keys.

    \b
    Example:
      quorepo user show alice
    """
    with api_client(settings) as client:
        user = client.users.get(name)
    document = _document(user)
    document["tokens"] = [credential_document(found) for found in user.tokens]
    document["keys"] = [credential_document(found) for found in user.keys]

    def tables() -> None:
        emit_rows([document], "table", _COLUMNS)
        for kind, columns in (("tokens", TOKEN_COLUMNS), ("keys", KEY_COLUMNS)):
            say(f"{kind}: {len(document[kind])}")
            if document[kind]:
                emit_rows(document[kind], "table", columns)

    emit(document, settings.output, tables)


@command.command("disable")
@click.argument("name")
@request_id_option
@common_options
def disable(name: str, request_id: str | None, settings: Settings) -> None:
    """Shuts a user out. Tokens, keys and grants are kept.

    \b
    Example:
      quorepo user disable alice
    """
    with api_client(settings) as client:
        change = client.users.disable(name, request_id=request_id)
    emit_change(change, {"name": name}, settings.output, f"disabled user {name}")


@command.command("enable")
@click.argument("name")
@request_id_option
@common_options
def enable(name: str, request_id: str | None, settings: Settings) -> None:
    """Lets a disabled user in again.

    \b
    Example:
      quorepo user enable alice
    """
    with api_client(settings) as client:
        change = client.users.enable(name, request_id=request_id)
    emit_change(change, {"name": name}, settings.output, f"enabled user {name}")


@command.command("remove")
@click.argument("name")
@click.option("--yes", is_flag=True, hidden=True, expose_value=False)  # other removals take it
@request_id_option
@common_options
def remove(name: str, request_id: str | None, settings: Settings) -> None:
    """Removes a user with all tokens, keys and grants, without asking.

    The user's repositories stay.

    \b
    Example:
      quorepo user remove alice
    """
    with api_client(settings) as client:
        change = client.users.remove(name, request_id=request_id)
    emit_change(change, {"name": name}, settings.output, f"removed user {name}")


@command.group("group", cls=CommandGroup)
def groups() -> None:
    """Manage groups of users. A group exists while it has members.

    \b
    Example:
      quorepo user group add @developers alice
      quorepo access grant @developers write team/
    """


@groups.command("add")
@click.argument("group")
@click.argument("name")
@request_id_option
@common_options
def add_member(group: str, name: str, request_id: str | None, settings: Settings) -> None:
    """Puts a user into a group.

    \b
    Example:
      quorepo user group add @developers alice
    """
    group = "@" + group.removeprefix("@")
    with api_client(settings) as client:
        change = client.users.add_to_group(group, name, request_id=request_id)
    emit_change(change, {"group": group, "name": name}, settings.output, f"added {name} to {group}")


@groups.command("remove")
@click.argument("group")
@click.argument("name")
@request_id_option
@common_options
def remove_member(group: str, name: str, request_id: str | None, settings: Settings) -> None:
    """Takes a user out of a group. The group's grants stay.

    The command names the grants that still give the user a role on the group's paths.

    \b
    Example:
      quorepo user group remove @developers alice
    """
    group = "@" + group.removeprefix("@")
    with api_client(settings) as client:
        change = client.users.remove_from_group(group, name, request_id=request_id)
    sentence = f"removed {name} from {group}"
    emit_removal(change, {"group": group, "name": name}, settings.output, sentence)


@groups.command("list")
@click.argument("group", default="")
@common_options
def list_groups(group: str, settings: Settings) -> None:
    """Lists the groups, or the members of one group.

    \b
    Examples:
      quorepo user group list
      quorepo user group list @developers
    """
    with api_client(settings) as client:
        if group:
            documents = [_document(user) for user in client.users.list(group=group)]
        else:
            documents = [
                {"name": found.name, "member_count": found.member_count}
                for found in client.users.groups()
            ]
    emit_rows(documents, settings.output, _COLUMNS if group else ("name", "member_count"))


def _document(user: User) -> dict[str, Any]:
    return {
        "name": user.name,
        "role": user.role,
        "disabled": user.disabled,
        "groups": list(user.groups),
        "create_time": moment(user.create_time),
    }
