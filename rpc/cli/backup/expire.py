"""`quorepo backup expire`: deletes backup data that is older than the retention."""

import time
from typing import Any

import click

from quorepo.rpc.cli.backup.archive_options import (
    ArchiveOptions,
    backup_options,
    reporting_incomplete,
)
from quorepo.rpc.cli.common.confirm import confirm
from quorepo.rpc.cli.common.options import Settings
from quorepo.rpc.cli.common.output import emit_done, note
from quorepo.rpc.cli.common.unit_options import Duration, Retention, duration_text


@click.command("expire")
@click.option(
    "--keep",
    "keep_s",
    type=Retention(),
    required=True,
    help="How far back restores must be possible, such as 30d or 6mo.",
)
@click.option(
    "--wait",
    "wait_s",
    type=Duration(min_s=0),
    default="1d",
    show_default=True,
    help="Delete only what was marked this long ago. Less can harm a running upload or restore.",
)
@click.option("--dry-run", is_flag=True, help="Only show what would happen.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@backup_options
def command(
    source: ArchiveOptions,
    settings: Settings,
    keep_s: float,
    wait_s: float,
    dry_run: bool,
    yes: bool,
) -> None:
    """Deletes backup data that no restore within --keep needs. Run it daily, from one machine.

    One run marks such objects. Another run, at least a day later, deletes those that are still
    unneeded. The newest intact base is always kept. Nothing expires while the retained log or bases
    are damaged. The store's credentials must allow deleting. Without --from and --config the
    command asks the cluster where the archive is.

    --keep counts back from now, but from at most two hours after the archive's end. So neither a
    clock that is ahead nor a backup that has stopped shortens what you can restore.

    \b
    Examples:
      quorepo backup expire --keep 30d --dry-run
      quorepo backup expire --keep 30d --from file:///mnt/backup
    """
    from quorepo.cluster.backup.archive.maintenance.archive_expiry import (
        WAIT_MS,
        expire,
        plan_expiry,
        silence_ms,
    )
    from quorepo.cluster.backup.archive.replay import time_text

    wait = duration_text(wait_s)
    now_ms, wait_ms = time.time_ns() // 1_000_000, int(wait_s * 1000)
    if wait_ms < WAIT_MS:
        note(
            f"warning: --wait is {wait}; below a day, a running upload or restore can lose objects"
        )
    with source.opened() as archive, source.scratch() as scratch:
        if not dry_run:
            archive.bucket.check_writer()
        keep_ms = min(int(keep_s * 1000) + silence_ms(archive, now_ms), now_ms)
        plan = plan_expiry(archive, scratch, now_ms=now_ms, keep_ms=keep_ms, wait_ms=wait_ms)
        document = {
            "dry_run": dry_run,
            "keep_from": time_text(plan.keep_from_ms),
            "deleted": len(plan.bases_to_delete) + len(plan.to_delete),
            "deleted_bytes": plan.size_bytes(plan.to_delete),
            "deleted_records": len(plan.records_to_delete),
            "marked": len(plan.to_mark),
            "marked_bytes": plan.size_bytes(plan.to_mark),
            "waiting": len(plan.waiting),
            "waiting_bytes": plan.size_bytes(plan.waiting),
        }
        if not dry_run and (document["deleted"] or plan.to_mark or plan.records_to_delete):
            if not yes:
                note(_lines(document, wait, is_done=False))
            question = (
                f"Give up restoring to any time before {document['keep_from']} in {source.url}?"
            )
            confirm(question, yes=yes, again="repeat the command with --yes")
            with reporting_incomplete("the expiry"):
                expire(archive, plan)
    emit_done(document, settings.output, _lines(document, wait, is_done=not dry_run))


def _lines(document: dict[str, Any], wait: str, *, is_done: bool) -> str:
    verbs = ("deleted", "marked") if is_done else ("would delete", "would mark")
    labels = zip(("deleted", "marked", "waiting"), (*verbs, "marked before"), strict=True)
    lines = [f"the moments from {document['keep_from']} on are kept"]
    for key, label in labels:
        lines.append(f"{label}: {document[key]:,} objects, {document[f'{key}_bytes']:,} bytes")
    lines[1] += f", and {document['deleted_records']:,} small records"
    if document["marked"] or document["waiting"]:
        lines.append(f"a later run deletes the marked objects, after --wait {wait}")
    return "\n".join(lines)
