"""`quorepo logout`: undoes a login."""

import os
import shutil
from pathlib import Path

import click

from quorepo.rpc.cli.common import oidc
from quorepo.rpc.cli.common.context_file import load_contexts
from quorepo.rpc.cli.common.failures import EXIT_PARTLY, Failure
from quorepo.rpc.cli.common.options import output_option
from quorepo.rpc.cli.common.output import emit_done, note
from quorepo.rpc.cli.common.saved_login import LoginError, load_login, locked
from quorepo.rpc.cli.login import git_config


@click.command("logout")
@click.option("--context", "name", metavar="NAME", help="The context to use.  [default: current]")
@output_option
def command(name: str | None, output: str) -> None:
    """Removes the token, the context and the git settings that `login` saved.

    It asks the identity provider to revoke a refresh token. A token that you typed stays valid.

    \b
    Example:
      quorepo logout
    """
    contexts, before = load_contexts(), click.get_current_context().obj or {}
    name = name or before.get("cluster") or os.environ.get("QUOREPO_CONTEXT") or contexts.current
    path = contexts.get(name).login_file() if name else None
    if path is None:
        cause = f"context {name!r} was not made by quorepo login" if name else "not logged in"
        raise Failure(cause, unchanged=True, next_step="quorepo context list")
    remembered = path.with_name("previous-context")
    try:
        previous = remembered.read_text("utf-8") if remembered.exists() else ""
        if path.exists():
            with locked(path):  # or a running refresh would save it again
                _revoke(path)
                path.unlink()
        git_config.unconfigure(path)
        if path.parent.exists():
            shutil.rmtree(path.parent)
    except (OSError, Failure) as error:
        raise Failure(f"only partly logged out: {error}", exit_code=EXIT_PARTLY) from error
    rest, sentence = load_contexts().without(name), f"logged out of {name}"
    if contexts.current == name and previous in rest.contexts:
        rest = rest.with_context(rest.get(previous), use=True)
        sentence += f"; using context {previous} again"
    rest.save()
    emit_done({"removed": name, "current": rest.current}, output, sentence)


def _revoke(path: Path) -> None:
    try:
        login = load_login(path)
        if login.refresh_token:
            if not login.revocation_endpoint:
                raise Failure("the identity provider has no revocation endpoint")
            oidc.post(login.revocation_endpoint, login.client_id, token=login.refresh_token)
    except (Failure, LoginError) as error:
        note(f"warning: the token was not revoked: {error}")
