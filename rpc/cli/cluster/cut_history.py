"""`quorepo cluster cut-history`: removes old history for good."""

from __future__ import annotations

from datetime import datetime

import click

from quorepo.rpc.cli.common.moments import PointInTime
from quorepo.rpc.cli.common.shared_options import Settings, common_options


@click.command("cut-history")
@click.option(
    "--before", type=PointInTime(deletes=True), required=True, help="ISO 8601, or '90d ago'."
)
@click.option("--yes", is_flag=True, help="Do not ask.")
@common_options
def cut_history(before: datetime, yes: bool, settings: Settings) -> None:
    """Removes old ref logs, events and audited changes for good.

    Refs and commits stay. So does the history of the last storage.prune_grace_s, and at least of
    26 hours. With storage.history_retention_s the cluster cuts by itself.

    \b
    Example:
      quorepo cluster cut-history --before '90d ago'
    """
    from quorepo.rpc.cli.common.api import api_client, moment
    from quorepo.rpc.cli.common.confirm import confirm
    from quorepo.rpc.cli.common.output import emit_done, note

    wanted = before.replace(microsecond=0)
    again = f"quorepo cluster cut-history --before {moment(wanted)} --yes"
    confirm(f"Remove the history before {moment(wanted)} for good?", yes=yes, again=again)
    with api_client(settings) as client:
        cut = client.cluster.cut_history(wanted)
    if cut.before != wanted:
        note(
            "newer history stays for storage.prune_grace_s, at least 26 hours; "
            "a restore starts that time again"
        )
    reached = moment(cut.before) if cut.before else None
    done = f"removed {cut.rows} rows of history before {reached}" if reached else "removed nothing"
    emit_done({"rows": cut.rows, "before": reached}, settings.output, done)
