"""`--mint` of `quorepo repo create|fork`: the new repository's URL and a token for it."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, TypedDict

import click

from quorepo.rpc.cli.access.shared import emit_token, minting_options
from quorepo.rpc.cli.common.api import moment
from quorepo.rpc.cli.common.output import emit_done

if TYPE_CHECKING:
    from quorepo.types import MintedToken


class Mint(TypedDict):
    """The options as arguments of the client."""

    write: bool
    as_name: str
    ttl_s: float | None


def mint_option(function: Callable[..., Any]) -> Callable[..., Any]:
    """`--mint`, `--as` and `--ttl`; the function gets `mint: Mint | None`."""

    @click.option(
        "--mint",
        type=click.Choice(["read", "write"], case_sensitive=False),
        help="Print a token for the new repository only. Its URL goes to standard error; "
        "-o json has both.",
    )
    @minting_options
    @functools.wraps(function)
    def wrapper(*, mint: str | None, as_name: str, ttl_s: float | None, **kwargs: Any) -> Any:
        if mint is not None:
            return function(
                mint=Mint(write=mint == "write", as_name=as_name, ttl_s=ttl_s), **kwargs
            )
        if as_name or ttl_s:
            raise click.UsageError("--as and --ttl need --mint; nothing was tried")
        return function(mint=None, **kwargs)

    return wrapper


def emit_new_repository(
    document: Mapping[str, Any], minted: MintedToken | None, output: str, sentence: str
) -> None:
    """Prints what was created, with its URL and token if there is a token."""
    if minted is None:
        emit_done(document, output, sentence)
        return
    expires = moment(minted.expire_time)
    emit_token(
        {**document, "url": minted.url, "token": minted.token, "expires": expires},
        output,
        f"{sentence}; this token opens {minted.url} until {expires}",
    )
