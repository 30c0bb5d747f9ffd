"""Computes the backup's status from the reports of the nodes' core processes.

Pure; the edge uses it, so it must not import the object store.
"""

import math
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from quorepo.cluster.members.fitness import Sign, own_signs
from quorepo.cluster.node_phase import NodePhase
from quorepo.cluster.problem_kinds import Kind
from quorepo.internal.v1 import archiver_pb2, core_pb2
from quorepo.v1 import backup_pb2

if TYPE_CHECKING:  # it loads pydantic, which would slow down `quorepo status`
    from quorepo.cluster.backup.backup_config import BackupSection

GAP_SHOWN_MS = 86_400_000
_JOURNAL_USED_MAX = 0.5
_BACKLOG_MS_MIN = 30_000
_VERIFICATION_GRACE_S = 3600.0

_Reports = Mapping[str, archiver_pb2.CoreBackup]


def backup_reports(status: core_pb2.CoreStatus) -> _Reports:
    """Returns the backup report of each node that answered and has a backup.url."""
    return {view.node: view.backup for view in status.views if view.backup.url}


def describe_silent_archiver(node: str, silent_ms: int) -> tuple[str, str]:
    """Returns the problem text and the suggested fix for a node whose archiver process has not
    reported for `silent_ms`.
    """
    what = f"the archiver of {node} has been silent for {silent_ms // 1000} s"
    step = f"check the log of {node}; it restarts a hung archiver after about a minute"
    return what, step


def backup_status(
    status: core_pb2.CoreStatus, config: BackupSection, *, for_admin: bool = False
) -> backup_pb2.BackupStatus:
    """Combines the nodes' reports into the API's backup status: progress, lag and problems.

    Only an admin learns where the archive is.
    """
    reports = backup_reports(status)
    answer = backup_pb2.BackupStatus(
        enabled=bool(reports or config.url), written_bytes=status.backup.written_bytes
    )
    if for_admin:
        answer.url = config.url
        answer.key_file = str(config.key_file or "")
        answer.key_id = status.backup.key_id
    if not reports:
        return answer

    answer.problems.extend(_of_nodes(status, reports, for_admin))
    behind_ms, unknown_ms = _add_groups(answer, status, reports)

    directory = answer.groups[0].group
    surveyed = reports[_best_informed(reports, directory)]
    survey = surveyed.survey
    _add_survey(answer, survey)

    begun_ms = surveyed.groups[directory].progress.begun_ms
    answer.problems.extend(_of_lag(behind_ms, unknown_ms, reports, config))
    answer.problems.extend(_of_verification(survey, begun_ms, status.condition.clock_ms, config))
    return answer


def _add_groups(
    answer: backup_pb2.BackupStatus, status: core_pb2.CoreStatus, reports: _Reports
) -> tuple[int, int]:
    """Adds each group's progress and gaps to `answer`.

    Returns the largest known lag, and the longest time for which the progress of a group with a
    leader has been unknown, both in milliseconds.
    """
    # A leader without a backup.url reports nothing, and archives nothing.
    may_lead_unseen = any(view.groups and not view.backup.url for view in status.views)

    behind_ms = unknown_ms = 0
    for number in sorted(group.group for group in status.groups):
        node = _best_informed(reports, number)
        known = reports[node].groups[number]
        group = answer.groups.add(
            group=number,
            node=node if known.leading_term else "",
            archived_index=known.progress.index,
        )

        # Without a leader, more may have been archived or acknowledged than this node knows.
        is_led = known.leading_term or may_lead_unseen
        if is_led and known.progress.index:
            group.behind_entries = known.behind_entries
            group.behind_s = known.behind_ms / 1000
            behind_ms = max(behind_ms, known.behind_ms)
        else:
            group.behind_unknown = True
            group_unknown_ms = known.unknown_ms if known.HasField("unknown_ms") else known.behind_ms
            unknown_ms = max(unknown_ms, group_unknown_ms if is_led else 0)

        if known.progress.base_ms:
            group.base_time.FromMilliseconds(known.progress.base_ms)
        answer.timeline = max(answer.timeline, known.progress.timeline)
        answer.problems.extend(_of_gap(number, known, reports, status.condition.clock_ms))

    if not any(group.behind_unknown for group in answer.groups):
        answer.behind_s = behind_ms / 1000
    return behind_ms, unknown_ms


def _add_survey(answer: backup_pb2.BackupStatus, survey: archiver_pb2.ArchiveSurvey) -> None:
    """Adds the archive's size, oldest moment and last verification to `answer`."""
    answer.size_bytes = survey.size_bytes
    answer.verification_passed = survey.verification_passed
    if survey.oldest_ms:
        answer.oldest_time.FromMilliseconds(survey.oldest_ms)
    if survey.verified_ms:
        answer.verification_time.FromMilliseconds(survey.verified_ms)


def _best_informed(reports: _Reports, group: int) -> str:
    known = {node: report.groups[group] for node, report in reports.items()}
    return max(known, key=lambda node: (known[node].leading_term, known[node].progress.index))


def _warning(kind: Kind, what: str, next_step: str, detail: str = "") -> backup_pb2.BackupProblem:
    return backup_pb2.BackupProblem(
        kind=kind, severity="warning", what=what, next_step=next_step, detail=detail
    )


def _of_nodes(
    status: core_pb2.CoreStatus, reports: _Reports, for_admin: bool
) -> Iterator[backup_pb2.BackupProblem]:
    same = "give every node the same [backup] section and version, and restart it"
    variants: dict[str, list[str]] = {}
    for view in sorted(status.views, key=lambda view: view.node):
        if view.groups and view.phase != NodePhase.REMOVED:
            variants.setdefault(view.backup.url, []).append(view.node)
    for node in variants.pop("", ()):
        what = f"{node} has no backup.url: nothing is archived while it leads"
        yield _warning(Kind.BACKUP_DIFFERS, what, same)
    if len(variants) > 1:
        sides = " versus ".join(", ".join(nodes) for nodes in variants.values())
        yield _warning(Kind.BACKUP_DIFFERS, f"backup.url differs between the nodes: {sides}", same)

    signs = {view.node: own_signs(view) for view in status.views}
    for node, report in sorted(reports.items()):
        if Sign.ARCHIVE_UNREACHABLE in signs[node] and not report.problems:
            what = f"backup on {node}: reads of the archive hang or fail"
            step = f"on {node}: check the mount, or the network and the credentials, of backup.url"
            yield _warning(Kind.BACKUP_FAILING, what, step)
        if Sign.ARCHIVER_SILENT in signs[node]:
            what, step = describe_silent_archiver(node, report.silent_ms)
            yield _warning(Kind.BACKUP_FAILING, what, step)
        if report.sweep_held_ms:
            yield _warning(
                Kind.BACKUP_BACKLOG,
                f"a running base has kept {node} from deleting old files for "
                f"{math.ceil(report.sweep_held_ms / 60_000)} min, so its disk is filling up",
                "check the store's speed and the free disk space; the sweep resumes after the base",
            )
        for one in {problem.what: problem for problem in report.problems}.values():
            what, detail = f"backup on {node}: {one.what}", one.detail if for_admin else ""
            kind = Kind.BACKUP_GAP if one.tells_of_loss else Kind.BACKUP_FAILING
            yield _warning(kind, what, one.next_step, detail)


def _of_gap(
    group: int, known: archiver_pb2.CoreBackupGroup, reports: _Reports, now_ms: int
) -> Iterator[backup_pb2.BackupProblem]:
    """Yields a group's newest gap. `known` is the view of the node that knows the group best."""
    progress = known.saved_progress if known.saved_progress.index else known.progress
    first_index = known.first_index
    if not known.leading_term:  # the next leader may be the node with the longest journal
        first_index = min(report.groups[group].first_index for report in reports.values())

    what = f"the archive has a gap: {progress.gap}"
    if 0 < progress.index < first_index:  # the archiver finds this only when the store answers
        yield _warning(
            Kind.BACKUP_GAP,
            f"the archive has a gap: the journal of group {group} has dropped entries from "
            f"{progress.index + 1} on, which were never archived",
            "quorepo backup status; when the store works again, a new base closes the gap",
        )
    elif progress.gap and progress.broken_ms:
        yield _warning(
            Kind.BACKUP_GAP, what, "quorepo backup now waits for the base that closes it"
        )
    elif progress.gap and now_ms - progress.gap_ms < GAP_SHOWN_MS:
        step = "no action: a new base has closed it; quorepo backup list shows what is restorable"
        yield backup_pb2.BackupProblem(
            kind=Kind.BACKUP_GAP, severity="info", what=what, next_step=step
        )


def _of_lag(
    behind_ms: int, unknown_ms: int, reports: _Reports, config: BackupSection
) -> Iterator[backup_pb2.BackupProblem]:
    lag_ms = max(behind_ms, unknown_ms)
    if lag_ms > config.behind_s_max * 1000:
        what = f"the backup is {lag_ms / 1000:.0f} s behind"
        if unknown_ms > behind_ms:
            what = f"the backup's progress has been unknown for {lag_ms / 1000:.0f} s"
        yield _warning(Kind.BACKUP_BEHIND, what, "quorepo backup status; check the store's speed")
    full = sorted(node for node, one in reports.items() if one.journal_used > _JOURNAL_USED_MAX)
    if full and lag_ms > _BACKLOG_MS_MIN:
        yield _warning(
            Kind.BACKUP_BACKLOG,
            f"the journal of {', '.join(full)} is above half of backup.journal_bytes_max; at the "
            "limit the archive gets a gap",
            "bring the store back, or raise backup.journal_bytes_max",
        )


def _of_verification(
    survey: archiver_pb2.ArchiveSurvey, begun_ms: int, now_ms: int, config: BackupSection
) -> Iterator[backup_pb2.BackupProblem]:
    if begun_ms > now_ms and survey.verified_ms:  # the timeline began under a clock that was ahead
        begun_ms = 0
    age_s = (now_ms - (max(survey.verified_ms, begun_ms) or now_ms)) / 1000
    is_late = age_s > 2 * config.verify_interval_s + _VERIFICATION_GRACE_S
    if survey.verified_ms and not survey.verification_passed:
        what = "the last verification of the backup failed"
        step = "quorepo cluster verify, then quorepo backup now --base, then quorepo backup verify"
        yield _warning(Kind.BACKUP_UNSOUND, what, step)
    elif config.verify_interval_s and survey.size_bytes and is_late:
        what = f"the backup has not been verified for {age_s / 3600:.0f} hours"
        yield _warning(Kind.BACKUP_UNVERIFIED, what, "quorepo backup verify")
