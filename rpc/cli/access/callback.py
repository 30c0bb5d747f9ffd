"""`quorepo access callback`: HTTP callbacks that authorize pushes and authenticate users."""

import dataclasses
from typing import Any

import click

from quorepo.rpc.cli.access.reports import emit_change, emit_rows
from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.command_groups import CommandGroup
from quorepo.rpc.cli.common.failures import EXIT_USAGE, Failure, ReadCommand
from quorepo.rpc.cli.common.options import Settings, common_options, request_id_option
from quorepo.rpc.cli.common.output import note
from quorepo.rpc.cli.common.unit_options import Duration
from quorepo.storage.text_files import UndecodableText, decode_text

_FILE_BYTES_MAX = 32768  # more than a node takes, in any encoding
_COLUMNS = (
    *("path", "url", "timeout_s", "fail_open", "authenticates", "remember_s", "renames"),
    "owner",
)


@click.group("callback", cls=CommandGroup)
def callback() -> None:
    """Let your own server authorize pushes and authenticate users.

    \b
    Example:
      quorepo access callback set team/ https://forge.example/hook --secret-file hook.secret
    """


@callback.command("set")
@click.argument("path")
@click.argument("url")
@click.option(
    "--secret-file",
    metavar="FILE",
    type=click.Path(allow_dash=True),
    required=True,
    help="File with the secret that signs the requests; - for standard input.",
)
@click.option(
    "--answer-within",
    "within_s",
    type=Duration(),
    help="How long a node waits for the answer, at most 60s.  [default: 5s]",
)
@click.option("--fail-open", is_flag=True, help="Allow ref updates if the callback fails.")
@click.option(
    "--authenticate",
    "authenticates",
    is_flag=True,
    help="Also ask it about unknown tokens and SSH keys. Requires admin on /.",
)
@click.option(
    "--remember",
    "remember_s",
    type=Duration(),
    help="How long its answer about a token or key is cached, at most 60s.  [default: 5s]",
)
@click.option(
    "--renames", is_flag=True, help="Also ask it about every rename from, to or within PATH."
)
@click.option(
    "--replace", is_flag=True, help="Drop the callback's stricter settings that you omit."
)
@request_id_option
@common_options
def set_(
    path: str, url: str, secret_file: str, within_s: float | None, settings: Settings, **rest: Any
) -> None:
    """Calls URL to authorize each ref update in PATH.

    PATH is one repository (team/app), all below a path (team/), or all (/). This replaces any
    existing callback on PATH and all its settings, and makes you its owner. The callback stops if
    you lose the admin role on PATH.

    \b
    Example:
      (umask 077 && set -C && printf %s "$(openssl rand -hex 32)" > hook.secret)
      quorepo access callback set team/ https://forge.example/hook --secret-file hook.secret
    """
    secret = read_secret(secret_file)
    with api_client(settings) as client:
        change = client.callbacks.set(path, url, secret=secret, timeout_s=within_s, **rest)
    emit_change(change, {"path": path, "url": url}, settings.output, f"set the callback of {path}")


@callback.command("remove")
@click.argument("path")
@request_id_option
@common_options
def remove(path: str, request_id: str | None, settings: Settings) -> None:
    """Removes the callback of exactly this path.

    \b
    Example:
      quorepo access callback remove team/
    """
    with api_client(settings) as client:
        change = client.callbacks.remove(path, request_id=request_id)
    emit_change(change, {"path": path}, settings.output, f"removed the callback of {path}")


@callback.command("list", cls=ReadCommand)
@click.argument("path", default="/")
@common_options
def list_(path: str, settings: Settings) -> None:
    """Lists the callbacks on a path and below it, without secrets.

    \b
    Example:
      quorepo access callback list team/
    """
    with api_client(settings) as client:
        callbacks = list(client.callbacks.list(path))
    documents = [dataclasses.asdict(each) | {"owner": each.owner or None} for each in callbacks]
    emit_rows(documents, settings.output, _COLUMNS)
    for each in callbacks if settings.output == "table" else ():
        if each.problem:
            note(f"warning: the callback of {each.path} is stopped: {each.problem}")
        elif not each.owner:
            note(
                f"the callback of {each.path} has no owner, so removing a user never stops it; "
                "set it again"
            )


def read_secret(
    name: str,
    what: str = "--secret-file",
    advice: str = 'make one: (umask 077; set -C; printf %s "$(openssl rand -hex 32)" > FILE)',
) -> str:
    """Reads a secret's file, which must not be empty.

    Errors omit the file's name, which may be the secret by mistake.
    """
    try:
        with click.open_file(name, "rb") as file:
            secret = decode_text(file.read(_FILE_BYTES_MAX)).replace("\r\n", "\n").strip()
    except (OSError, UndecodableText) as error:
        why = error.strerror if isinstance(error, OSError) else f"it {error}"
        raise Failure(
            f"cannot read {what}: {why}; nothing was tried",
            next_step=advice,
            exit_code=EXIT_USAGE,
        ) from None
    if not secret:  # probably the command that should have written it has failed
        raise Failure(f"{what} is empty; nothing was tried", next_step=advice, exit_code=EXIT_USAGE)
    return secret
