"""`quorepo access issuer bind`, `bindings` and `unbind`: the rights of CI jobs."""

from collections.abc import Sequence
from typing import get_args

import click

from quorepo.rpc.cli.access.reports import emit_change, emit_rows
from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.failures import ReadCommand
from quorepo.rpc.cli.common.options import Settings, common_options, request_id_option
from quorepo.rpc.client.literals import TokenOperation


def _by_claim(_: click.Context, __: click.Parameter, given: Sequence[str]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for each in given:
        claim, _equals, value = each.partition("=")
        if not (claim and value):
            raise click.BadParameter(f"write CLAIM=VALUE, not {each!r}")
        found.setdefault(claim, []).append(value)
    return found


@click.command("bind")
@click.argument("issuer")
@click.argument("name")
@click.option(
    "--claim",
    "claims",
    metavar="CLAIM=VALUE",
    multiple=True,
    callback=_by_claim,
    help="The token must have this claim. Repeat a CLAIM to allow several values.",
)
@click.option(
    "--claim-glob",
    "globs",
    metavar="CLAIM=GLOB",
    multiple=True,
    callback=_by_claim,
    help="Like --claim, with * for any text and ? for one character.",
)
@click.option(
    "--repository",
    "repositories",
    metavar="PATH",
    multiple=True,
    required=True,
    help="A repository (team/app), or all below a path (team/). May be repeated.",
)
@click.option(
    "--operation",
    "operations",
    type=click.Choice(get_args(TokenOperation), case_sensitive=False),
    multiple=True,
    help="What the token may do. May be repeated.  [default: read]",
)
@click.option(
    "--ref",
    "refs",
    metavar="PATTERN",
    multiple=True,
    help="The token may change only these refs. May be repeated.  [default: all]",
)
@click.option("--replace", is_flag=True, help="Drop the binding's claims and refs that you omit.")
@request_id_option
@common_options
def bind(
    issuer: str,
    name: str,
    claims: dict[str, list[str]],
    globs: dict[str, list[str]],
    repositories: tuple[str, ...],
    operations: tuple[TokenOperation, ...],
    refs: tuple[str, ...],
    replace: bool,
    request_id: str | None,
    settings: Settings,
) -> None:
    """Grants rights to an OpenID Connect issuer's tokens, based on their claims.

    Replaces any binding named NAME. A token gets the rights of all bindings that it matches.

    \b
    Example:
      quorepo access issuer bind github ci --claim repository_id=74 --repository team/app
    """
    with api_client(settings) as client:
        change = client.access.bind(
            issuer,
            name,
            repositories=repositories,
            claims=claims,
            globs=globs,
            operations=operations or ("read",),
            refs=refs or None,
            replace=replace,
            request_id=request_id,
        )
    document = {"issuer": issuer, "name": name}
    emit_change(change, document, settings.output, f"set binding {name} of issuer {issuer}")


@click.command("bindings", cls=ReadCommand)
@common_options
def bindings(settings: Settings) -> None:
    """Lists the bindings of all issuers. In the table, ~ marks a glob.

    \b
    Example:
      quorepo access issuer bindings
    """
    with api_client(settings) as client:
        found = [(each.name, one) for each in client.access.issuers() for one in each.bindings]
    documents = [
        {
            "issuer": issuer,
            "name": binding.name,
            "conditions": [
                {"claim": each.claim, "values": list(each.values), "globs": list(each.globs)}
                if settings.output != "table"
                else f"{each.claim}={'|'.join([*each.values, *(f'~{g}' for g in each.globs)])}"
                for each in binding.conditions
            ],
            "repositories": list(binding.repositories),
            "operations": list(binding.operations),
            "refs": list(binding.refs),
        }
        for issuer, binding in found
    ]
    columns = ("issuer", "name", "conditions", "repositories", "operations", "refs")
    emit_rows(documents, settings.output, columns)


@click.command("unbind")
@click.argument("issuer")
@click.argument("name")
@request_id_option
@common_options
def unbind(issuer: str, name: str, request_id: str | None, settings: Settings) -> None:
    """Removes a binding, which revokes the rights it granted.

    \b
    Example:
      quorepo access issuer unbind github ci
    """
    with api_client(settings) as client:
        change = client.access.unbind(issuer, name, request_id=request_id)
    document = {"issuer": issuer, "name": name}
    emit_change(change, document, settings.output, f"removed binding {name} of issuer {issuer}")
