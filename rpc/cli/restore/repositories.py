"""`quorepo restore --repository` and `--below`: shows the changes, asks, and restores."""

import contextlib
import dataclasses
import math
import re
import shlex
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from rich.filesize import decimal

from quorepo import Client, errors
from quorepo.cluster.backup.archive.store_url import StoreUrl
from quorepo.rpc.cli.backup.archive_options import ArchiveOptions, is_temporary_error
from quorepo.rpc.cli.common.client import api_client, split_message
from quorepo.rpc.cli.common.confirm import confirm
from quorepo.rpc.cli.common.failures import EXIT_FAILED, EXIT_UNAVAILABLE, EXIT_UNKNOWN, Failure
from quorepo.rpc.cli.common.moments import moment_line
from quorepo.rpc.cli.common.options import Settings
from quorepo.rpc.cli.common.output import emit, moment, note, say, text
from quorepo.rpc.cli.common.progress import progress
from quorepo.rpc.cli.ref import change_document, change_lines
from quorepo.rpc.cli.restore.archived_state import ArchivedRepository
from quorepo.rpc.cli.restore.kept_objects import check_kept_objects
from quorepo.rpc.cli.restore.live_access import LiveAccess
from quorepo.rpc.cli.restore.live_repository import head_of
from quorepo.rpc.cli.restore.refusals import ELSEWHERE, OVERRIDE, Refusals
from quorepo.rpc.cli.restore.repository_plan import Plan, plan_restore
from quorepo.rpc.cli.restore.restorer import Restorer
from quorepo.rpc.cli.restore.restrictions import Restrictions
from quorepo.rpc.cli.restore.selection import Selection
from quorepo.storage.certainty import NOTHING_CHANGED
from quorepo.storage.errors import QuorepoError, Rejected
from quorepo.storage.limits import PUSH_OBJECTS_MAX
from quorepo.storage.names import last_argument

_SHOWN_MAX = 50  # refs of one repository; -o json has all
_CLOCK_SKEW_S, _CATCH_UP_S = 5.0, 30.0
_RETRY_ADVICE = "repeat the command; it resumes where it stopped"


@dataclasses.dataclass(slots=True)
class _Item:
    """One repository of a restore, with its plan and its result or failure."""

    former: ArchivedRepository
    new_path: str | None
    plan: Plan | None = None
    restored: bool = False
    undo: str | None = None
    failure: Failure | None = None

    @property
    def restrictions(self) -> list[tuple[str, str]]:
        return sorted(self.plan.restrictions.items()) if self.plan and not self.failure else []

    @property
    def notes(self) -> list[str]:
        if self.plan is None:
            return []
        verb = "kept" if self.restored else "to keep, unless it is for the caller"
        notes = [f"{verb}: grant {role} for {subject}" for subject, role in self.restrictions]
        if notes:
            notes.append(f"to lift one: quorepo access revoke NAME {last_argument(self.plan.path)}")
        is_pending = not (self.restored or self.failure)
        return notes + self.plan.notes + (self.plan.cautions if is_pending else [])


def restore_repositories(
    source: ArchiveOptions,
    selection: Selection,
    settings: Settings,
    *,
    override_rules: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Restores repositories into a running cluster. A refused one does not stop the others."""
    at = selection.at if isinstance(selection.at, datetime) else None
    with (
        source.opened() as archive,
        api_client(settings) as client,
        source.scratch() as scratch,
        contextlib.ExitStack() as stack,
    ):
        _catch_up(client, archive.bucket.url, at)
        found = selection.find(archive, scratch, stack)

        purged = archive.purged()
        items = []
        for former in found:
            if former.row.repository_id not in purged:
                items.append(_Item(former, selection.destination(former)))
            elif selection.is_below:
                note(f"{former.path} was purged and is left out")
        if not items:
            raise Failure(f"{selection.path!r} was purged and cannot be restored")

        live = LiveAccess(client)
        refusals = Refusals(client, live, override_rules)
        restrictions = Restrictions(
            live,
            selection.latest(archive, scratch, stack),
            lambda: _catch_up(client, archive.bucket.url, None),
        )
        for item in items:
            try:
                plan = plan_restore(client, item.former, item.new_path)
                refusals.check(plan)
                check_kept_objects(client, plan, is_one_of_many=selection.is_below)
                if plan.action == "create":
                    restrictions.add_to(plan)
                item.plan = plan  # last, so that no plan runs without its restrictions
            except (Rejected, errors.PermissionDenied) as error:
                item.failure = _failure(error)
            except Failure as refusal:
                item.failure = refusal

        due = [item for item in items if item.plan and item.plan.action != "none"]
        if due and not dry_run:
            if not yes:
                note(_report_text(items, at, with_cost=True))
                confirm("Restore this?", yes=False, again="repeat the command with --yes")
            _run(client, due, scratch)

    _report(items, at, settings, dry_run=dry_run)


def _catch_up(client: Client, url: StoreUrl, at: datetime | None) -> None:
    """Brings the archive up to date if it may lack the last changes before `at`, or before now."""
    age_s = (datetime.now(UTC) - at).total_seconds() if at else 0
    try:
        status = client.backup.status()
        is_its_archive = status.url and StoreUrl.parse(status.url).location == url.location
        behind_s = math.inf if status.behind_s is None else status.behind_s
        if is_its_archive and behind_s and age_s <= behind_s + _CLOCK_SKEW_S:
            client.backup.now(timeout_s=_CATCH_UP_S)
    except errors.PermissionDenied, errors.Unauthenticated:
        return  # the plan says what the archive cannot know
    except errors.ApiError as error:
        note(f"warning: the archive may lack the latest changes: {_failure(error).message}")


def _run(client: Client, items: Sequence[_Item], scratch: Path) -> None:
    done, total = 0, _cost(items)[0]
    with progress("restore", in_bytes=True) as advance:

        def on_bytes(count: int) -> None:
            nonlocal done
            done += count
            advance("bytes fetched", done, total)

        for item in items:
            assert item.plan is not None
            restorer = Restorer(client, item.plan, scratch, on_bytes)
            try:
                restorer.run()
                item.restored = True
            except (QuorepoError, errors.ApiError) as error:
                item.failure = _failure(error)
                if _would_pass_with_override(item.plan, item.failure.message):
                    item.failure = Failure(item.failure.message, next_step=OVERRIDE)
            if restorer.revision:
                undo = "ref restore"
                if item.plan.overrides_rules:  # they may refuse `ref restore` too
                    undo = "restore --override-rules --repository"
                path = shlex.quote(item.plan.path)
                item.undo = f"quorepo {undo} {path} --at before:{restorer.revision}"
            if item.failure and item.failure.exit_code != EXIT_FAILED:
                return


def _would_pass_with_override(plan: Plan, cause: str) -> bool:
    """Returns whether the node refused a rollback's refs by a protection, and not for a size."""
    if plan.live is None or plan.overrides_rules or cause.startswith("ref 'HEAD'"):
        return False
    # The refusals for sizes and quotas have their numbers in parentheses.
    return bool(re.search(r"(?<!\)) prohibited by rule ", cause))


def _failure(error: QuorepoError | errors.ApiError) -> Failure:
    """Replaces the advice that is meant for a git client or for a caller of the API."""
    cause = re.sub(r"\W+ask the operator to raise limits\.\w+", "", split_message(error)[0])
    if error.conclusion == "unknown":
        return Failure(cause, next_step=_RETRY_ADVICE, exit_code=EXIT_UNKNOWN)
    if is_temporary_error(error) or isinstance(error, errors.Unavailable):
        return Failure(cause, next_step=_RETRY_ADVICE, exit_code=EXIT_UNAVAILABLE)
    return Failure(cause, next_step=_advice_after_refusal(error, cause))


def _advice_after_refusal(error: QuorepoError | errors.ApiError, cause: str) -> str:
    """Returns the next step after a refusal. It reads the text, as a push reports no more."""
    if isinstance(error, errors.ReferenceMismatch) or "stale info" in cause:
        return "a ref moved meanwhile; repeat the command for a new plan"
    if re.search(r"prohibited by|declined by the callback", cause):
        return ELSEWHERE
    if re.search(r"refs_per_transaction_max|command_bytes_max|^the request has \d+ bytes", cause):
        return "one transaction cannot change so many refs; give a free path with --as"
    if (sent := re.search(r"pack has (\d+) objects", cause)) and int(sent[1]) > PUSH_OBJECTS_MAX:
        return (
            f"limits.push_objects_max cannot exceed {PUSH_OBJECTS_MAX}, but a full restore has no "
            "such limit: run quorepo demo --restore-from URL, clone from it, and push in steps; "
            'see "Restore repositories" in docs/backup.md'
        )
    if key := re.search(r"\blimits\.\w+", cause):
        return f"change {key[0]} on the nodes, restart them, and repeat the command"
    if "git.fsck" in cause:
        return "add that entry to git.fsck on every node, and repeat the command"
    if "only an admin of '/'" in cause:
        return "repeat the command as an admin of '/'"
    if cause.startswith("repository path"):
        return "give another path with --as; an unfinished copy's name takes 36 bytes"
    return error.next_step or "fix the cause and rerun the command"


def _report(
    items: Sequence[_Item], at: datetime | None, settings: Settings, *, dry_run: bool
) -> None:
    fetch_bytes, estimated_s = _cost(items)
    document = {
        "dry_run": dry_run,
        "at": moment(at) if at else None,
        "fetch_bytes": fetch_bytes,
        "estimated_s": estimated_s,
        "repositories": [_document(item) for item in items],
    }
    ending = f"\n{NOTHING_CHANGED}" if dry_run else ""
    emit(
        document, settings.output, lambda: say(_report_text(items, at, with_cost=dry_run) + ending)
    )
    failures = [item.failure for item in items if item.failure]
    if failures:
        worst = max(failures, key=lambda failure: failure.exit_code)
        if any(item.restored or item.undo for item in items):
            # The other codes promise that nothing was changed.
            worst = Failure(worst.message, next_step=worst.next_step, exit_code=EXIT_UNKNOWN)
        if len(items) > 1:
            restored = sum(item.restored for item in items)
            counts = f"of {len(items)} repositories, {restored} restored and {len(failures)} failed"
            raise Failure(
                f"{counts}: {worst.message}", next_step=worst.next_step, exit_code=worst.exit_code
            )
        raise worst


def _cost(items: Sequence[_Item]) -> tuple[int, int]:
    """Returns the bytes that the restores must fetch, and their estimated seconds."""
    plans = [item.plan for item in items if item.plan]
    return sum(p.fetch_bytes for p in plans), math.ceil(sum(p.estimated_s for p in plans))


def _document(item: _Item) -> dict[str, Any]:
    former, plan = item.former, item.plan
    return {
        "path": item.new_path or former.path,
        "source_path": former.path,
        "source_revision": f"{former.row.incarnation}.{former.row.counter}",
        "action": plan.action if plan else "none",
        "restored": item.restored,
        "head": text(former.head),
        "changes": [change_document(change) for change in plan.changes] if plan else [],
        "lfs_files": len(plan.lfs_files) if plan else 0,
        "restrictions": [{"subject": name, "role": role} for name, role in item.restrictions],
        "notes": item.notes,
        "undo": item.undo,
        "error": item.failure.message if item.failure else None,
    }


def _report_text(items: Sequence[_Item], at: datetime | None, *, with_cost: bool) -> str:
    lines = [moment_line(at)] if at else []
    lines += ["\n".join(_lines(item)).replace("\n", "\n  ") for item in items]
    if with_cost:
        size, seconds = _cost(items)
        space = f", up to about {decimal(2 * max(_cost([one])[0] for one in items))} of scratch"
        lines.append(f"{decimal(size)} to fetch{space if size else ''}, roughly {seconds} s")
    return "\n".join(lines)


def _lines(item: _Item) -> Iterator[str]:
    former, plan = item.former, item.plan
    path = item.new_path or former.path
    origin = f"{former.path} at revision {former.row.incarnation}.{former.row.counter}"
    if item.failure or not plan:
        yield f"{path}: failed: {item.failure}"
    elif plan.action == "none":
        yield f"{path}: already equals {origin}"
    else:
        how = "as a new repository" if plan.action == "create" else "in place"
        yield f"{path}: {'restored' if item.restored else 'to restore'} {how} from {origin}"
        # Refs that go or move come first, because they matter most to the question.
        changes = sorted(plan.changes, key=lambda one: (not one.old_oid, bool(one.new_oid)))
        if changes and (plan.live or not item.restored):
            yield change_lines(changes[:_SHOWN_MAX], len(changes))
        if plan.live and plan.moves_head:
            yield f"HEAD    {text(head_of(plan.live))} -> {text(former.head)}"
        if files := plan.lfs_files:
            yield f"LFS files: {len(files):,}, {decimal(sum(f.pack.pack_bytes for f in files))}"
    yield from item.notes
    if item.undo:
        yield f"to undo the change of the refs: {item.undo}"
