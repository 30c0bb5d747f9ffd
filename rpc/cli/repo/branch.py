"""`quorepo repo default-branch`: what a clone checks out."""

from __future__ import annotations

import click

from quorepo.rpc.cli.common.completers import complete_repository
from quorepo.rpc.cli.common.shared_options import Settings, common_options


@click.command("default-branch")
@click.argument("path", shell_complete=complete_repository)
@click.argument("branch", default="")
@common_options
def default_branch(path: str, branch: str, settings: Settings) -> None:
    """Shows the branch that a clone checks out, or sets it to BRANCH.

    BRANCH need not exist yet.

    \b
    Examples:
      quorepo repo default-branch team/app
      quorepo repo default-branch team/app trunk
    """
    from quorepo.rpc.cli.common.api import api_client, text
    from quorepo.rpc.cli.common.output import emit, emit_done, say

    with api_client(settings) as client:
        if branch:
            client.refs.set_default_branch(path, branch)
        name = text(client.refs.default_branch(path).name)
    document = {"path": path, "default_branch": name}
    if branch:
        emit_done(document, settings.output, f"the default branch of {path} is {name}")
    else:
        emit(document, settings.output, lambda: say(name))
