"""`quorepo backup now`: waits until the archive has all acknowledged writes."""

import click
from click.core import ParameterSource

from quorepo.cluster.problem_kinds import Kind
from quorepo.rpc.cli.backup.status import backup_document
from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.failures import EXIT_FOUND, Failure
from quorepo.rpc.cli.common.options import Settings, common_options
from quorepo.rpc.cli.common.output import emit_done

_WAIT_S = 600.0


@click.command("now")
@click.option(
    "--base",
    is_flag=True,
    help="Also write a new base, which makes a restore faster. If the archive's folder is empty, "
    "begin the archive again there, so check the mounts first.",
)
@common_options
def command(settings: Settings, base: bool) -> None:
    """Waits until all changes acknowledged so far can be restored from the archive.

    The leaders upload pending changes, check that the store still has every object that a restore
    needs, and replace missing objects. Without --timeout the command waits ten minutes. Admins
    only. If a tier has lost files, the command archives all the rest and exits with 6.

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
    gaps = [
        one for one in status.problems if (one.kind, one.severity) == (Kind.BACKUP_GAP, "warning")
    ]
    if gaps:
        sentence += ", except lost files"
    emit_done(backup_document(status), settings.output, sentence)
    if gaps:
        raise Failure(gaps[0].what, next_step=gaps[0].next_step, exit_code=EXIT_FOUND)
