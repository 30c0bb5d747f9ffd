"""`quorepo cluster recover`: rebuilds a cluster from a stopped survivor of a lost majority."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quorepo.rpc.cli.cluster.takeover_dialog import (
    access_line,
    after_claim,
    iso_time,
    next_steps,
    report_lines,
    stopped_node,
    takeover_loss,
    takeover_settings,
    without_archive_option,
)
from quorepo.rpc.cli.common.confirm import confirm_by_name
from quorepo.rpc.cli.common.failures import EXIT_REFUSED, Failure
from quorepo.rpc.cli.common.options import config_option, output_option
from quorepo.rpc.cli.common.output import emit, note
from quorepo.rpc.cli.common.platforms import require_linux
from quorepo.rpc.cli.common.scratch import scratch_folder
from quorepo.storage.certainty import NOTHING_CHANGED

if TYPE_CHECKING:
    from quorepo.cluster.backup.site.takeover import Report
    from quorepo.cluster.members.lost_majority import GroupSummary, Survivor
    from quorepo.rpc.config.node_config import NodeConfig


@click.command("recover")
@config_option()
@click.option(
    "--compare",
    multiple=True,
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="DIR",
    help="Data directory of another survivor, as a copy on this machine; may be repeated.",
)
@click.option("--dry-run", is_flag=True, help="Show what would be lost, change nothing.")
@click.option("--force", is_flag=True, help="Recover, after you have typed the cluster's name.")
@click.option("--cluster-name", help="The cluster's id, so that the command does not ask for it.")
@without_archive_option
@output_option
def recover(
    config: str,
    compare: tuple[Path, ...],
    dry_run: bool,
    force: bool,
    cluster_name: str | None,
    without_archive: bool,
    output: str,
) -> None:
    """Recovers from a surviving node when the majority of a cluster is permanently lost.

    Stop the survivor, and run this on its machine as the user that runs the node. The survivor
    becomes the only member of a new cluster, with everything that its log holds. It refuses the old
    members, even if they come back. Writes that they acknowledged and this disk never received are
    lost. The command first shows what is certain, which log entries are not known to be committed,
    and since when writes may be missing. With --compare it continues only if this disk's log is the
    longest.

    With backup.url, the command also supersedes the old cluster in the archive, waits until its
    lease has expired, and fetches any missing data from the archive.

    If you can still start a majority, do that instead. Members of the old cluster must stay off;
    afterwards `quorepo cluster health` prints the commands to add them back.

    \b
    Examples:
      quorepo cluster recover --dry-run
      quorepo cluster recover --force
      quorepo cluster recover --compare /mnt/n2-data --dry-run -o json
    """
    require_linux()
    from quorepo.cluster.backup.site.takeover import Takeover
    from quorepo.cluster.core import GROUPS
    from quorepo.cluster.members.lost_majority import furthest, inspect_disk

    with stopped_node(config, compare, dry_run=dry_run) as (node, scratch):
        survivors = [asyncio.run(inspect_disk(node.node.data_dir, GROUPS, scratch))]
        for path in compare:  # these may be another user's, and are never changed
            with scratch_folder(scratch or node.node.data_dir) as folder:
                survivors.append(asyncio.run(inspect_disk(path, GROUPS, folder)))
        best = furthest(survivors)

        settings = takeover_settings(node, "recover", without_archive=without_archive)
        takeover = Takeover(best, settings)
        with scratch_folder(scratch or node.node.data_dir) as folder:
            preview = takeover.preview({}, scratch if best is survivors[0] else folder)
        _show(node, survivors, best, preview, output if dry_run else None)
        if dry_run:
            note(f"dry run: {NOTHING_CHANGED}")
            return

        if node.backup.url and not takeover.is_prepared:
            _refuse_working_cluster(best, node)
        confirm_by_name(
            "what the lost members acknowledged and this disk never received is permanently lost"
            + (", unless the archive has it" if takeover.logs else ""),
            best.cluster_id,
            force=force,
            typed=cluster_name,
            again=f"quorepo cluster recover --config {shlex.quote(config)} --force"
            + (" --without-archive" if without_archive else ""),
        )

        takeover.claim(note)
        with after_claim():
            report = takeover.complete({})

    def lines() -> None:
        new_id = report["new_cluster_id"]
        if report["archive"] or report["damaged"]:  # it may differ from the preview
            note("\n  ".join(["result:", *report_lines(report, node)]))
        click.echo(f"done: {best.node} is the only member of the new cluster {new_id}")
        for step in next_steps(node, config):
            click.echo(f"next: {step}")

    emit(_document(best, survivors, report), output, lines)


def _refuse_working_cluster(survivor: Survivor, node: NodeConfig) -> None:
    """Raises Failure if the cluster has a leader: a trial on a disk's copy must not stop it."""
    from quorepo.cluster.backup.site.old_site import OldSite
    from quorepo.rpc.config.node_config import load_peer_credentials

    old = OldSite(survivor, load_peer_credentials(node))
    old.ask()
    if old.leaders:
        raise Failure(
            f"the cluster still works, led by {', '.join(old.leaders)}, and a recovery would "
            "supersede it",
            unchanged=True,
            next_step="for a trial on a copy, remove backup.url from its configuration; otherwise "
            "stop the other nodes first",
            exit_code=EXIT_REFUSED,
        )


def _show(
    node: NodeConfig,
    survivors: Sequence[Survivor],
    best: Survivor,
    report: Report,
    output: str | None,
) -> None:
    """Says what would be lost; without `output`, on standard error. Raises Failure unless the
    node's own log is the longest."""
    document = _document(best, survivors, report)
    lines = [*_preview(best, survivors), *report_lines(report, node)]
    text = "\n".join([*lines, access_line(document["access_as_of_ms"])])
    if output is None:
        note(text)
    else:
        emit(document, output, lambda: click.echo(text))
    if best.data_dir != node.node.data_dir:
        raise Failure(
            f"the log in {best.data_dir} (node {best.node}) goes further than the one in "
            f"{node.node.data_dir}",
            unchanged=True,
            next_step=f"run this on {best.node}'s machine, with its configuration",
            exit_code=EXIT_REFUSED,
        )


def _preview(best: Survivor, survivors: Sequence[Survivor]) -> list[str]:
    lines = [f"cluster {best.cluster_id}"]
    for survivor in survivors:
        ends = ", ".join(
            f"group {g.group} entry {g.last_index} of term {g.last_term}" for g in survivor.groups
        )
        chosen = "goes on" if survivor is best else "is given up"
        lines.append(
            f"survivor {survivor.node} ({survivor.data_dir}): log ends at {ends}; {chosen}"
        )
    for group in best.groups:
        lines += _group_lines(group, best.node)
    lines.append(f"this disk has {len(best.repositories)} repositories:")
    lines += [f"  {path} at revision {counter}" for path, counter in best.repositories]
    return lines


def _group_lines(group: GroupSummary, node: str) -> list[str]:
    others = [name for name in group.voters if name != node]
    lines = [
        f"group {group.group}: {len(group.voters)} voters ({', '.join(group.voters)}); "
        f"{', '.join(others) or 'nobody'} will be removed",
        f"  certain: everything up to entry {group.applied_index} is committed and stays",
        f"  not certain: {len({entry.index for entry in group.pending})} later entries in the log; "
        "they stay, though the clients may have been told that the outcome is unknown",
    ]
    for entry in group.pending:
        refs = f" {' '.join(entry.refs)}" if entry.refs else ""
        lines.append(
            f"    entry {entry.index} of term {entry.term}, {iso_time(entry.time_ms)}: "
            f"{entry.what} {entry.repository}{refs} (request {entry.request_id or '-'})"
        )
    return lines


def _document(best: Survivor, survivors: Sequence[Survivor], report: Report) -> dict[str, Any]:
    """Returns what `-o json` prints for a recovery from `best`, or for its preview."""
    disks = [
        {
            "node": survivor.node,
            "data_dir": str(survivor.data_dir),
            "reach": [list(position) for position in survivor.reach],
        }
        for survivor in survivors
    ]

    groups = [
        {
            "group": group.group,
            "voters": list(group.voters),
            "certain_up_to": group.applied_index,
            "log_ends_at": group.last_index,
            "not_known_after_ms": group.last_time_ms,
            "not_certain": [
                {
                    "index": entry.index,
                    "term": entry.term,
                    "time_ms": entry.time_ms,
                    "what": entry.what,
                    "repository": entry.repository or None,
                    "refs": list(entry.refs),
                    "request_id": entry.request_id or None,
                }
                for entry in group.pending
            ],
        }
        for group in best.groups
    ]

    # Group 0 is the directory, which holds the users and grants.
    archived_ms = report["result"][0]["not_known_after_ms"] if report["archive"] else 0
    return {
        "cluster_id": best.cluster_id,
        "goes_on": best.node,
        "survivors": disks,
        "groups": groups,
        "repositories": [
            {"path": path, "revision": revision} for path, revision in best.repositories
        ],
        "access_as_of_ms": archived_ms or best.access_as_of_ms,
        "lost": takeover_loss(report),
        **report,
    }
