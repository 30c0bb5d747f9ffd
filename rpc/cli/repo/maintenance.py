"""`quorepo repo usage`, `optimize` and `prune`: the space that repositories take."""

import dataclasses
import functools
from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.completers import complete_repository
from quorepo.rpc.cli.common.confirm import confirm
from quorepo.rpc.cli.common.failures import ReadCommand
from quorepo.rpc.cli.common.options import (
    Settings,
    common_options,
    request_id_option,
)
from quorepo.rpc.cli.common.output import emit_done, emit_one, note
from quorepo.rpc.cli.common.unit_options import Retention
from quorepo.rpc.cli.repo.deleted import print_forks
from quorepo.storage.certainty import NOTHING_CHANGED

if TYPE_CHECKING:
    from quorepo.types import Erasure, PackChange

# Every replica reads and checks the whole new pack; a shorter --timeout would only stop waiting.
_TIMEOUT_S_MIN = 7200.0


@click.command("usage", cls=ReadCommand)
@click.argument("path", default="/", shell_complete=complete_repository)
@common_options
def usage(path: str, settings: Settings) -> None:
    """Shows the total size of the repositories at or below a path, and the path's quota.

    Packs and LFS files that forks share count once. Deleted repositories do not count, nor do those
    that you may not read.

    \b
    Example:
      quorepo repo usage agents/
    """
    with api_client(settings) as client:
        document = dataclasses.asdict(client.rules.usage(path))
    emit_one({k: v for k, v in document.items() if v or not k.startswith("max_")}, settings.output)


@click.command("optimize")
@click.argument("path", shell_complete=complete_repository)
@click.option(
    "--incremental", is_flag=True, help="Merge only the small packs, as automatic runs do."
)
@request_id_option
@common_options
def optimize(path: str, incremental: bool, request_id: str | None, settings: Settings) -> None:
    """Merges the packs of a repository into one, and computes missing deltas.

    Pushes and clones are not blocked. Waits until a majority has the new pack. Without
    --incremental, the repository stops sharing packs with its source and its forks, so a quota
    on their folder counts more.

    \b
    Examples:
      quorepo repo optimize team/app
      quorepo repo optimize team/app --incremental
    """
    with api_client(settings) as client:
        change = client.repositories.optimize(
            path,
            incremental=incremental,
            timeout_s=max(settings.timeout_s, _TIMEOUT_S_MIN),
            request_id=request_id,
        )
    _print(change, settings, path, "merged", "nothing to merge")


@click.command("prune")
@click.argument("path", shell_complete=complete_repository)
@click.option(
    "--grace",
    "grace_s",
    type=Retention(min_s=0),
    help="Keep objects that arrived or were reachable within this time, such as 14d.  "
    "[default: storage.prune_grace_s]",
)
@click.option(
    "--unnamed-lfs-files",
    is_flag=True,
    help="Also remove LFS files that no commit here has referenced, after the grace period.",
)
@click.option(
    "--erase",
    is_flag=True,
    help="Permanently remove all unreachable objects, as after a leak: no grace period, and each "
    "node deletes the old packs at its next sweep. Requires the admin role on /.",
)
@click.option("--dry-run", is_flag=True, help="With --erase: only show what would be lost.")
@click.option("--yes", is_flag=True, help="With --erase: do not ask.")
@request_id_option
@common_options
def prune(
    path: str,
    grace_s: float | None,
    unnamed_lfs_files: bool,
    erase: bool,
    dry_run: bool,
    yes: bool,
    request_id: str | None,
    settings: Settings,
) -> None:
    """Removes objects that were unreachable throughout the grace period, and their LFS files.

    The cluster prunes automatically when there are many such objects (see [storage] in the
    configuration). Pushes are not blocked; a prune yields to them and is retried.

    \b
    Examples:
      quorepo repo prune team/app
      quorepo repo prune team/app --erase --dry-run
    """
    if erase and grace_s:
        raise click.UsageError("--erase cannot be used with --grace")
    if dry_run and not erase:
        raise click.UsageError("--dry-run needs --erase")
    if erase:
        _erase(path, unnamed_lfs_files, dry_run, yes, request_id, settings)
        return
    with api_client(settings) as client:
        change = client.repositories.prune(
            path,
            grace_s=grace_s,
            unnamed_lfs_files=unnamed_lfs_files,
            timeout_s=max(settings.timeout_s, _TIMEOUT_S_MIN),
            request_id=request_id,
        )
    _print(change, settings, path, "pruned", "nothing to prune")
    if grace_s is not None and not change.packs_removed and not change.lfs_files_dropped:
        note(
            "an object's age counts only up to the cluster's last write; if the cluster was idle "
            "since the object became unreachable, push to any repository and prune again"
        )


def _erase(
    path: str, unnamed: bool, dry_run: bool, yes: bool, request_id: str | None, settings: Settings
) -> None:
    with api_client(settings) as client:
        erase = functools.partial(
            client.repositories.erase,
            path,
            unnamed_lfs_files=unnamed,
            timeout_s=max(settings.timeout_s, _TIMEOUT_S_MIN),
            request_id=request_id,
        )
        sentence = f"{path}: {NOTHING_CHANGED}"
        _print_losses(erasure := erase(dry_run=True), unnamed)
        if not dry_run:
            confirm(f"Permanently prune {path}?", yes=yes, again="repeat the command with --yes")
            erasure = erase()
            sentence = (
                f"erased {erasure.change.objects_dropped} objects and "
                f"{erasure.change.lfs_files_dropped} LFS files from {path}; "
                "each node removes the old files at its next sweep"
            )
    document = {"path": path, "erased": not dry_run, **dataclasses.asdict(erasure)}
    document |= document.pop("change") | {"revision": str(erasure.change.revision)}
    emit_done(document, settings.output, sentence)


def _print_losses(plan: Erasure, unnamed: bool) -> None:
    files = "all LFS files that no commit names" if unnamed else "their LFS files"
    note(
        f"lost permanently: {plan.unreachable_objects} unreachable objects, {files}, "
        "and what earlier prunes removed"
    )
    for name in plan.refs:
        note(f"force pushes and deletions of {name} can no longer be undone")
    if more := plan.ref_count - len(plan.refs):
        note(f"the same holds for {more} more refs")
    print_forks(plan, "may keep copies, unless it was erased too")
    if plan.has_tier:
        note("the tier keeps its files until: quorepo tier expire")
    if plan.has_backup:
        note("the backup keeps a copy; see docs/security.md#remove-a-leaked-secret")


def _print(change: PackChange, settings: Settings, path: str, done: str, nothing: str) -> None:
    document = {"path": path, **dataclasses.asdict(change), "revision": str(change.revision)}
    if change.packs_removed or change.lfs_files_dropped:
        sentence = (
            f"{done} {path}: {change.packs_before} packs became {change.packs_after},"
            f" {change.bytes_removed} bytes became {change.bytes_added},"
            f" {change.objects_dropped} objects dropped"
        )
        if change.lfs_files_dropped:
            files, size = change.lfs_files_dropped, change.lfs_bytes_dropped
            sentence += f", {files} LFS files of {size} bytes dropped"
    else:
        sentence = f"{path}: {nothing} ({change.packs_before} packs)"
    emit_done(document, settings.output, sentence)
