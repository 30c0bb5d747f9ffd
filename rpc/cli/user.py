"""`quorepo user`: the cluster's users, their groups, and their tokens and keys."""

import base64
import dataclasses
import hashlib
import math
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quorepo.rpc.cli.access.options import ROLE, read_key
from quorepo.rpc.cli.access.reports import (
    emit_change,
    emit_removal,
    emit_rows,
    emit_token,
    warn_of_lagging_nodes,
)
from quorepo.rpc.cli.common.client import api_client, failure_of
from quorepo.rpc.cli.common.command_groups import CommandGroup
from quorepo.rpc.cli.common.existing import (
    UNCHANGED,
    Comparison,
    create_or_find,
    exist_ok_option,
    lifetimes,
)
from quorepo.rpc.cli.common.failures import EXIT_PARTLY, EXIT_UNKNOWN, Failure, ReadCommand
from quorepo.rpc.cli.common.options import Settings, common_options, request_id_option
from quorepo.rpc.cli.common.output import emit, emit_done, moment, note, say
from quorepo.rpc.cli.common.token_file import has_saved_token, save_new_token
from quorepo.rpc.cli.common.unit_options import Duration
from quorepo.rpc.common.defaults import TOKEN_TTL_S
from quorepo.rpc.common.public_keys import as_label, openpgp_block, openssh_line

if TYPE_CHECKING:
    from quorepo import Client
    from quorepo.types import AccessChange, Credential, NewCredential, Role, User

_COLUMNS = ("name", "role", "disabled", "groups", "create_time")
TOKEN_COLUMNS = ("id", "label", "create_time", "expires", "last_use_day")
KEY_COLUMNS = (*TOKEN_COLUMNS, "fingerprint")
_TABLES = {
    "tokens": TOKEN_COLUMNS,
    "keys": KEY_COLUMNS,
    "integrations": ("kind", "path", "id", "url", "problem"),
}


def token_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Adds the options of a user's new token; the command gets `label` and `ttl_s`."""
    label = click.option("--label", default="", help="What the token is for.")
    ttl = click.option(
        "--ttl",
        "ttl_s",
        type=Duration(or_never=True),
        help="The token's lifetime, such as 90d, or never.  [default: 1y]",
    )
    return label(ttl(function))


@click.group("user", cls=CommandGroup)
def command() -> None:
    """Manage users, their tokens and SSH keys, and groups.

    These commands need an admin of /, but users can view their own account and manage their own
    tokens and keys. See docs/access.md.

    \b
    Examples:
      quorepo user add alice
      quorepo user key add alice alice.pub
    """


@command.command("add")
@click.argument("name")
@click.option("--role", type=ROLE, help="Grant this role on all repositories.")
@token_options
@click.option(
    "--save-token",
    "file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write the token to this new file, mode 0600, instead of printing it.",
)
@click.option(
    "--inherit",
    is_flag=True,
    help="Take over the push rights and LFS locks of a removed user of this name.",
)
@exist_ok_option
@request_id_option
@common_options
def add(
    name: str,
    role: Role | None,
    label: str,
    ttl_s: float | None,
    file: Path | None,
    inherit: bool,
    exist_ok: bool,
    request_id: str | None,
    settings: Settings,
) -> None:
    """Adds a user, and prints the user's first token once.

    Without --role the user has no grant; see `quorepo access grant`.

    \b
    Examples:
      quorepo user add alice --save-token alice.token --exist-ok
      quorepo user add backup --role read --ttl never -o json
    """
    from quorepo.rpc.client.access_types import User
    from quorepo.rpc.client.codecs import request_uuid

    if file is not None and file.name in ("", "-"):
        raise click.UsageError("--save-token needs the name of a file; nothing was tried")
    attempt = request_uuid(request_id)

    def send(token: str | None = None) -> NewCredential:
        return client.users.add(
            name,
            role=role,
            label=label,
            token=token,
            inherit=inherit,
            request_id=attempt,
            **lifetime(ttl_s),
        )

    with api_client(settings) as client:
        made, _ = create_or_find(
            f"user {name}",
            exist_ok,
            lambda: save_new_token(file, attempt, send) if file else send(),
            lambda: [_compare_user(client, name, role, label, ttl_s)],
        )
    if isinstance(made, User):
        _emit_existing(made, file, settings.output)
        return
    if file:
        sentence = f"added user {name}; token {made.id} is in {file}; it {_end(made)}"
        emit_done({"name": name, "token_file": str(file)}, settings.output, sentence)
    else:
        sentence = f"added user {name}; {new_token_notice(made)}"
        emit_token({"name": name, "token": made.token}, settings.output, sentence)
    for warning in made.change.warnings:
        note(f"warning: {warning}")
    if role is None and settings.output == "table":
        note(f"next: quorepo access grant {name} write PATH")
    warn_of_lagging_nodes(made.change)


def _compare_user(
    client: Client, name: str, role: Role | None, label: str, ttl_s: float | None
) -> tuple[User, Comparison]:
    user = client.users.get(name)
    # `user.role` also counts the grants of groups.
    roles = (grant.role for grant in client.access.list(subject=name) if grant.path == "/")
    comparison: dict[str, tuple[object, object]] = {"disabled": (user.disabled, False)}
    if role:  # without it, a later line of the script may grant one
        comparison["--role"] = next(roles, None), role
    for first in user.tokens:
        if first.create_time == user.create_time:
            requested_s = None if ttl_s == math.inf else ttl_s or TOKEN_TTL_S
            # A node computes the expiry a moment before the user is created.
            ttls = lifetimes(first.create_time, first.expire_time, requested_s, slack_s=30)
            comparison = {**comparison, "--label": (first.label, label), "--ttl": ttls}
    return user, comparison


def _emit_existing(user: User, file: Path | None, output: str) -> None:
    """Reports an existing user. A table prints nothing that a script could take for a token."""
    valid = {found.id for found in user.tokens if not _has_expired(found)}
    document = {"name": user.name}
    if file and has_saved_token(file, valid):
        document["token_file"] = str(file)
    emit(document, output, lambda: note(f"user {user.name} {UNCHANGED}"))
    if "token_file" not in document:
        missing = f"{file} does not exist" if file else "no token was printed"
        note(f"warning: {missing}, and the token of {user.name} cannot be shown again")
        note(f"next: if you need another, quorepo user token create {user.name}")


def _has_expired(found: Credential) -> bool:
    return found.expire_time is not None and found.expire_time.timestamp() <= time.time()


@command.command("list", cls=ReadCommand)
@common_options
def list_(settings: Settings) -> None:
    """Lists users with their roles on /. The users of auth.tokens_file are not listed.

    `quorepo user expiring` shows whose tokens and keys expire soon.

    \b
    Example:
      quorepo user list
    """
    with api_client(settings) as client:
        documents = [_document(user) for user in client.users.list()]
    emit_rows(documents, settings.output, _COLUMNS)


@command.command("expiring", cls=ReadCommand)
@click.option(
    "--within",
    "within_s",
    type=Duration(),
    default="14d",
    show_default=True,
    help="How far to look ahead.",
)
@common_options
def expiring(within_s: float, settings: Settings) -> None:
    """Lists the tokens and keys of enabled users that expire soon, earliest first.

    \b
    Example:
      quorepo user expiring --within 30d
    """
    with api_client(settings) as client:
        documents = [
            {"name": user.name, "kind": kind, **credential_document(found)}
            for user in client.users.expiring(within_s)
            for kind, credentials in (("token", user.tokens), ("key", user.keys))
            for found in credentials
        ]
    documents.sort(key=lambda document: document["expires"])
    emit_rows(
        documents, settings.output, ("name", "kind", "id", "label", "expires", "last_use_day")
    )


@command.command("show", cls=ReadCommand)
@click.argument("name")
@common_options
def show(name: str, settings: Settings) -> None:
    """Shows a user with groups, tokens, SSH keys and integrations.

    Integrations are the callbacks, webhooks and mirrors that act on the user's behalf.

    \b
    Example:
      quorepo user show alice
    """
    with api_client(settings) as client:
        user = client.users.get(name)
    document = _document(user)
    document["tokens"] = [credential_document(found) for found in user.tokens]
    document["keys"] = [credential_document(found) for found in user.keys]
    document["integrations"] = [dataclasses.asdict(found) for found in user.integrations]
    document["integration_count"] = user.integration_count

    def tables() -> None:
        emit_rows([document], "table", _COLUMNS)
        for kind, columns in _TABLES.items():
            say(f"{kind}: {len(document[kind])}")
            if document[kind]:
                emit_rows(document[kind], "table", columns)

    emit(document, settings.output, tables)
    _note_problems(user.keys)
    if more := user.integration_count - len(user.integrations):
        note(f"warning: {more} more integrations; see the lists of callbacks, webhooks and mirrors")


@command.command("disable")
@click.argument("name")
@request_id_option
@common_options
def disable(name: str, request_id: str | None, settings: Settings) -> None:
    """Blocks a user's access. Tokens, keys and grants are kept.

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
    """Re-enables a disabled user.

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

    The user's repositories are kept. The user's callbacks, webhooks and mirrors stop, and standard
    error names them. A stopped callback refuses pushes, unless it was set with --fail-open.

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
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@request_id_option
@common_options
def add_member(
    group: str, names: tuple[str, ...], request_id: str | None, settings: Settings
) -> None:
    """Adds users to a group. If one of them does not exist, none is added.

    \b
    Example:
      quorepo user group add @developers alice bob
    """
    is_bare, group = not group.startswith("@"), "@" + group.removeprefix("@")
    if request_id and len(names) > 1:
        raise click.UsageError("--request-id takes one NAME; with several, retry without it")
    document: dict[str, Any] = {"group": group}
    with api_client(settings) as client:
        if is_bare and group[1:] not in names:
            _refuse_user_as_new_group(client, group)
        if len(names) == 1:
            document["name"] = names[0]
            change = client.users.add_to_group(group, names[0], request_id=request_id)
        else:
            document["names"] = list(names)
            change = _add_members(client, group, names, settings)
    emit_change(change, document, settings.output, f"added {', '.join(names)} to {group}")


def _refuse_user_as_new_group(client: Client, group: str) -> None:
    """Raises UsageError for a first argument that is probably a member: PowerShell drops an
    unquoted `@group`."""
    from quorepo.errors import InvalidArgument, NotFound

    try:
        client.users.get(group[1:])
    except InvalidArgument, NotFound:
        return
    if not any(client.users.list(group=group, page_size=1)):
        raise click.UsageError(
            f"{group[1:]!r} is a user; name the group first, in quotes in PowerShell: '@GROUP'. "
            f"For a new group of that name, write '{group}'"
        )


def _add_members(
    client: Client, group: str, names: tuple[str, ...], settings: Settings
) -> AccessChange:
    """Adds several members, and returns the last change: a node that has it has them all."""
    from quorepo.errors import ApiError, NotFound

    for name in names:
        try:
            client.users.get(name)
        except NotFound as error:
            if "defined_in" not in error.metadata:  # a user of the users file can join too
                raise
    for done, name in enumerate(names):
        try:
            change = client.users.add_to_group(group, name)
        except ApiError as error:
            if not done and error.conclusion == "rejected":
                raise
            raise Failure(
                f"stopped at {name}: {failure_of(error, settings).cause}",
                conclusion=f"added before: {', '.join(names[:done]) or 'nobody'}",
                next_step="run the same command again (harmless)",
                exit_code=EXIT_PARTLY if error.conclusion == "rejected" else EXIT_UNKNOWN,
            ) from error
        if done < len(names) - 1:  # the caller prints those of the last change
            for warning in change.warnings:
                note(f"warning: {warning}")
    return change


@groups.command("remove")
@click.argument("group")
@click.argument("name")
@request_id_option
@common_options
def remove_member(group: str, name: str, request_id: str | None, settings: Settings) -> None:
    """Removes a user from a group. The group's grants are kept.

    The command lists the grants that still give the user a role on the group's paths.

    \b
    Example:
      quorepo user group remove @developers alice
    """
    group = "@" + group.removeprefix("@")
    with api_client(settings) as client:
        change = client.users.remove_from_group(group, name, request_id=request_id)
    sentence = f"removed {name} from {group}"
    emit_removal(change, {"group": group, "name": name}, settings.output, sentence)


@groups.command("list", cls=ReadCommand)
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


def lifetime(ttl_s: float | None) -> dict[str, Any]:
    """Converts a token's `--ttl` to the client's keyword argument `ttl_s` or `never_expires`."""
    return {"never_expires": True} if ttl_s == math.inf else {"ttl_s": ttl_s}


def new_token_notice(made: NewCredential) -> str:
    """Returns the notice that a new token is shown only once, with its expiry."""
    return f"token {made.id} is shown only now; it {_end(made)}"


def credential_document(found: Credential) -> dict[str, Any]:
    """Converts a token's or a key's record to a dict for output."""
    return {
        "id": found.id,
        "label": found.label,
        "create_time": moment(found.create_time),
        "expires": _expires(found),
        "last_use_day": found.last_use_day or None,
        **({"fingerprint": found.fingerprint} if found.fingerprint else {}),
        **({"problem": found.problem} if found.problem else {}),
    }


def _note_problems(keys: Iterable[Credential]) -> None:
    for found in keys:
        if found.problem:
            note(f"warning: key {found.id} counts for no new commit: {found.problem}")


@click.group("token", cls=CommandGroup)
def token() -> None:
    """Create, list and revoke a user's tokens.

    \b
    Example:
      quorepo user token list alice
    """


@token.command("create")
@click.argument("name")
@token_options
@request_id_option
@common_options
def create_token(
    name: str, label: str, ttl_s: float | None, request_id: str | None, settings: Settings
) -> None:
    """Creates another token for a user, and prints it once.

    Unless you are an admin of /, the new token expires no later than your current token.

    \b
    Example:
      quorepo user token create alice --label laptop --ttl 90d
    """
    with api_client(settings) as client:
        made = client.users.create_token(
            name, label=label, request_id=request_id, **lifetime(ttl_s)
        )
    document = {"name": name, "id": made.id, "token": made.token, "expires": _expires(made)}
    emit_token(document, settings.output, new_token_notice(made))
    warn_of_lagging_nodes(made.change)


@token.command("list", cls=ReadCommand)
@click.argument("name")
@common_options
def list_tokens(name: str, settings: Settings) -> None:
    """Lists a user's tokens by their ids.

    \b
    Example:
      quorepo user token list alice
    """
    with api_client(settings) as client:
        tokens = client.users.get(name).tokens
    emit_rows([credential_document(found) for found in tokens], settings.output, TOKEN_COLUMNS)


@token.command("revoke")
@click.argument("name")
@click.argument("token_id", metavar="ID")
@request_id_option
@common_options
def revoke_token(name: str, token_id: str, request_id: str | None, settings: Settings) -> None:
    """Revokes a token and the tokens that were minted with it, and closes their connections.

    The user's callbacks, webhooks and mirrors keep running. After a leak, follow docs/security.md.

    \b
    Example:
      quorepo user token revoke alice 3f9a1c0e5b7d2468
    """
    with api_client(settings) as client:
        change = client.users.revoke_token(name, token_id, request_id=request_id)
    sentence = f"revoked token {token_id} of {name}"
    emit_change(change, {"name": name, "id": token_id}, settings.output, sentence)


@click.group("key", cls=CommandGroup)
def key() -> None:
    """Add, list and remove a user's SSH and OpenPGP keys.

    \b
    Example:
      quorepo user key list alice
    """


# A pasted key may begin with dashes, and click would print it as an unknown option.
@key.command("add", context_settings={"ignore_unknown_options": True})
@click.argument("name")
@click.argument("file", type=click.Path(allow_dash=True))
@click.option("--label", default="", help="What the key is for.  [default: its comment]")
@exist_ok_option
@request_id_option
@common_options
def add_key(
    name: str, file: str, label: str, exist_ok: bool, request_id: str | None, settings: Settings
) -> None:
    """Adds a user's SSH key, or an OpenPGP key for signed commits.

    FILE is the public key's file as OpenSSH or PuTTYgen saves it, - for standard input, or the key
    in quotes. Unless you are an admin of /, the key expires with your current token. Add an SSH key
    again to renew it, once git warns of its expiry or it has expired. Add an OpenPGP key again
    after you extend or revoke it, or change its subkeys.

    \b
    Example:
      quorepo user key add alice ~/.ssh/id_ed25519.pub
      quorepo user key add alice exported-with-gpg-armor.asc
    """
    from quorepo.errors import AlreadyExists
    from quorepo.rpc.client.access_types import Credential

    content = read_key(file)
    # Only the node can tell an OpenPGP key's duplicate from an update; its refusal names the key.
    duplicate = _describe_ssh_key(content, label)

    def send() -> NewCredential:
        try:
            return client.users.add_key(name, content, label=label, request_id=request_id)
        except AlreadyExists as error:
            duplicate.update(error.metadata)
            raise

    def find() -> Iterator[tuple[Credential, Comparison]]:
        for found in client.users.get(name).keys if duplicate else ():
            if found.id == duplicate.get("credential_id") and not _has_expired(found):
                yield found, {"--label": (found.label, duplicate["label"])}

    with api_client(settings) as client:
        made, _ = create_or_find(f"this key of {name}", exist_ok, send, find)
    document = {"name": name, "id": made.id, "expires": _expires(made)}
    if isinstance(made, Credential):
        sentence = f"key {made.id} of {name} {UNCHANGED}"
        emit_done({**document, "nodes_behind": []}, settings.output, sentence)
        _note_problems([made])
        return
    sentence = f"added key {made.id} for {name}; it {_end(made)}"
    if openpgp_block(content):
        sentence += " here, but the expiry date in the OpenPGP key applies too"
    emit_change(made.change, document, settings.output, sentence)


def _describe_ssh_key(content: bytes, label: str) -> dict[str, str]:
    """Returns the id and the label that a node gives an SSH key; nothing for other content."""
    try:
        _, encoded, *comment = openssh_line(content).split()
        digest = hashlib.sha256(base64.b64decode(encoded)).hexdigest()
    except ValueError:
        return {}
    return {"credential_id": digest[:16], "label": label or as_label(" ".join(comment))}


@key.command("list", cls=ReadCommand)
@click.argument("name")
@common_options
def list_keys(name: str, settings: Settings) -> None:
    """Lists a user's keys.

    \b
    Example:
      quorepo user key list alice
    """
    with api_client(settings) as client:
        keys = client.users.get(name).keys
    emit_rows([credential_document(found) for found in keys], settings.output, KEY_COLUMNS)
    _note_problems(keys)


@key.command("remove")
@click.argument("name")
@click.argument("key_id", metavar="ID|FINGERPRINT")
@request_id_option
@common_options
def remove_key(name: str, key_id: str, request_id: str | None, settings: Settings) -> None:
    """Removes a key and closes its connections.

    \b
    Example:
      quorepo user key remove alice 3f9a1c0e5b7d2468
    """
    with api_client(settings) as client:
        change = client.users.remove_key(name, key_id, request_id=request_id)
    sentence = f"removed key {key_id} of {name}"
    emit_change(change, {"name": name, "id": key_id}, settings.output, sentence)


def _expires(credential: Credential | NewCredential) -> str | None:
    return None if credential.expire_time is None else moment(credential.expire_time)


def _end(made: NewCredential) -> str:
    return "never expires" if made.expire_time is None else f"expires at {_expires(made)}"


command.add_command(token)
command.add_command(key)
