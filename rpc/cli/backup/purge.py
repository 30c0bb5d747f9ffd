"""`quorepo backup purge`: removes one deleted repository from the cluster and the archive."""

import contextlib
import time
from typing import Any

import click

from quorepo.cluster.backup.archive.store_url import StoreUrl
from quorepo.rpc.cli.backup.archive_options import (
    ArchiveOptions,
    backup_options,
    reporting_incomplete,
)
from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.confirm import confirm
from quorepo.rpc.cli.common.failures import EXIT_FOUND, EXIT_REFUSED, Failure
from quorepo.rpc.cli.common.options import Settings
from quorepo.rpc.cli.common.output import emit_done, note
from quorepo.rpc.cli.common.tier_copies import print_tier_copies
from quorepo.storage.names import normalize_path

_WAIT_S = 3600.0
_REMAINS = (
    "its ref names, object ids and description stay in old bases and segments until these expire; "
    "its id and path stay for ever; a bucket with versioning keeps old versions of the objects"
)


@click.command("purge")
@click.argument("name", metavar="PATH|ID")
@click.option(
    "--archive-only",
    is_flag=True,
    help="Continue if the archive's cluster cannot be reached, as when it is gone.",
)
@click.option("--dry-run", is_flag=True, help="Only show what would happen.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@backup_options
def command(
    source: ArchiveOptions,
    settings: Settings,
    name: str,
    archive_only: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Permanently removes a deleted repository from the archive's entire history.

    It can never be restored. Packs shared with forks or other repositories are kept, and the
    command lists those repositories. The repository is purged in the archive's cluster too. Without
    that cluster, pass --archive-only, and --from or --config. The store's credentials must allow
    deleting and overwriting. The command waits 15 seconds to detect a second cluster with the same
    id. If it is interrupted, run it again.

    \b
    Examples:
      quorepo backup purge team/leaked --dry-run
      quorepo backup purge team/leaked --from file:///mnt/backup --archive-only
    """
    from quorepo.cluster.backup.archive.maintenance.archive_purge import (
        PurgePlan,
        known_repositories,
        plan_purge,
        purge,
    )
    from quorepo.cluster.backup.archive.maintenance.read_once import read_once
    from quorepo.cluster.backup.archive.rivals import NOTICE_S, watch_for_rivals

    with (
        source.opened() as whole,
        source.scratch() as scratch,
        read_once(whole, scratch) as archive,
    ):
        name = normalize_path(name)
        if not dry_run:
            archive.bucket.check_writer()
        has_cluster = _catch_up(settings, archive.bucket.url, may_be_absent=archive_only or dry_run)
        known = known_repositories(archive, scratch)
        repository_id = known.deleted(name)

        def described(plan: PurgePlan, *, is_plan: bool) -> dict[str, Any]:
            return {
                "dry_run": is_plan,
                "repository_id": repository_id,
                "path": known.paths.get(repository_id, name),
                "in_cluster": has_cluster,
                "deleted_packs": len(plan.copies),
                "rewritten_segments": len(plan.segments),
                "shared_with": [
                    {"repository_id": one, "path": known.paths.get(one, "")}
                    for one in sorted(plan.sharing)
                ],
                "unreadable": plan.unreadable,
                "remains": _REMAINS,
            }

        if dry_run or not yes:
            document = described(plan_purge(archive, repository_id, scratch), is_plan=True)
            if dry_run:
                emit_done(document, settings.output, _lines(document))
                return
            note(_lines(document))
            confirm("Purge it permanently?", yes=False, again="repeat the command with --yes")
        if has_cluster or abs(time.time() - known.newest_ms / 1000) < 4 * NOTICE_S:
            watch_for_rivals(whole)  # the deletion may be a copy's
        if has_cluster:
            _purge_in_cluster(settings, repository_id)
        with _reporting_incomplete_purge(repository_id):
            document = described(purge(archive, repository_id, scratch), is_plan=False)
    emit_done(document, settings.output, _lines(document))
    if document["unreadable"]:
        raise Failure(
            "the repository is purged, but damaged objects may still hold or name its packs",
            next_step="quorepo backup expire removes them once they are older than --keep",
            exit_code=EXIT_FOUND,
        )


def _catch_up(settings: Settings, url: StoreUrl, *, may_be_absent: bool) -> bool:
    """Asks the cluster that writes this archive to back up now, and returns whether it did.

    If so, the archive has its deletions and forks. If not, the cluster may keep the repository, or
    have undeleted it, so this raises Failure unless the cluster `may_be_absent`.
    """
    try:
        with api_client(settings) as client:
            theirs = client.backup.status().url
    except Failure as failure:
        why = failure.cause
    else:
        if theirs and StoreUrl.parse(theirs).location == url.location:
            with api_client(settings) as client:
                client.backup.now(timeout_s=_WAIT_S)
            return True
        why = "it has another backup.url, or the token is not an admin's"

    if not may_be_absent:
        raise Failure(
            f"cannot purge in the archive's cluster ({why})",
            unchanged=True,
            next_step="name that cluster and an admin's token; if it is gone, pass --archive-only",
            exit_code=EXIT_REFUSED,
        )
    note(f"warning: the cluster is left out ({why}); if it runs, use quorepo repo purge there")
    return False


def _purge_in_cluster(settings: Settings, repository_id: str) -> None:
    from quorepo import errors

    # Only an earlier timeline may have had the repository.
    with api_client(settings) as client, contextlib.suppress(errors.NotFound):
        client.repositories.purge(repository_id)
    with _reporting_incomplete_purge(repository_id), api_client(settings) as client:
        client.backup.now(timeout_s=_WAIT_S)  # it refuses an emptied folder, which a base confirms
        client.backup.now(base=True, timeout_s=_WAIT_S)
        print_tier_copies(client)


def _reporting_incomplete_purge(repository_id: str) -> contextlib.AbstractContextManager[None]:
    return reporting_incomplete("the purge", f"repeat the command for {repository_id}")


def _lines(document: dict[str, Any]) -> str:
    verb = "would purge" if document["dry_run"] else "purged"
    where = "the cluster and the archive" if document["in_cluster"] else "the archive"
    lines = [
        f"{verb} {document['path']} ({document['repository_id']}) from {where}",
        "large packs: {deleted_packs}, segments with small packs: {rewritten_segments}".format(
            **document
        ),
    ]
    for one in document["shared_with"]:
        lines.append(f"packs stay for {one['path']} ({one['repository_id']}), until it is purged")
    lines += [f"cannot be read: {fault}" for fault in document["unreadable"]]
    return "\n".join([*lines, _REMAINS])
