"""What the commands on users and access share: options, key files, and the report of a change."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quorepo.rpc.cli.common.durations import Duration
from quorepo.rpc.cli.common.failures import EXIT_USAGE, Failure
from quorepo.rpc.cli.common.output import emit, emit_done, note, print_table

if TYPE_CHECKING:
    from quorepo.types import AccessChange, Grant


ROLE = click.Choice(("none", "read", "write", "admin"), case_sensitive=False)
_KEY_BYTES_MAX = 256 * 1024

# The function gets `request_id: str | None`.
request_id_option = click.option(
    "--request-id",
    type=click.UUID,
    callback=lambda _context, _parameter, value: value and str(value),
    help="Repeat an earlier request whose outcome is not known (a UUID).",
)


def minting_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """The options of a minted token; the function gets `as_name` and `ttl_s`."""
    named = click.option(
        "--as",
        "as_name",
        default="",
        metavar="NAME",
        help="Record the token's changes as YOU:NAME. This gives no rights.",
    )
    ttl = click.option(
        "--ttl", "ttl_s", type=Duration(), help="The token's life, such as 15m.  [default: 1h]"
    )
    return named(ttl(function))


def emit_change(
    change: AccessChange, document: Mapping[str, Any], output: str, sentence: str
) -> None:
    """Prints what was changed, the node's warnings, and the nodes that lack the change."""
    emit_done({**document, "nodes_behind": list(change.nodes_behind)}, output, sentence)
    for warning in change.warnings:
        note(f"warning: {warning}")
    note_behind(change)


def emit_removal(
    change: AccessChange, document: Mapping[str, Any], output: str, sentence: str
) -> None:
    """`emit_change` that also names, on standard error, what `document["name"]` still reaches."""
    name = document["name"]
    left = {
        "remaining": [grant_document(grant) for grant in change.remaining],
        "remaining_count": change.remaining_count,
    }
    emit_change(change, {**document, **left}, output, sentence)
    for grant in change.remaining:
        through = "" if grant.subject == name else f" through {grant.subject}"
        note(f"warning: {name} still has the role {grant.role} on {grant.path}{through}")
    if more := change.remaining_count - len(change.remaining):
        note(f"warning: and {more} more grants; see quorepo access list")
    if change.in_users_file:
        note(f"warning: auth.tokens_file still gives {name} a role on every path")


def grant_document(grant: Grant) -> dict[str, str]:
    """A grant as JSON and YAML show it."""
    return {"name": grant.subject, "role": grant.role, "path": grant.path}


def note_behind(change: AccessChange) -> None:
    """Names those nodes on standard error."""
    if change.nodes_behind:
        nodes = ", ".join(change.nodes_behind)
        note(f"warning: the change is made, but it has not reached {nodes} yet")
        note("next: quorepo cluster health")


def emit_token(document: Mapping[str, Any], output: str, sentence: str) -> None:
    """Prints a document with a new `token`. As a table, standard output gets only the token."""
    emit_done(document, output, document["token"])
    if output == "table":
        note(sentence)


def emit_rows(documents: Sequence[Mapping[str, Any]], output: str, keys: Sequence[str]) -> None:
    """Prints a listing. Its table has a column for each of `keys`."""
    columns = [key.replace("_", " ") for key in keys]
    emit(
        documents,
        output,
        lambda: print_table("", columns, [[_cell(row[key]) for key in keys] for row in documents]),
    )


def read_key(given: str) -> bytes:
    """The content of a file, of standard input (`-`), or of an argument that is the key itself.

    Raises:
        Failure: the file can't be read.
    """
    if given == "-":
        return sys.stdin.buffer.read(_KEY_BYTES_MAX)
    if any(mark in given for mark in ("\n", " AAAA", "-----BEGIN ")):
        return given.encode(errors="replace")
    try:
        with Path(given).expanduser().open("rb") as file:
            return file.read(_KEY_BYTES_MAX)
    except (OSError, RuntimeError) as error:  # RuntimeError: ~NAME of no user
        raise Failure(
            f"cannot read the key file: {error}; nothing was tried",
            next_step="name the file of a public key, or - for standard input",
            exit_code=EXIT_USAGE,
        ) from error


def _cell(value: object) -> object:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list):
        return ", ".join(value)
    return "-" if value is None else value
