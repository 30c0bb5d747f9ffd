"""`quorepo access`: the command group, and its commands for grants and short-lived tokens."""

import dataclasses
import shlex
from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.access.callback import callback
from quorepo.rpc.cli.access.issuer import issuer
from quorepo.rpc.cli.access.options import ROLE, minting_options, ref_option
from quorepo.rpc.cli.access.reports import (
    emit_change,
    emit_removal,
    emit_rows,
    emit_token,
    grant_document,
    note_remaining,
)
from quorepo.rpc.cli.access.rule import rule
from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.command_groups import CommandGroup
from quorepo.rpc.cli.common.completers import complete_repository
from quorepo.rpc.cli.common.confirm import confirm
from quorepo.rpc.cli.common.failures import ReadCommand
from quorepo.rpc.cli.common.options import Settings, common_options, request_id_option
from quorepo.rpc.cli.common.output import emit_done, moment, note

if TYPE_CHECKING:
    from quorepo.types import Role


@click.group("access", cls=CommandGroup)
def command() -> None:
    """Grant roles, protect refs and set quotas.

    A PATH is one repository (team/app), all repositories below a path (team/), or all
    repositories (/). See docs/access.md.

    \b
    Examples:
      quorepo access grant alice write team/
      quorepo access token team/app --write --ttl 15m
    """


command.add_command(callback)
command.add_command(issuer)
command.add_command(rule)


@command.command("grant")
@click.argument("name")
@click.argument("role", type=ROLE, metavar="ROLE")
@click.argument("path", shell_complete=complete_repository)
@request_id_option
@common_options
def grant(name: str, role: Role, path: str, request_id: str | None, settings: Settings) -> None:
    """Sets the role of a user, a @group or @anyone on a path.

    ROLE is none, read, write or admin. For the user, each of their groups and @anyone, the grant
    with the longest path applies. The highest of those roles wins.

    \b
    Examples:
      quorepo access grant alice write team/app
      quorepo access grant @developers write team/
      quorepo access grant @anyone read team/website
    """
    with api_client(settings) as client:
        change = client.access.grant(name, role, path, request_id=request_id)
    if name == "@anyone" and role in ("write", "admin"):
        note(f"warning: every user now has the role {role} on {path}; `read` makes it public")
    if path == "/" and role != "none":
        note("a role on / applies to the cluster and to all repositories, including private ones")
    document = {"name": name, "role": role, "path": path}
    emit_change(change, document, settings.output, f"granted {role} on {path} to {name}")
    note_remaining(change, name)


@command.command("revoke")
@click.argument("name")
@click.argument("path", shell_complete=complete_repository)
@click.option(
    "--all-below",
    is_flag=True,
    help="Also remove NAME's grants below PATH, except where that would widen access.",
)
@request_id_option
@common_options
def revoke(
    name: str, path: str, all_below: bool, request_id: str | None, settings: Settings
) -> None:
    """Removes a user's or group's grant on exactly this path.

    Grants on other paths and grants to the user's groups are kept. The command lists those that
    still give the user a role on the path or below it.

    \b
    Examples:
      quorepo access revoke alice team/app
      quorepo access revoke alice team/ --all-below
    """
    with api_client(settings) as client:
        change = client.access.revoke(name, path, all_below=all_below, request_id=request_id)
    document: dict[str, object] = {"name": name, "path": path}
    sentence = f"revoked the grant of {name} on {path}"
    if all_below:
        document["revoked_count"] = count = change.revoked_count
        sentence = f"revoked {count} grant{'s' * (count != 1)} of {name} on {path} and below it"
    emit_removal(change, document, settings.output, sentence)


@command.command("list", cls=ReadCommand)
@click.argument("path", default="/", shell_complete=complete_repository)
@click.option("--name", default="", help="Only the grants to this user or @group.")
@common_options
def list_(path: str, name: str, settings: Settings) -> None:
    """Lists the grants on a path and below it; by default all grants.

    \b
    Examples:
      quorepo access list team/
      quorepo access list --name @anyone
    """
    with api_client(settings) as client:
        documents = [grant_document(found) for found in client.access.list(path, subject=name)]
    emit_rows(documents, settings.output, ("name", "role", "path"))
    if path != "/" and settings.output == "table":
        note(f"inherited grants apply too; see quorepo access who {shlex.quote(path)}")


@command.command("who", cls=ReadCommand)
@click.argument("path", shell_complete=complete_repository)
@common_options
def who(path: str, settings: Settings) -> None:
    """Shows everyone with access to a path, and why.

    It covers inherited grants, groups, public access, the users file, issuers and their bindings,
    login callbacks and forges. For a folder, it includes access to anything below it.

    \b
    Example:
      quorepo access who team/app
    """
    with api_client(settings) as client:
        documents = [
            dataclasses.asdict(entry) | {"operations": list(entry.operations)}
            for entry in sorted(client.access.who(path), key=lambda e: (e.kind, e.name, e.path))
        ]
    emit_rows(documents, settings.output, ("kind", "name", "operations", "path", "reason"))


@command.command("check", cls=ReadCommand)
@click.argument("name", metavar="USER")
@click.argument("path", shell_complete=complete_repository)
@common_options
def check(name: str, path: str, settings: Settings) -> None:
    """Shows the role of a user on a path, and why.

    USER may also be a @group or @anyone. The exit code is 0 for every role.

    \b
    Example:
      quorepo access check alice team/app
    """
    with api_client(settings) as client:
        found = client.access.check(name, path)
    document = {
        "name": name,
        "path": path,
        "role": found.role,
        "grants": [grant_document(each) for each in found.grants],
        "disabled": found.disabled,
        "file_role": found.file_role or None,
    }
    reasons = [f"{each.subject} is granted {each.role} on {each.path}" for each in found.grants]
    if found.disabled:
        reasons.append(f"{name} is disabled, so no grant counts")
    if found.file_role:
        reasons.append(f"auth.tokens_file gives {name} the role {found.file_role} on every path")
    lines = [f"{name} has the role {found.role} on {path}", *(reasons or ["no grant applies"])]
    emit_done(document, settings.output, "\n  ".join(lines))


@command.command("token")
@click.argument("path", shell_complete=complete_repository)
@click.option("--write", is_flag=True, help="Let the token write too.")
@ref_option
@click.option(
    "--commit",
    metavar="ID",
    help="Let the token read this commit and its history, even if a force push or a deletion "
    "removed it earlier. Give the full id.",
)
@minting_options
@common_options
def token(
    path: str,
    write: bool,
    refs: tuple[str, ...],
    commit: str | None,
    as_name: str,
    ttl_s: float | None,
    also_read: tuple[str, ...],
    settings: Settings,
) -> None:
    """Mints a short-lived token for one path, and prints it.

    The token never has more rights than you have when it is used, and it expires no later than your
    own token.

    \b
    Examples:
      quorepo access token team/app
      quorepo access token team/app --write --as agent-7 --ttl 15m -o json
      quorepo access token team/app --write --ref 'agent-7/*'
      quorepo access token team/app --commit 3f786850e387550fdab836ed7e6dc881de23001b
      quorepo access token agents/task-7 --write --also-read team/app
    """
    with api_client(settings) as client:
        minted = client.access.mint_token(
            path,
            write=write,
            refs=refs or None,
            as_name=as_name,
            ttl_s=ttl_s,
            also_read=also_read,
            commit=commit,
        )
    expires = moment(minted.expire_time)
    opened = f"{', '.join(refs)} of " * bool(refs) + (minted.url or path)
    opened += f" and read {', '.join(also_read)}" * bool(also_read)
    emit_token(
        {"token": minted.token, "expires": expires},
        settings.output,
        f"this token may {'write' if write else 'read'} {opened} until {expires}",
    )


@command.command("rotate-key")
@click.option("--yes", is_flag=True, help="Do not ask.")
@request_id_option
@common_options
def rotate_key(yes: bool, request_id: str | None, settings: Settings) -> None:
    """Replaces the cluster's signing key.

    That revokes all minted tokens, bundle URLs, LFS transfer tokens and sign-ins to the web pages.
    The tokens of users and issuers stay valid.

    \b
    Example:
      quorepo access rotate-key
    """
    confirm(
        "Revoke all minted tokens, bundle URLs and sign-ins?",
        yes=yes,
        again="quorepo access rotate-key --yes",
    )
    with api_client(settings) as client:
        change = client.access.rotate_signing_key(request_id=request_id)
    emit_change(change, {}, settings.output, "replaced the signing key")
