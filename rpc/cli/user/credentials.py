"""`quorepo user token` and `quorepo user key`: what users log in with."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from quorepo.rpc.cli.access.shared import (
    emit_change,
    emit_rows,
    emit_token,
    note_behind,
    read_key,
    request_id_option,
)
from quorepo.rpc.cli.common.api import api_client, moment
from quorepo.rpc.cli.common.durations import Duration
from quorepo.rpc.cli.common.groups import CommandGroup
from quorepo.rpc.cli.common.shared_options import Settings, common_options

if TYPE_CHECKING:
    from quorepo.types import Credential, NewCredential


TOKEN_COLUMNS = ("id", "label", "create_time", "expires", "last_use_day")
KEY_COLUMNS = (*TOKEN_COLUMNS, "fingerprint")


def token_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """The options of a user's new token; the function gets `label` and `ttl_s`."""
    label = click.option("--label", default="", help="What the token is for.")
    ttl = click.option(
        "--ttl",
        "ttl_s",
        type=Duration(or_never=True),
        help="The token's life, such as 90d, or never.  [default: 1y]",
    )
    return label(ttl(function))


def lifetime(ttl_s: float | None) -> dict[str, Any]:
    """`--ttl` as arguments of the client."""
    return {"never_expires": True} if ttl_s == math.inf else {"ttl_s": ttl_s}


def about_token(made: NewCredential) -> str:
    """The sentence that goes with a new token."""
    return f"token {made.id} is shown only now; it {_end(made)}"


def credential_document(found: Credential) -> dict[str, Any]:
    """A token or a key as it is printed."""
    return {
        "id": found.id,
        "label": found.label,
        "create_time": moment(found.create_time),
        "expires": _expires(found),
        "last_use_day": found.last_use_day or None,
        **({"fingerprint": found.fingerprint} if found.fingerprint else {}),
    }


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
    """Gives a user another token, and prints it once.

    Unless you are an admin of /, the new token ends no later than the token that you call with.

    \b
    Example:
      quorepo user token create alice --label laptop --ttl 90d
    """
    with api_client(settings) as client:
        made = client.users.create_token(
            name, label=label, request_id=request_id, **lifetime(ttl_s)
        )
    document = {"name": name, "id": made.id, "token": made.token, "expires": _expires(made)}
    emit_token(document, settings.output, about_token(made))
    note_behind(made.change)


@token.command("list")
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
    """Ends a token, the tokens that were minted with it, and their connections.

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
    """Add, list and remove a user's SSH keys.

    \b
    Example:
      quorepo user key list alice
    """


# A pasted key may begin with dashes, and click would print it as an unknown option.
@key.command("add", context_settings={"ignore_unknown_options": True})
@click.argument("name")
@click.argument("file", type=click.Path(allow_dash=True))
@click.option("--label", default="", help="What the key is for.  [default: its comment]")
@request_id_option
@common_options
def add_key(name: str, file: str, label: str, request_id: str | None, settings: Settings) -> None:
    """Gives a user an SSH key.

    FILE is the public key's file as OpenSSH or PuTTYgen saves it, - for standard input, or the key
    in quotes. Unless you are an admin of /, the key expires with the token that you call with.

    \b
    Example:
      quorepo user key add alice ~/.ssh/id_ed25519.pub
    """
    with api_client(settings) as client:
        made = client.users.add_key(name, read_key(file), label=label, request_id=request_id)
    document = {"name": name, "id": made.id, "expires": _expires(made)}
    sentence = f"added key {made.id} for {name}; it {_end(made)}"
    emit_change(made.change, document, settings.output, sentence)


@key.command("list")
@click.argument("name")
@common_options
def list_keys(name: str, settings: Settings) -> None:
    """Lists a user's SSH keys.

    \b
    Example:
      quorepo user key list alice
    """
    with api_client(settings) as client:
        keys = client.users.get(name).keys
    emit_rows([credential_document(found) for found in keys], settings.output, KEY_COLUMNS)


@key.command("remove")
@click.argument("name")
@click.argument("key_id", metavar="ID|FINGERPRINT")
@request_id_option
@common_options
def remove_key(name: str, key_id: str, request_id: str | None, settings: Settings) -> None:
    """Ends an SSH key and its connections.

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
