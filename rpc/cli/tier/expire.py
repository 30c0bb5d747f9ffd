"""`quorepo tier expire`, `forget` and `refill`: commands that write directly to object storage."""

import contextlib
import functools
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quorepo.cluster.backup.archive.store_url import StoreUrl
from quorepo.cluster.problem_kinds import Kind
from quorepo.rpc.cli.backup.archive_options import archive_failures, as_url, reporting_incomplete
from quorepo.rpc.cli.common.client import api_client, failure_of
from quorepo.rpc.cli.common.confirm import confirm
from quorepo.rpc.cli.common.failures import EXIT_FOUND, EXIT_REFUSED, EXIT_UNKNOWN, Failure
from quorepo.rpc.cli.common.options import Settings, common_options, config_option
from quorepo.rpc.cli.common.output import emit_done, note
from quorepo.rpc.cli.common.unit_options import Duration
from quorepo.storage.errors import Rejected

if TYPE_CHECKING:
    from quorepo import Client
    from quorepo.cluster.backup.archive.tier_store import TierStore
    from quorepo.cluster.tier.expiry import Expiry, OwnCluster
    from quorepo.rpc.client.tier_types import TierFiles, TierPlace

_AGAIN = "repeat the command with --yes"
_CHECK_POLL_S = 1.0
_AFTER_ALL_FILES = "f" * 64  # the token of an empty page

_wait_option = click.option(
    "--wait",
    "wait_s",
    type=Duration(min_s=0),
    default="45s",
    show_default=True,
    help="How long to wait for other clusters that use the tier. A shorter wait risks their data.",
)


def _options(function: Callable[..., Any]) -> Callable[..., Any]:
    options = (
        click.option("--dry-run", is_flag=True, help="Only show what would happen."),
        click.option("--yes", is_flag=True, help="Do not ask."),
        click.option(
            "--from",
            "url",
            metavar="URL",
            default="",
            help="The tier: the cluster's tier.url, or a folder. The store's credentials come from "
            "the environment.",
        ),
        click.option(
            "--key-file",
            type=click.Path(dir_okay=False, path_type=Path),
            help="The key of an encrypted tier: a copy of tier.key_file.",
        ),
        config_option(required=False),
        common_options,
    )
    for option in reversed(options):
        function = option(function)
    return function


@click.command("expire")
@_wait_option
@_options
def expire(settings: Settings, wait_s: float, dry_run: bool, yes: bool, **where: Any) -> None:
    """Deletes the stored files that the cluster does not need. Run it daily.

    A replaced pack and the files of a deleted repository are kept for storage.retired_retention_s;
    the files of a purged repository are not. Nothing is deleted while another cluster, or a copy of
    this one, uses the tier. The command needs an admin's token, and credentials that can delete
    from the store. Without --from and --config it asks the cluster where the tier is.

    \b
    Examples:
      quorepo tier expire --dry-run
      quorepo tier expire --from file:///mnt/tier
    """
    with api_client(settings) as client:
        place = client.tier.files().place

        def rows() -> Iterator[tuple[bytes, bool]]:
            page = None
            while page is None or page.next_page_token:
                page = _page(client, place, page.next_page_token if page else "")
                yield from ((bytes.fromhex(one), True) for one in page.needed)
                yield from ((bytes.fromhex(one), False) for one in page.unneeded)

        with _opened(client, place, wait_s, dry_run, **where) as expiry:
            plan = expiry.plan(rows())
            names = list(plan.files)
            if not dry_run:
                if names:
                    what = f"{len(names):,} files, {plan.size_bytes(names):,} bytes"
                    confirm(f"Delete {what} from the tier?", yes=yes, again=_AGAIN)
                    expiry.refuse_running()
                with reporting_incomplete("the expiry"):
                    names = expiry.run(plan, functools.partial(_release, client, place))
    size, retained = plan.size_bytes(names), len(expiry.retained)
    kept = len(plan.files) - len(names) - retained
    text = f"{'would delete' if dry_run else 'deleted'}: {len(names):,} files, {size:,} bytes"
    text += f"; {kept:,} more are needed again, and stay" if kept else ""
    text += f"; the bucket's retention keeps {retained:,} for a later run" if retained else ""
    if dry_run and names:
        note("a real run first asks whether another cluster uses the tier, and may then refuse")
    document = {"dry_run": dry_run, "deleted": len(names), "deleted_bytes": size, "kept": kept}
    emit_done(document | {"retained": retained}, settings.output, text)


@click.command("forget")
@click.argument("cluster_id")
@click.option(
    "--force", is_flag=True, help="Forget a cluster with the same id even if it is the newer one."
)
@_wait_option
@_options
def forget(
    settings: Settings,
    cluster_id: str,
    force: bool,
    wait_s: float,
    dry_run: bool,
    yes: bool,
    **where: Any,
) -> None:
    """Removes a dead cluster's record from the tier, so that `tier expire` works again.

    A restore, a recovery and a takeover each make a new cluster, and the old record stays. Run this
    against the new cluster. It refuses if a node of the other cluster answers in the store. The
    next expiry deletes the files that only the old cluster needs.

    \b
    Example:
      quorepo tier forget 5b0c1c52-6f0e-4d0b-9c3e-0f6f4a1d2e77
    """
    with api_client(settings) as client:
        place = client.tier.files().place
        with _opened(client, place, wait_s, dry_run, **where) as expiry:
            expiry.check_forgettable(cluster_id, is_forced=force)
            if not dry_run:
                question = (
                    f"Keep only the files of cluster {place.cluster_id}, which answers here? "
                    f"Cluster {cluster_id} loses its cold data, and must never run again"
                )
                confirm(question, yes=yes, again=_AGAIN)
                expiry.refuse_running(cluster_id)
                release = functools.partial(_release, client, place)
                with reporting_incomplete("the removal"):
                    expiry.forget(cluster_id, release, is_forced=force)
    text = f"cluster {cluster_id} {'would be' if dry_run else 'is'} forgotten"
    emit_done({"dry_run": dry_run, "forgotten": cluster_id}, settings.output, text)


@click.command("refill")
@click.option(
    "--wait",
    is_flag=True,
    help="Return only when the nodes' store has every stored file, regardless of --timeout.",
)
@_options
def refill(settings: Settings, wait: bool, dry_run: bool, yes: bool, **where: Any) -> None:
    """Marks an emptied or new store as this cluster's tier, so that the cluster refills it.

    The leader copies each stored file from the backup or from a node's disk; `quorepo tier status`
    names the files that are lost. Never run this for a folder that is merely unmounted. If the id
    is still there, the command just starts a check of the tier. An outdated copy of the cluster
    is refused.

    \b
    Example:
      quorepo tier refill --from file:///mnt/tier
    """
    from quorepo.cluster.tier.expiry import refuse_outdated

    with api_client(settings) as client:
        place = client.tier.files().place
        with _store(place, dry_run, **where) as store:
            if not place.url:
                raise Failure("the node has no tier.url", next_step="put its [tier] section back")
            _require_same_key(place, store)

            location = store.bucket.url.location
            used = StoreUrl.parse(place.url).location
            if wait and location != used:
                raise Failure(
                    f"the node that answers uses {used}, so it does not fill {location}",
                    next_step="set tier.url on every node and restart them; if it is the same "
                    "folder under another path, run this on a node",
                    exit_code=EXIT_REFUSED,
                )

            if not dry_run:
                question = f"Is {location} the store that all nodes use, and is it mounted on all?"
                confirm(question, yes=yes, again=_AGAIN)
                store.restore_id(bytes.fromhex(place.tier_id))

            # This refusal advises `tier forget`, which needs the id, so the id is restored first.
            with contextlib.nullcontext() if dry_run else _after_marking(settings):
                refuse_outdated(store, _own_cluster(client, place))
                if not dry_run:
                    client.tier.release(place, [])  # a new epoch begins with a check

        text = f"the cluster {'would refill' if dry_run else 'refills'} {location}"
        if location != used:
            text += f" once that is the nodes' tier.url, which is {used}"
        if wait and not dry_run:
            with _after_marking(settings):
                text = _await_check(client, place, location)

    emit_done({"dry_run": dry_run, "url": location}, settings.output, text)


@contextlib.contextmanager
def _after_marking(settings: Settings) -> Iterator[None]:
    """Reports an ApiError in the `with` body, and says that the store is already marked as the
    tier.
    """
    from quorepo.errors import ApiError

    try:
        yield
    except ApiError as error:
        done = "the store is already marked as the tier"
        raise failure_of(error, settings, done=done) from error


def _require_same_key(place: TierPlace, store: TierStore) -> None:
    """Raises Failure if `store` was opened with other encryption than the nodes use."""
    if bool(place.key_file) != bool(store.sealer.key_id):
        raise Failure(
            f"the cluster's tier is {'' if place.key_file else 'not '}encrypted",
            next_step="give the --key-file that the nodes have, or none if they have none",
        )
    if place.key_id not in ("", store.sealer.key_id):
        raise Failure(
            f"the nodes encrypt with key {place.key_id}, not {store.sealer.key_id}",
            next_step="give the --key-file that the nodes have",
        )


def _await_check(client: Client, place: TierPlace, location: str) -> str:
    """Waits until the cluster's check of the refilled store has found or uploaded every file.

    Returns what to print.
    """
    epoch = _page(client, place, _AFTER_ALL_FILES).place.epoch
    reported: set[str] = set()
    while True:
        tier = client.tier.status()
        for one in tier.problems:
            if one.kind == Kind.TIER_DIFFERS:
                raise Failure(one.what, next_step=one.next_step, exit_code=EXIT_REFUSED)
            if one.kind == Kind.TIER_FAILING and one.what not in reported:
                note(f"waiting: {one.what}; {one.next_step}")
                reported.add(one.what)
        if tier.checked_epoch >= epoch:
            break
        time.sleep(_CHECK_POLL_S)
    if tier.lost_files:
        raise Failure(
            f"{location} lacks {tier.lost_files:,} files, which neither the backup nor a node has",
            next_step="keep any former store, and go back to it; quorepo tier status names the "
            "repositories",
            exit_code=EXIT_FOUND,
        )
    return f"{location} has every file that the repositories have stored"


def _page(client: Client, place: TierPlace, token: str = "") -> TierFiles:
    page = client.tier.files(page_token=token)
    if (page.place.tier_id, page.place.cluster_id) != (place.tier_id, place.cluster_id):
        raise Failure("the endpoints belong to different clusters")
    return page


def _release(client: Client, place: TierPlace, names: Sequence[bytes]) -> list[bytes]:
    from quorepo.errors import ApiError

    try:
        released = client.tier.release(place, [one.hex() for one in names])
    except ApiError as error:
        raise Failure(str(error), exit_code=EXIT_UNKNOWN) from error
    return [bytes.fromhex(one) for one in released]


def _own_cluster(client: Client, place: TierPlace) -> OwnCluster:
    from quorepo.cluster.backup.archive.tier_store import Position
    from quorepo.cluster.tier.expiry import OwnCluster

    def position() -> Position:
        now = _page(client, place, _AFTER_ALL_FILES).place
        return Position(now.epoch, now.stored_files)

    def processes() -> set[str]:
        return {node.process_id for node in client.tier.status().nodes if node.process_id}

    def was_outdated() -> bool:
        return any(node.was_outdated for node in client.tier.status().nodes)

    return OwnCluster(place.cluster_id, position, processes, was_outdated)


@contextlib.contextmanager
def _opened(
    client: Client, place: TierPlace, wait_s: float, dry_run: bool, **where: Any
) -> Iterator[Expiry]:
    from quorepo.cluster.tier.expiry import Expiry
    from quorepo.cluster.tier.roll_call import WAIT_S

    if wait_s < WAIT_S:
        note(f"warning: with a --wait below {WAIT_S:g}s, a running cluster may lose its cold data")
    own = _own_cluster(client, place)
    with _store(place, dry_run, **where) as store:
        yield Expiry(store, bytes.fromhex(place.tier_id), own, wait_s)


@contextlib.contextmanager
def _store(
    place: TierPlace, dry_run: bool, url: str, key_file: Path | None, config: str | None
) -> Iterator[TierStore]:
    """Opens the tier's store. Errors within the block become a Failure."""
    from quorepo.cluster.backup.archive.tier_store import TierStore
    from quorepo.rpc.config.node_config import load_config

    with archive_failures():
        if config and not url:
            section = load_config(Path(config)).tier
            url, key_file = section.url, key_file or section.key_file
        elif not url:
            url, key_file = (
                place.url,
                key_file or (Path(place.key_file) if place.key_file else None),
            )
        if not url:
            raise Failure(
                f"{config or 'the node'} has no tier.url", next_step="name the tier with --from URL"
            )
        store = TierStore.open(as_url(url), key_file)
        if not dry_run:
            store.bucket.check_writer()
        try:
            yield store
        except Rejected as no:
            raise Failure(no.message, next_step=no.next_step, exit_code=EXIT_REFUSED) from no
