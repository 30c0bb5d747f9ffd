"""Restores a whole cluster from the backup into the data directory of a stopped node."""

import contextlib
import dataclasses
import datetime
import functools
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from quorepo.cluster.backup.archive.archive import Archive
from quorepo.cluster.backup.archive.replay import LATEST, Moment
from quorepo.cluster.backup.archive.store_url import StoreUrl
from quorepo.cluster.backup.restore import whole_restore
from quorepo.cluster.backup.restore.own_tier import TierSettings
from quorepo.cluster.backup.restore.restore_plan import RestoreSource
from quorepo.cluster.backup.restore.revocations import Narrowing
from quorepo.cluster.backup.restore.target_disk import TargetDisk
from quorepo.cluster.backup.restore.whole_restore import Report, RestoreSettings
from quorepo.cluster.groups import GROUPS
from quorepo.cluster.members.enrolment import enrol_founder
from quorepo.rpc.cli.backup.archive_options import ArchiveOptions, is_temporary_error
from quorepo.rpc.cli.cluster.takeover_dialog import (
    laxer_setting_lines,
    lost_pushes_line,
    next_steps,
)
from quorepo.rpc.cli.common.confirm import confirm
from quorepo.rpc.cli.common.failures import (
    EXIT_REFUSED,
    EXIT_UNAVAILABLE,
    EXIT_UNKNOWN,
    EXIT_USAGE,
    Failure,
)
from quorepo.rpc.cli.common.moments import raw_time_option
from quorepo.rpc.cli.common.output import emit_done, note, say
from quorepo.rpc.cli.common.progress import progress
from quorepo.rpc.common.units import size_text
from quorepo.rpc.config.node_config import NodeConfig, load_config
from quorepo.rpc.config.shared_keys import safeguards_of
from quorepo.rpc.edge.access.narrowed_records import narrowed_callback, narrowed_issuer
from quorepo.rpc.node.enrol import tls_files
from quorepo.rpc.node.requirements import check_machine
from quorepo.storage.certainty import NOTHING_CHANGED
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import FatalError, QuorepoError, Rejected
from quorepo.types import Revision

_LINES_MAX = 20


@dataclasses.dataclass(frozen=True, slots=True)
class RestoreOptions:
    """The options of a whole-cluster restore: which archive, timeline and point in time."""

    source: ArchiveOptions
    at: datetime.datetime | Revision | None
    timeline: int | None = None
    allow_partial: bool = False
    allow_unread_revocations: bool = False
    allow_laxer_settings: bool = False


def restore_cluster(
    options: RestoreOptions, config: str | None, *, dry_run: bool, yes: bool, output: str
) -> None:
    """Restores a whole cluster into a stopped node's empty data directory. Raises Failure."""
    if config is None:
        raise Failure(
            "a full restore fills the empty data directory of a stopped node, and needs that "
            "node's configuration",
            unchanged=True,
            next_step="stop all nodes, and run this on the machine of one node with --config FILE "
            "(quorepo init writes such a file). To restore into a running cluster: add "
            "--repository PATH or --below PATH. To rehearse: quorepo demo --restore-from URL",
            exit_code=EXIT_USAGE,
        )
    with _as_failure():
        node = load_config(config)
        order = _order(options, node)
        if dry_run:
            with options.source.scratch() as folder:
                report = whole_restore.dry_run(order, folder)
            emit_done(report, output, "\n".join([*_summary(report), *_forecast(report)]))
            whole_restore.check_restorable(order, report)
            note(f"dry run: {NOTHING_CHANGED}")
            return

        def consent(plan: Report) -> None:
            if not yes:
                note("\n".join(_summary(plan)))
            confirm(_question(plan, node), yes=yes, again="run this again with --yes")
            _make_startable(node)

        check_machine(node.node.data_dir)
        report = _restore(order, consent)
    steps = _next_steps(node, config)
    done = f"done: {node.node.name} is the only member of the new cluster {report['cluster_id']}"
    lines = [*_summary(report), done, *(f"next: {step}" for step in steps)]
    emit_done(report | {"lost": _loss(report), "next_steps": steps}, output, "\n".join(lines))


def restore_demo(options: RestoreOptions, config: Path) -> None:
    """Restores the backup into a new demo's first node, without writing to the archive.

    Raises Failure.
    """

    def consent(plan: Report) -> None:
        if plan["supersedes"]:
            raise Rejected(
                "the demo's backup.url names the archive to restore from, so the demo would "
                f"supersede cluster {plan['supersedes']}",
                unchanged=True,
                next_step="leave out --set backup.url and QUOREPO_BACKUP__URL",
            )

    with _as_failure():
        report = _restore(_order(options, load_config(config), is_rehearsal=True), consent)
    say("\n".join(_summary(report)))


@contextlib.contextmanager
def _as_failure() -> Iterator[None]:
    try:
        yield
    except (FatalError, OSError, sqlite3.Error) as error:
        again = "fix the cause and run this again; the fetched packs are kept"
        raise Failure(f"the restore stopped: {error}", next_step=again) from error
    except QuorepoError as error:
        code = EXIT_REFUSED if isinstance(error, Rejected) else EXIT_UNKNOWN
        code = EXIT_UNAVAILABLE if is_temporary_error(error) else code
        raise Failure(error.message, next_step=error.next_step, exit_code=code) from error


def _order(
    options: RestoreOptions, node: NodeConfig, *, is_rehearsal: bool = False
) -> RestoreSettings:
    backup, tier, source = node.backup, node.tier, options.source
    location = StoreUrl.parse(source.url).location
    has_its_key = not backup.url or StoreUrl.parse(backup.url).location == location
    key_file = source.key_file or (backup.key_file if has_its_key else None)
    archive = Archive.open(source.url, key_file)
    narrowing = Narrowing(narrowed_issuer, narrowed_callback)
    address = node.advertise.peer_address
    return RestoreSettings(
        wanted=RestoreSource(
            archive, tuple(GROUPS), narrowing, _moment(options.at), options.timeline
        ),
        asked=f"{location} at {raw_time_option()} in {options.timeline}",
        disk=TargetDisk(node.node.data_dir, node.node.name, address, node.cluster.marker),
        backup_url=backup.url,
        backup_key_file=backup.key_file,
        allow_unencrypted=backup.allow_unencrypted or is_rehearsal,
        tier=TierSettings(tier.url, tier.key_file, is_rehearsal) if tier.url else None,
        lease_s=backup.lease_s,
        say=note,
        limits=node.limits,
        reserve_bytes=node.storage.reserve_bytes,
        safeguards=safeguards_of(node),
        allow_partial=options.allow_partial,
        allow_unread_revocations=options.allow_unread_revocations or is_rehearsal,
        allow_laxer_settings=options.allow_laxer_settings or is_rehearsal,
    )


def _moment(at: datetime.datetime | Revision | None) -> Moment:
    if at is None:
        return LATEST
    if isinstance(at, Revision):
        raise Failure(
            "a revision belongs to one repository",
            unchanged=True,
            next_step="add --repository PATH, or give a time from quorepo ref log PATH",
            exit_code=EXIT_USAGE,
        )
    return Moment.at(at)


def _restore(order: RestoreSettings, consent: Callable[[Report], None]) -> Report:
    with contextlib.ExitStack() as stack:
        # The bar begins after the question.
        bar = functools.cache(lambda: stack.enter_context(progress("restore", in_bytes=True)))
        return whole_restore.restore(order, consent, lambda *step: bar()(*step))


def _make_startable(node: NodeConfig) -> None:
    """Ensures that the restored node will have a users file and a certificate. Raises Rejected.

    A founder makes its certificate when it starts. A node that joins expects its certificate and
    its tokens from a member, and no member is left.
    """
    if not exists(node.auth.tokens_file):
        raise Rejected(
            f"the node could not start without {node.auth.tokens_file}",
            unchanged=True,
            next_step="bring that file back, or restore into a folder of quorepo init --bootstrap",
        )
    files = tls_files(node)
    if exists(files.certificate) or node.cluster.makes_its_certificate:
        return
    if files.ca_key is None:
        raise Rejected(
            f"the node could not start without {files.certificate}",
            unchanged=True,
            next_step="bring back its TLS files, or set cluster.tls.ca_key_file to get a new CA",
        )
    enrol_founder(files, datetime.datetime.now(datetime.UTC))


def _question(plan: Report, node: NodeConfig) -> str:
    start = f"Restore everything into {node.node.data_dir}"
    if plan["supersedes"]:
        return f"{start}, and supersede cluster {plan['supersedes']}, so that it takes no writes?"
    return f"{start}? The archive is only read"


def _summary(report: Report) -> Iterator[str]:
    yield (
        f"repositories: {report['repositories']}, users: {report['users']}, as of "
        f"{report['at'] or 'the end'} in timeline {report['timeline']}; "
        f"the new timeline is {report['new_timeline']}"
    )
    if report["supersedes"]:
        yield f"backup.url names this archive, so this supersedes cluster {report['supersedes']}"
    yield from (f"NOT WHOLE: {text}" for text in report["missing"])
    yield from (f"NOT WHOLE: {path}: {why}" for path, why in report["damaged"].items())
    yield from (f"note: {text}" for text in report["notes"])
    yield from (f"{one['path']}: {one['what']}" for one in report["mended"])
    yield from _some([f"purged since: repository {key}" for key in report["purged"]])
    yield from _some([f"revoked since: {text}" for text in report["revoked"]])
    # An older release may have begun this restore, and written its report.
    yield from _some([f"NOT APPLIED: {text}" for text in report.get("unread_revocations", ())])
    yield from laxer_setting_lines(report)
    if restricted := report.get("restricted"):
        kept = "withdrawn since: {path} gets the grant {role} for {subject}; it was at {last_path}"
        yield from _some([kept.format_map(one) for one in restricted])
        yield "to lift such a grant: quorepo access revoke NAME PATH"
    yield from _some([f"not restored: later {text}" for text in report.get("lost_rules", ())])
    yield _loss(report)
    yield f"revocations are known until {report['revocations_known_until']}; repeat later ones"


def _loss(report: Report) -> str:
    if report["known_until"]:
        return lost_pushes_line(report["known_until"], is_whole=report["whole"])
    line = lost_pushes_line(report["at"], is_whole=report["whole"])
    return f"{line}; timeline {report['timeline']} of the archive keeps it"


def _forecast(report: Report) -> Iterator[str]:
    lines = []
    for path, refs in report["refs"].items():
        shown = [f"{name} {oid[:12]}" for name, oid in list(refs.items())[:2]]
        more = f" and {len(refs) - len(shown)} more" if len(refs) > len(shown) else ""
        lines.append(f"  {path}: {', '.join(shown) or 'no refs'}{more}")
    yield from _some(lines)
    needed, free = (size_text(report[key]) for key in ("needed_bytes", "free_bytes"))
    yield f"disk space: {needed} needed, {free} free; time: about {report['estimated_s']} s"


def _some(lines: Sequence[str]) -> Iterator[str]:
    yield from lines[:_LINES_MAX]
    if len(lines) > _LINES_MAX:
        yield f"  and {len(lines) - _LINES_MAX} more; -o json lists all"


def _next_steps(node: NodeConfig, config: str) -> list[str]:
    steps = next_steps(node, config)
    if node.backup.url:
        steps.append("wait for the first base of the new timeline: quorepo backup now")
    return steps
