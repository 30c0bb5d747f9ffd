"""`quorepo backup now`: waits until the archive has everything."""

from __future__ import annotations

import click
from click.core import ParameterSource

from quorepo.rpc.cli.backup.status import backup_document
from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.options import Settings, common_options
from quorepo.rpc.cli.common.output import emit_done

_WAIT_S = 600.0


@click.command("now")
@click.option("--base", is_flag=True, help="Also write a new base, which makes a restore faster.")
@common_options
def command(settings: Settings, base: bool) -> None:
    """Returns when the archive can restore everything that was acknowledged before.

    The leaders upload what is waiting, check that the store still has every object that a restore
    needs, and replace what it lost. Without --timeout the command waits ten minutes. Only for
    admins.

    \b
    Examples:
      quorepo backup now
      quorepo backup now --base --timeout 3600
    """
    source = click.get_current_context().get_parameter_source("timeout_s")
    wait_s = _WAIT_S if source is ParameterSource.DEFAULT else settings.timeout_s
    with api_client(settings) as client:
        status = client.backup.now(base=base, timeout_s=wait_s)
    sentence = f"everything acknowledged so far is in {status.url} (timeline {status.timeline})"
    emit_done(backup_document(status), settings.output, sentence)
