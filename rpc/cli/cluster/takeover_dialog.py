"""The options, checks and reports that `quorepo cluster recover` and `take-over` share."""

import contextlib
import datetime
import shlex
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quorepo.rpc.cli.common.failures import EXIT_REFUSED, EXIT_UNAVAILABLE, EXIT_UNKNOWN, Failure
from quorepo.rpc.cli.common.output import note
from quorepo.rpc.cli.common.scratch import scratch_folder
from quorepo.storage.certainty import without_conclusion
from quorepo.storage.disk.presence import is_dir

if TYPE_CHECKING:
    from quorepo.cluster.backup.site.takeover import Report, TakeoverSettings
    from quorepo.rpc.config.node_config import NodeConfig


_LOCK_WAIT_S = 0.5

without_archive_option = click.option(
    "--without-archive",
    is_flag=True,
    help="Do not use backup.url now: writes that only the archive has are lost, and the old "
    "cluster is fenced only when this node reaches the archive.",
)
allow_laxer_option = click.option(
    "--allow-laxer-settings",
    is_flag=True,
    help="Begin the new cluster even if --config hides fewer refs or deletes data earlier than "
    "the old cluster did.",
)


@contextlib.contextmanager
def stopped_node(
    config: str, others: Sequence[Path] = (), *, dry_run: bool
) -> Iterator[tuple[NodeConfig, Path | None]]:
    """Locks the data directories of a stopped node and of `others` for the `with` body, and
    converts the errors raised there into a command's Failure.

    Yields the configuration, and for a dry run the scratch folder that takes all its writes.
    """
    from quorepo.cluster.backup.archive.faults import ArchiveRefused, ArchiveUnavailable
    from quorepo.cluster.state.failing_entry import REMEDY, FailingEntry
    from quorepo.rpc.config.node_config import load_config
    from quorepo.storage.disk.disk_error import (
        describe_failure,
        read_disk_error,
        refuse_failed_disk,
    )
    from quorepo.storage.errors import (
        NO_SPACE,
        ConfigError,
        FatalError,
        OutcomeUnknown,
        QuorepoError,
    )

    try:
        node = load_config(Path(config))
    except ConfigError as error:
        raise Failure(error.message, next_step=error.next_step) from error

    with contextlib.ExitStack() as stack:
        try:
            _lock(node.node.data_dir, stack, writes=not dry_run)
            for other in others:
                _lock(other, stack, writes=False)

            # A recorded disk error is only a warning for `others`: no cluster is built on them.
            refuse_failed_disk(node.node.data_dir, config)
            for other in others:
                if (noted := read_disk_error(other)) is not None:
                    note(f"warning: {describe_failure(other, noted)}")

            scratch = stack.enter_context(_dry_run_folder()) if dry_run else None
            yield node, scratch  # the handlers below also catch the errors of the caller's block
        except FailingEntry as error:
            raise Failure(
                str(error), unchanged=True, next_step=REMEDY, exit_code=EXIT_REFUSED
            ) from error
        except FatalError as error:
            raise Failure(str(error), exit_code=EXIT_REFUSED) from error
        except ArchiveRefused as error:
            step = f"{error.next_step}; if the archive is lost, add --without-archive"
            raise Failure(error.message, next_step=step, exit_code=EXIT_REFUSED) from error
        except ArchiveUnavailable as error:
            step = "make backup.url reachable and run this again, or add --without-archive"
            raise Failure(error.message, next_step=step, exit_code=EXIT_UNAVAILABLE) from error
        except QuorepoError as error:
            code = EXIT_UNKNOWN if isinstance(error, OutcomeUnknown) else EXIT_REFUSED
            raise Failure(error.message, next_step=error.next_step, exit_code=code) from error
        except OSError as error:
            if dry_run and (error.errno in NO_SPACE or isinstance(error, PermissionError)):
                raise  # `_dry_run_folder` has the advice
            step = "check the disk and the permissions, or use another survivor"
            raise Failure(f"cannot use the disk: {error}", next_step=step) from error


@contextlib.contextmanager
def _dry_run_folder() -> Iterator[Path]:
    parent = Path(tempfile.gettempdir())
    try:
        with scratch_folder(parent) as folder:
            yield folder
    except OSError as error:
        raise Failure(
            f"the dry run cannot work on a copy in {parent}: {error}",
            unchanged=True,
            next_step="run it as the node's user, with a TMPDIR that has space for the journal and "
            "twice the state",
        ) from error


@contextlib.contextmanager
def reporting_incomplete_takeover() -> Iterator[None]:
    """Turns errors in the `with` body into a Failure that says that the takeover is incomplete,
    since the old cluster may already be superseded.
    """
    import sqlite3

    from quorepo.storage.errors import FatalError, QuorepoError

    try:
        yield
    except (QuorepoError, FatalError, OSError, sqlite3.OperationalError) as error:
        why, step = str(error), "fix the cause and run this again"
        if isinstance(error, QuorepoError):
            why, step = without_conclusion(error.message), error.next_step or step
        raise Failure(
            f"the takeover is not complete: {why}", next_step=step, exit_code=EXIT_UNKNOWN
        ) from error


def takeover_settings(node: NodeConfig, cause: str, flags: Mapping[str, bool]) -> TakeoverSettings:
    """Builds a takeover's settings from the node's configuration and the command's flags."""
    from quorepo.cluster.backup.site.takeover import TakeoverSettings
    from quorepo.rpc.config.shared_keys import safeguards_of
    from quorepo.rpc.edge.reads.timestamp_file import MAJORITY_SEEN, TimestampFile

    cluster = node.cluster
    return TakeoverSettings(
        cause=cause,
        peer_address=node.advertise.peer_address,
        marker=cluster.marker,
        limits=node.limits,
        url=node.backup.url,
        key_file=node.backup.key_file,
        lease_s=node.backup.lease_s,
        without_archive=flags["without_archive"],
        safeguards=safeguards_of(node),
        allow_laxer_settings=flags["allow_laxer_settings"],
        fresh_ms=TimestampFile(node.node.data_dir / MAJORITY_SEEN).read(),
    )


def report_lines(report: Report, node: NodeConfig, *, is_planned: bool = False) -> list[str]:
    """Formats the report of a take-over: where each group's log continues, which entries come from
    the backup, and what is lost.
    """
    lines = [f"timeline {report['new_timeline']} follows timeline {report['timeline']}"]
    for one in report["result"]:
        line = f"group {one['group']} continues after entry {one['log_ends_at']}"
        if one["group"] in report["archived_groups"]:
            line += f"; the archive adds {one['entries_added']} entries"
        if one["entries_replaced"]:
            line += f", in place of {one['entries_replaced']} that were not certain"
        lines.append(line)
    lines += _history_lines(report) + _dropped_lines(report) + laxer_setting_lines(report)
    lines += [f"LOST, though committed: {text}" for text in report["missing"]]
    lines += [f"DAMAGED: {path} lacks a pack" for path in report["damaged"]]
    lines += [f"purged: repository {key}" for key in report["purged"]]
    lines += [f"{one['path']}: {one['what']}" for one in report["mended"]]
    lines.append(takeover_loss(report, is_planned=is_planned))
    return lines if is_planned else lines + _fence_lines(report, node)


def laxer_setting_lines(report: Report) -> list[str]:
    """Formats a line for each setting in which the old cluster was stricter than this node."""
    from quorepo.cluster.backup.restore.former_safeguards import setting_lines

    lines = setting_lines(report.get("laxer_settings", {}))  # an older release's report has none
    return [f"LAXER than the old cluster, which had {line}" for line in lines]


def _history_lines(report: Report) -> list[str]:
    lines = [
        f"warning: {one['node']} ({one['data_dir']}) was refused as an older copy, so it may lack "
        f"acknowledged pushes and revocations, or be the only disk with some: {one['refused']}"
        for one in report["older_copies"]
    ]
    lines += map(_disagreement_line, report["disagreements"])
    if report["archive"] and not report["archived_groups"]:
        lines.append(
            "the archive adds nothing, because its log may be another history; it stays "
            f"restorable as timeline {report['timeline']}"
        )
    return lines


def _disagreement_line(found: dict[str, Any]) -> str:
    if found["relation"] == "foreign":
        return f"the archive adds nothing to group {found['group']}, where it has the other history"

    names = [
        f"{side['node']} ({side['data_dir']})" if side["node"] else "the archive"
        for side in found["sides"]
    ]
    logs = f"the logs of group {found['group']} of {' and '.join(names)}"
    ends = f"they end at {' and '.join(iso_time(side['last_ms']) for side in found['sides'])}"
    if found["relation"] == "unknown":
        return f"NOT COMPARED: {logs} do not overlap, and may be different histories; {ends}"

    where = f"from entry {found['index']} on, after {iso_time(found['shared_ms'])}"
    if found["relation"] == "replaced":
        return (
            f"warning: {logs} differ {where}. Raft has replaced the older entries, which were not "
            "acknowledged unless machines were restored from snapshots; then export each disk first"
        )
    return f"DIFFERENT HISTORIES: {logs} differ {where}; {ends}"


def _dropped_lines(report: Report) -> list[str]:
    from quorepo.cluster.disk.pending import PendingChange

    lines = [
        f"entry {one['index']} of group {one['group']} ({one['kind']}) cannot be applied "
        f"({one['cause']}), so that log ends before it"
        for one in report["failing"]
    ]
    for change in (PendingChange(**one) for one in report["dropped"]):
        label = "DROPPED, though it may revoke access" if change.may_revoke else "DROPPED"
        where = f"entry {change.index} of group {change.group}, {iso_time(change.time_ms)}"
        lines.append(f"{label}: {where}: {change}")
    return lines


def takeover_loss(report: Report, *, is_planned: bool = False) -> str:
    """Returns the line that says which pushes a takeover may lose.

    It ignores the directory, which holds no pushes and may have long been idle; see
    `lost_revocations_line`.
    """
    if is_planned:
        return "lost: nothing; the move waits for every write that the old site acknowledged"
    after_ms = min(one["not_known_after_ms"] for one in report["result"][1:])
    named = ("missing", "damaged", "dropped", "disagreements", "older_copies")
    return lost_pushes_line(iso_time(after_ms), is_whole=not any(report[key] for key in named))


def lost_pushes_line(after: str, *, is_whole: bool) -> str:
    """Returns the warning that any pushes made after the time `after` are lost.

    `is_whole` means that nothing older is missing.
    """
    named = "only" if is_whole else "the entries and packs that are named above, and"
    return f"lost: {named} what was pushed after {after}, if anything was"


def next_steps(node: NodeConfig, config: str) -> list[str]:
    """Returns the operator's next steps once this node is the only member of a new cluster."""
    return [
        f"start {node.node.name}: systemctl start quorepo, or quorepo serve --config "
        f"{shlex.quote(config)}",
        f"send clients to {node.advertise.http_url}",
        f"quorepo --endpoint {node.advertise.grpc_address} cluster health names the commands that "
        "add the other nodes; keep their disks as they are until then",
    ]


def _fence_lines(report: Report, node: NodeConfig) -> list[str]:
    if not report["archive"]:
        lines = ["without the archive, nothing stops the old members from writing: keep them off"]
        if node.backup.url and node.backup.lease_s:
            lines.append("set backup.lease_s = 0, or this node takes no writes without the archive")
        return lines
    return [
        f"the old members stop writing before this ends: their lease is {report['lease_s']:g} s"
        if report["lease_s"]
        else "the old members have no lease: if they run, they take writes for a few more seconds, "
        "or for as long as they cannot reach the archive",
        "to get back what they archive later: quorepo restore --from URL --timeline "
        f"{report['timeline']} --repository PATH --as NEWPATH"
        + (" --key-file FILE" if node.backup.key_file else ""),
    ]


def lost_revocations_line(as_of_ms: int) -> str:
    """Returns the warning that tokens, keys and grants revoked after `as_of_ms` work again."""
    return (
        f"users, grants and revocations are as of {iso_time(as_of_ms)}: tokens, keys and "
        "grants that were revoked later work again, so revoke them again"
    )


def _lock(data_dir: Path, stack: contextlib.ExitStack, *, writes: bool) -> None:
    from quorepo.cluster.disk.stopped_disk import locking_data_dir
    from quorepo.cluster.raft.durable import DirectoryLock, fatal_on_os_error
    from quorepo.storage.disk.ownership import refuse_root
    from quorepo.storage.errors import Rejected, Unavailable

    if not is_dir(data_dir):
        raise Failure(
            f"{data_dir} does not exist",
            unchanged=True,
            next_step="run this on a survivor's machine, with its configuration",
            exit_code=EXIT_REFUSED,
        )
    if writes:
        refuse_root(data_dir)
    try:
        with fatal_on_os_error("lock", data_dir):
            if writes:
                stack.callback(DirectoryLock(data_dir / "lock", _LOCK_WAIT_S).release)
            else:
                stack.enter_context(locking_data_dir(data_dir))
    except (Unavailable, Rejected) as error:
        raise Failure(
            f"a node runs on {data_dir}",
            unchanged=True,
            next_step="stop it first (systemctl stop quorepo); if it still finds a majority, "
            "nothing needs recovering",
            exit_code=EXIT_REFUSED,
        ) from error


def iso_time(time_ms: int) -> str:
    """Formats a Unix time as ISO 8601 in UTC, for a message; 0 gives the words "its beginning"."""
    if not time_ms:
        return "its beginning"
    moment = datetime.datetime.fromtimestamp(time_ms / 1000, datetime.UTC)
    return moment.isoformat(timespec="milliseconds")
