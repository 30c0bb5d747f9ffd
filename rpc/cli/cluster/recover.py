"""`quorepo cluster recover`: rebuilds a cluster that lost its majority from one stopped node."""

import asyncio
import dataclasses
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quorepo.cluster.groups import GROUPS
from quorepo.rpc.cli.cluster.takeover_dialog import (
    allow_laxer_option,
    iso_time,
    lost_revocations_line,
    next_steps,
    report_lines,
    reporting_incomplete_takeover,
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
@allow_laxer_option
@click.option(
    "--exported",
    is_flag=True,
    help="Every disk is exported: continue with this one, even if the other disks or the archive "
    "have another history, or cannot be compared.",
)
@click.option(
    "--drop-failing-entry",
    is_flag=True,
    help="Drop an entry that cannot be applied, and all later entries of its group. Needs every "
    "other member's disk as --compare, or its name as --lost.",
)
@click.option(
    "--lost",
    multiple=True,
    metavar="NAME",
    help="With --drop-failing-entry: this node's disk is permanently lost, with whatever it "
    "acknowledged; may be repeated.",
)
@output_option
def recover(
    config: str,
    compare: tuple[Path, ...],
    lost: tuple[str, ...],
    cluster_name: str | None,
    output: str,
    **flags: bool,
) -> None:
    """Recovers from a surviving node when the majority of a cluster is permanently lost.

    Stop the survivor, and run this on its machine as the user that runs the node. The survivor
    becomes the only member of a new cluster, with everything that its log holds. It refuses the old
    members, even if they come back. Writes that they acknowledged and this disk never received are
    lost. The command first shows what is certain, which log entries are not known to be committed,
    and since when writes may be missing. With --compare it continues only if this disk's log is the
    longest. It never joins two histories, as machines from snapshots may have.

    With backup.url, the command also supersedes the old cluster in the archive, waits until its
    lease has expired, and fetches any missing data from the archive. It refuses if it sees the old
    cluster still write there.

    If you can still start a majority, do that instead. Members of the old cluster must stay off;
    afterwards `quorepo cluster health` prints the commands to add them back.

    \b
    Examples:
      quorepo cluster recover --dry-run
      quorepo cluster recover --force
      quorepo cluster recover --compare /mnt/n2-data --dry-run -o json
    """
    require_linux()
    if lost and not flags["drop_failing_entry"]:
        raise click.UsageError("--lost needs --drop-failing-entry")
    from quorepo.cluster.backup.archive.succession import watch_time_s
    from quorepo.cluster.backup.site.takeover import Takeover

    dry_run = flags["dry_run"]
    with stopped_node(config, compare, dry_run=dry_run) as (node, scratch):
        survivors = _inspect(node.node.data_dir, compare, scratch)
        own = survivors[0]
        settings = dataclasses.replace(
            takeover_settings(node, "recover", flags),
            watch_s=watch_time_s(node.backup.segment_interval_s),
            exported=flags["exported"],
            drops_failing=flags["drop_failing_entry"],
            lost=lost,
        )
        takeover = Takeover(own, settings, survivors[1:])
        preview = takeover.preview({}, scratch)

        best, shown = takeover.most_advanced(preview), preview
        if best is not own:
            rival = Takeover(best, settings, [one for one in survivors if one is not best])
            with scratch_folder(scratch or own.data_dir) as folder:
                shown = rival.preview({}, folder)
        _show(node, survivors, best, shown, output if dry_run else None)
        takeover.check(preview)
        _refuse_shorter_log(own, best)
        if dry_run:
            note(f"dry run: {NOTHING_CHANGED}")
            return

        # An older copy is more often one restored node of a cluster that still works.
        if (node.backup.url or own.refused) and not takeover.is_prepared:
            _refuse_working_cluster(own, node)
        confirm_by_name(
            _danger(preview),
            own.cluster_id,
            force=flags["force"],
            typed=cluster_name,
            again=_forced_command(config, compare, lost, flags),
        )

        takeover.claim(note)
        with reporting_incomplete_takeover():
            report = takeover.complete({})

    def lines() -> None:
        new_id = report["new_cluster_id"]
        if report["archive"] or report["damaged"]:  # it may differ from the preview
            note("\n  ".join(["result:", *report_lines(report, node)]))
        click.echo(f"done: {best.node} is the only member of the new cluster {new_id}")
        if kept := report["kept_journal"]:
            click.echo(f"the old journal and the list of dropped changes stay in {kept}")
        for step in next_steps(node, config):
            click.echo(f"next: {step}")

    emit(_document(best, survivors, report), output, lines)


def _inspect(data_dir: Path, compare: Sequence[Path], scratch: Path | None) -> list[Survivor]:
    """Summarizes the node's own disk, and then the others. Raises Rejected, FatalError."""
    from quorepo.cluster.members.lost_majority import inspect_disk, require_one_cluster

    survivors = [asyncio.run(inspect_disk(data_dir, GROUPS, scratch))]
    for path in compare:  # these may be another user's, and are never changed
        with scratch_folder(scratch or data_dir) as folder:
            survivors.append(asyncio.run(inspect_disk(path, GROUPS, folder)))
    require_one_cluster(survivors)
    return survivors


def _danger(preview: Report) -> str:
    if preview["dropped"]:
        return "the changes that are listed as DROPPED are permanently lost"
    danger = "what the lost members acknowledged and this disk never received is permanently lost"
    return f"{danger}, unless the archive has it" if preview["archived_groups"] else danger


def _forced_command(
    config: str, compare: Sequence[Path], lost: Sequence[str], flags: dict[str, bool]
) -> str:
    words = ["quorepo", "cluster", "recover", "--config", config, "--force"]
    words += [f"--{name.replace('_', '-')}" for name in flags if flags[name] and name != "force"]
    words += [word for path in compare for word in ("--compare", str(path))]
    words += [word for name in lost for word in ("--lost", name)]
    return shlex.join(words)


def _refuse_shorter_log(own: Survivor, best: Survivor) -> None:
    if best is not own:
        raise Failure(
            f"the log in {best.data_dir} (node {best.node}) goes further than the one in "
            f"{own.data_dir}",
            unchanged=True,
            next_step=f"run this on {best.node}'s machine, with its configuration",
            exit_code=EXIT_REFUSED,
        )


def _refuse_working_cluster(survivor: Survivor, node: NodeConfig) -> None:
    """Raises Failure if the cluster still has a leader, so that trying a recovery on a copy of a
    disk cannot stop a working cluster.
    """
    from quorepo.cluster.backup.site.old_site import OldSite
    from quorepo.rpc.config.node_config import load_peer_credentials

    old = OldSite(survivor, load_peer_credentials(node))
    old.poll()
    if old.leaders and survivor.refused:
        raise Failure(
            f"the cluster still works, led by {', '.join(old.leaders)}, and has refused this disk",
            unchanged=True,
            next_step='see "A wrong disk" in docs/recovery.md; if all machines were restored from '
            "snapshots, stop the other nodes first",
            exit_code=EXIT_REFUSED,
        )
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
    """Says what would be lost; without `output`, on standard error."""
    document = _document(best, survivors, report)
    lines = [*_preview(best, survivors, report), *report_lines(report, node)]
    text = "\n".join([*lines, lost_revocations_line(document["access_as_of_ms"])])
    if output is None:
        note(text)
    else:
        emit(document, output, lambda: click.echo(text))


def _preview(best: Survivor, survivors: Sequence[Survivor], report: Report) -> list[str]:
    lines = [f"cluster {best.cluster_id}"]
    for survivor in survivors:
        ends = ", ".join(
            f"group {g.group} entry {g.last_index} of term {g.last_term}" for g in survivor.groups
        )
        chosen = "continues" if survivor is best else "is discarded"
        lines.append(
            f"survivor {survivor.node} ({survivor.data_dir}): log ends at {ends}; {chosen}"
        )
    for group in _kept(best, report):
        lines += _group_lines(group, best.node)
    lines.append(f"this disk has {len(best.repositories)} repositories:")
    lines += [f"  {path} at revision {counter}" for path, counter in best.repositories]
    return lines


def _kept(best: Survivor, report: Report) -> list[GroupSummary]:
    """Returns the summaries of a disk's groups, without the changes that are dropped."""
    cuts = {one["group"]: one["index"] for one in report["failing"]}
    groups = []
    for group in best.groups:
        stop = cuts.get(group.group, group.last_index + 1)
        pending = tuple(one for one in group.pending if one.index < stop)
        groups.append(dataclasses.replace(group, pending=pending))
    return groups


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
        for group in _kept(best, report)
    ]

    # Group 0 is the directory, which holds the users and grants.
    access_as_of_ms = report["result"][0]["not_known_after_ms"]
    if not report["archive"]:
        access_as_of_ms = min(access_as_of_ms, best.access_as_of_ms)
    return {
        "cluster_id": best.cluster_id,
        "goes_on": best.node,
        "survivors": disks,
        "groups": groups,
        "repositories": [
            {"path": path, "revision": revision} for path, revision in best.repositories
        ],
        "access_as_of_ms": access_as_of_ms,
        "lost": takeover_loss(report),
        **report,
    }
