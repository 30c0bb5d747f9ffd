"""`quorepo access issuer`: platforms that sign tokens themselves."""

from typing import TYPE_CHECKING, Any, get_args

import click

from quorepo.rpc.cli.access.binding import bind, bindings, unbind
from quorepo.rpc.cli.access.options import read_key
from quorepo.rpc.cli.access.reports import emit_change, emit_rows
from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.command_groups import CommandGroup
from quorepo.rpc.cli.common.failures import EXIT_USAGE, Failure, ReadCommand
from quorepo.rpc.cli.common.options import Settings, common_options, request_id_option
from quorepo.rpc.cli.common.unit_options import Duration
from quorepo.rpc.client.literals import TokenOperation
from quorepo.storage.text_files import UndecodableText, decode_text

if TYPE_CHECKING:
    from quorepo.types import Issuer


@click.group("issuer", cls=CommandGroup)
def issuer() -> None:
    """Manage platforms that sign tokens (JWT) themselves.

    \b
    Example:
      quorepo access issuer add forge --key forge.pub.pem --below customers/
    """


issuer.add_command(bind)
issuer.add_command(bindings)
issuer.add_command(unbind)


@issuer.command("add")
@click.argument("name")
@click.option(
    "--url", help="The iss claim of an OpenID Connect issuer, instead of --key and --below."
)
@click.option(
    "--jwks",
    metavar="FILE",
    type=click.Path(allow_dash=True),
    help="With --url: its keys, if the nodes cannot get them from the URL.",
)
@click.option(
    "--client-id", help="With --url: offer it to `quorepo login`, as this public OAuth client."
)
@click.option(
    "--scopes", help="Scopes for `login`.  [default: openid profile email offline_access]"
)
@click.option("--name-claim", help="With --url: the claim with a readable name, such as email.")
@click.option(
    "--key",
    "keys",
    metavar="FILE",
    type=click.Path(allow_dash=True),
    multiple=True,
    help="A public key in PEM format: Ed25519, P-256 or RSA. May be repeated.",
)
@click.option(
    "--below",
    metavar="PATH",
    multiple=True,
    help="Its tokens can access only repositories below this path. May be repeated.",
)
@click.option(
    "--operation",
    "operations",
    type=click.Choice(get_args(TokenOperation), case_sensitive=False),
    multiple=True,
    help="Limit its tokens to this operation. May be repeated.  [default: all]",
)
@click.option("--audience", default="", help="The aud claim.  [default: quorepo:CLUSTER_ID]")
@click.option(
    "--max-ttl",
    "life_max_s",
    type=Duration(),
    help="The maximum lifetime of a token.  [default: 1d]",
)
@click.option(
    "--replace",
    is_flag=True,
    help="Replace all keys and settings of this issuer. With --url, omitted settings are kept. "
    "Without it, repeat or change the issuer's --audience, --max-ttl and --operation.",
)
@request_id_option
@common_options
def add(
    name: str,
    url: str | None,
    jwks: str | None,
    client_id: str | None,
    scopes: str | None,
    name_claim: str | None,
    keys: tuple[str, ...],
    below: tuple[str, ...],
    operations: tuple[TokenOperation, ...],
    audience: str,
    life_max_s: float | None,
    replace: bool,
    request_id: str | None,
    settings: Settings,
) -> None:
    """Registers an issuer's public keys. NAME is the iss claim of its tokens.

    With --url, the nodes track the keys that the issuer publishes, and its tokens get their rights
    from `quorepo access issuer bind`.

    \b
    Example:
      openssl genpkey -algorithm ed25519 -out forge.pem
      openssl pkey -in forge.pem -pubout -out forge.pub.pem
      quorepo access issuer add forge --key forge.pub.pem --below customers/
      quorepo access issuer add github --url https://token.actions.githubusercontent.com
    """
    if url is None:
        _require_key_options(keys, below, needs_url=any((jwks, client_id, scopes, name_claim)))
    elif keys or below or operations:
        raise click.UsageError("--url takes no --key, --below or --operation: bindings give rights")

    with api_client(settings) as client:
        common: dict[str, Any] = {
            "audience": audience,
            "life_max_s": life_max_s,
            "replace": replace,
            "request_id": request_id,
        }
        if url is None:
            pems = [read_key(key) for key in keys]
            added = client.access.add_issuer(
                name, pems, below=below, operations=operations or None, **common
            )
        else:
            text = None if jwks is None else _read_jwks(jwks)
            common.update(client_id=client_id, scopes=scopes, name_claim=name_claim)
            added = client.access.add_oidc_issuer(name, url, jwks=text, **common)

    sentence = f"registered issuer {name}; its tokens need the claim aud {added.issuer.audience}"
    if url and not replace:
        sentence += ", and a binding (quorepo access issuer bind)"
    emit_change(added.change, _document(added.issuer), settings.output, sentence)


def _require_key_options(keys: tuple[str, ...], below: tuple[str, ...], *, needs_url: bool) -> None:
    """Raises UsageError for the first option that an `add` without --url lacks."""
    if needs_url:
        raise click.UsageError("Missing option '--url'.")
    if not keys:
        raise click.UsageError("Missing option '--key'.")
    if not below:
        raise click.UsageError("Missing option '--below'.")


@issuer.command("list", cls=ReadCommand)
@common_options
def list_(settings: Settings) -> None:
    """Lists the issuers. JSON and YAML include their keys.

    \b
    Example:
      quorepo access issuer list
    """
    with api_client(settings) as client:
        documents = [_document(found) for found in client.access.issuers()]
    columns = ["name", "below", "operations", "audience", "life_max_s"]
    columns += [name for name in ("url", "client_id") if any(each[name] for each in documents)]
    emit_rows(documents, settings.output, columns)


@issuer.command("revoke")
@click.argument("name")
@click.option("--sub", metavar="SUB", help="Only the tokens with this sub claim.")
@request_id_option
@common_options
def revoke(name: str, sub: str | None, request_id: str | None, settings: Settings) -> None:
    """Revokes the tokens that an issuer has signed so far.

    New tokens need a later iat claim. If the issuer's private key was stolen, replace the key or
    remove the issuer instead.

    \b
    Example:
      quorepo access issuer revoke forge --sub alice
    """
    with api_client(settings) as client:
        change = client.access.revoke_issued(name, sub=sub, request_id=request_id)
    sentence = f"revoked the tokens that {name} has signed" + (f" for {sub}" if sub else "")
    emit_change(change, {"name": name, "sub": sub}, settings.output, sentence)


@issuer.command("remove")
@click.argument("name")
@request_id_option
@common_options
def remove(name: str, request_id: str | None, settings: Settings) -> None:
    """Removes an issuer and its bindings, which revokes all of its tokens.

    \b
    Example:
      quorepo access issuer remove forge
    """
    with api_client(settings) as client:
        change = client.access.remove_issuer(name, request_id=request_id)
    emit_change(change, {"name": name}, settings.output, f"removed issuer {name}")


def _read_jwks(given: str) -> str:
    try:
        return decode_text(read_key(given))
    except UndecodableText as error:
        raise Failure(f"the JWKS {error}; nothing was tried", exit_code=EXIT_USAGE) from None


def _document(found: Issuer) -> dict[str, Any]:
    return {
        "name": found.name,
        "below": list(found.below),
        "operations": list(found.operations),
        "audience": found.audience,
        "life_max_s": found.life_max_s,
        "public_keys": list(found.public_keys),
        "url": found.url or None,
        "discovers": found.discovers,
        "client_id": found.client_id,
        "scopes": found.scopes,
        "name_claim": found.name_claim,
    }
