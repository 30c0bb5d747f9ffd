"""`quorepo backup verify`: tests the backup by restoring it into a scratch folder."""

from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.backup.archive_options import ArchiveOptions, backup_options
from quorepo.rpc.cli.common.failures import EXIT_FOUND, Failure
from quorepo.rpc.cli.common.options import Settings
from quorepo.rpc.cli.common.output import emit, note, say
from quorepo.storage.names import normalize_path

if TYPE_CHECKING:
    from quorepo.cluster.backup.archive.maintenance.trial_report import Report


_SAMPLE = 20
_SHOWN_MAX = 50


@click.command("verify")
@click.option(
    "--all", "everything", is_flag=True, help="All repositories, including older restore points."
)
@click.option(
    "--sample",
    metavar="N",
    type=click.IntRange(min=0),
    help=f"This many repositories, chosen at random; 0: all.  [default: {_SAMPLE}]",
)
@click.option("--repository", metavar="PATH", help="Only this repository.")
@backup_options
def command(
    source: ArchiveOptions,
    settings: Settings,
    everything: bool,
    sample: int | None,
    repository: str | None,
) -> None:
    """Restores repositories into a scratch folder, and checks checksums and reachability.

    The folder needs space for the states and the largest repository. The command records the result
    in the archive, and marks damaged objects so that the next base rewrites them. Damage to older
    restore points is a failure only with --all. The exit code is 6 for damage, and 3 if the store
    does not answer. Without --from and --config it asks the cluster where the archive is.

    \b
    Examples:
      quorepo backup verify
      quorepo backup verify --all --from file:///mnt/backup --scratch /var/tmp
    """
    from quorepo.cluster.backup.archive.faults import ArchiveUnavailable
    from quorepo.cluster.backup.archive.maintenance.trial_report import record_report
    from quorepo.cluster.backup.archive.maintenance.trial_restore import Scope, verify

    if everything + (sample is not None) + (repository is not None) > 1:
        raise click.UsageError("Give only one of --all, --sample and --repository.")

    with source.opened() as archive, source.scratch() as scratch:
        if repository is not None:
            scope = Scope(path=normalize_path(repository))
        elif everything:
            scope = Scope(everything=True)
        else:
            scope = Scope(_SAMPLE if sample is None else sample)
        report = verify(archive, scope, scratch)

        is_recorded = True
        try:
            record_report(archive, report)
        except ArchiveUnavailable as error:
            is_recorded = False
            note(f"warning: the verdict is not recorded, and damage is not marked: {error}")

    emit({**report.document(), "recorded": is_recorded}, settings.output, lambda: _print(report))
    if not report.passed:
        raise _damage_failure(report, is_all_marked=everything and is_recorded)


def _damage_failure(report: Report, *, is_all_marked: bool) -> Failure:
    """Returns the failure for a report of damage, with the steps that repair the archive."""
    problem = "the archive is damaged"
    step = "quorepo backup now --base archives the current state again; then verify again"
    if any(finding.is_node_at_fault for finding in report.findings if finding.fails):
        problem = "the backup has copied a node's damaged state"
        step = f"first run quorepo cluster verify until it passes. After that, {step}"
    elif not is_all_marked:
        step = f"quorepo backup verify --all marks all damage if it may write, and {step}"

    if report.present_is_sound:
        step += ". Lost older restore points fail --all until they expire"
    return Failure(problem, next_step=step, exit_code=EXIT_FOUND)


def _print(report: Report) -> None:
    findings = sorted(report.findings, key=lambda finding: not finding.fails)
    for finding in findings[:_SHOWN_MAX]:
        say(f"{'damage' if finding.fails else 'warning'}: {finding.text}")
        say(f"  moments: {finding.moments}")
        if finding.from_ms is not None:
            say(f"  repositories: {', '.join(sorted(finding.repositories)) or 'any'}")
    if findings[_SHOWN_MAX:]:
        say(f"-o json shows {len(findings) - _SHOWN_MAX} more findings")
    verdict = "FAILED, but the latest state is intact" if report.present_is_sound else "FAILED"
    say(
        f"{'passed' if report.passed else verdict} ({report.scope}, timeline {report.timeline}); "
        f"repositories restored: {report.repositories:,}, packs: {report.packs:,}, "
        f"bytes: {report.pack_bytes:,}"
    )
