"""`quorepo whoami`: shows the identity that the caller's token authenticates."""

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.failures import ReadCommand
from quorepo.rpc.cli.common.options import Settings, common_options
from quorepo.rpc.cli.common.output import emit_done, moment
from quorepo.rpc.common.labels import with_label


@click.command("whoami", cls=ReadCommand)
@common_options
def command(settings: Settings) -> None:
    """Shows your name, your groups and your token's expiry.

    \b
    Example:
      quorepo whoami
    """
    with api_client(settings) as client:
        caller = client.access.caller()
    expires = moment(caller.expire_time) if caller.expire_time else None
    document = {
        "actor": caller.actor,
        "label": caller.label,
        "groups": list(caller.groups),
        "expires": expires,
        "url": caller.git_url,
        "context": settings.cluster or None,
    }
    lines = [f"{with_label(caller.actor, caller.label)} at {caller.git_url}"]
    if caller.groups:
        lines.append(f"groups: {', '.join(caller.groups)}")
    lines.append(f"current token expires: {expires or 'never'}")
    emit_done(document, settings.output, "\n".join(lines))
