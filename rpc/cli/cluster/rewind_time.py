"""`quorepo cluster rewind-time`: resets the Raft log's timestamps after the clocks were ahead."""

import time
from collections.abc import Iterator
from typing import Any

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.confirm import confirm
from quorepo.rpc.cli.common.options import Settings, common_options
from quorepo.rpc.cli.common.output import emit_done, note


@click.command("rewind-time")
@click.option("--dry-run", is_flag=True, help="Only show what would happen.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@common_options
def rewind_time(dry_run: bool, yes: bool, settings: Settings) -> None:
    """Resets log time to the current time, after the clocks have run ahead.

    Correct the clocks first. Changes that are dated in the future get the current time, which
    cannot be undone. Use an admin token from auth.tokens_file, because other tokens may appear
    expired. See docs/troubleshooting.md#wrong-clocks.

    \b
    Example:
      quorepo cluster rewind-time
    """
    from google.protobuf.json_format import MessageToDict

    from quorepo.v1 import cluster_pb2

    with api_client(settings) as client:

        def call(*, dry_run: bool) -> dict[str, Any]:
            request = cluster_pb2.RewindTimeRequest(dry_run=dry_run)
            request.now.FromSeconds(int(time.time()))
            return MessageToDict(
                client.call(request),
                always_print_fields_with_no_presence=True,
                preserving_proto_field_name=True,
            )

        report = call(dry_run=True)
        if report["was_ahead"] and not dry_run:
            if not yes:
                note("\n".join(_lines(report, "would go")))
            question = f"Is it really {report['to_time']} now?"
            confirm(question, yes=yes, again="quorepo cluster rewind-time --yes")
            report = call(dry_run=False)
    lines = _lines(report, "would go" if dry_run and report["was_ahead"] else "went")
    emit_done({"dry_run": dry_run, **report}, settings.output, "\n".join(lines))


def _lines(report: dict[str, Any], verb: str) -> Iterator[str]:
    if not report["was_ahead"]:
        yield "log time is not ahead of this node's clock"
    if "to_time" in report:
        yield f"log time {verb} back from {report['from_time']} to {report['to_time']}"
        yield f"the last change before the jump was at {report['trusted_time']}"
    yield from (f"can be undeleted again: {path}" for path in report["recoverable"])
    yield from (f"only a backup can bring back: {path}" for path in report["unrecoverable"])
    if report["issued"]:
        yield "issued during the jump, so they may expire too late; replace them:"
    for one in report["issued"]:
        yield f"  {one['kind']} {one['id']} of {one['user']}, until {one['expire_time']}"
