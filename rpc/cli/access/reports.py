"""Prints the results of the commands for users and access: changes, new tokens and listings."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from quorepo.rpc.cli.common.output import emit, emit_done, note, print_table

if TYPE_CHECKING:
    from quorepo.types import AccessChange, Grant


def emit_change(
    change: AccessChange, document: Mapping[str, Any], output: str, sentence: str
) -> None:
    """Prints a change to users or permissions, its warnings, and the nodes that lack it."""
    emit_done({**document, "nodes_behind": list(change.nodes_behind)}, output, sentence)
    for warning in change.warnings:
        note(f"warning: {warning}")
    warn_of_lagging_nodes(change)


def emit_removal(
    change: AccessChange, document: Mapping[str, Any], output: str, sentence: str
) -> None:
    """Prints the removal of a grant or of a group's member, and warns of the roles that the user or
    group `document["name"]` still has.
    """
    left = {
        "remaining": [grant_document(grant) for grant in change.remaining],
        "remaining_count": change.remaining_count,
    }
    emit_change(change, {**document, **left}, output, sentence)
    note_remaining(change, document["name"])


def note_remaining(change: AccessChange, name: str) -> None:
    """Warns on standard error of the roles that the user or group `name` still has after a grant or
    a group membership was removed.
    """
    for grant in change.remaining:
        through = "" if grant.subject == name else f" through {grant.subject}"
        note(f"warning: {name} still has the role {grant.role} on {grant.path}{through}")
    if more := change.remaining_count - len(change.remaining):
        note(f"warning: and {more} more grants; see quorepo access list")
    if change.in_users_file:
        note(f"warning: auth.tokens_file still gives {name} a role on every path")


def grant_document(grant: Grant) -> dict[str, str]:
    """Converts a grant to a dict for JSON and YAML output."""
    return {"name": grant.subject, "role": grant.role, "path": grant.path}


def warn_of_lagging_nodes(change: AccessChange) -> None:
    """Warns on standard error if some nodes have not yet applied a change to users or grants."""
    if change.nodes_behind:
        nodes = ", ".join(change.nodes_behind)
        note(f"warning: the change is made, but it has not reached {nodes} yet")
        note("next: quorepo cluster health")


def emit_token(document: Mapping[str, Any], output: str, sentence: str) -> None:
    """Prints a command's result that contains a new access token, as `document["token"]`.

    As a table, standard output gets only the token.
    """
    emit_done(document, output, document["token"])
    if output == "table":
        note(sentence)


def emit_rows(documents: Sequence[Mapping[str, Any]], output: str, keys: Sequence[str]) -> None:
    """Prints `documents` as JSON, YAML or the rows of a table, as `output` selects.

    Its table has a column for each of `keys`.
    """
    columns = [key.replace("_", " ") for key in keys]
    emit(
        documents,
        output,
        lambda: print_table("", columns, [[_cell(row[key]) for key in keys] for row in documents]),
    )


def _cell(value: object) -> object:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list):
        return ", ".join(value)
    return "-" if value is None else value
