"""The doctor's checks of object storage: the backup's archive, and the tier for cold packs.

They only read.
"""

import os
from collections.abc import Iterator

from quorepo.cluster.backup.archive.faults import ArchiveGone, ArchiveUnavailable
from quorepo.cluster.backup.archive.store_url import StoreUrl
from quorepo.cluster.backup.fence_record import FenceRecord
from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.rpc.cli.doctor.findings import Finding, Machine
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import ConfigError, Rejected

_NUMBER, _OF_TIER = 16, 17


def check_archive(machine: Machine) -> Iterator[Finding]:
    """Checks that this node can read the backup archive, and that it belongs to this cluster.

    Only a bad key is an error, because a node serves without its archive.
    """
    backup = machine.config.backup
    if not backup.url:
        yield Finding(_NUMBER, "info", "there is no backup", "set backup.url on every node")
        return
    folder = StoreUrl.parse(backup.url).folder
    if folder and exists(folder, on_error=False) and not os.access(folder, os.W_OK):
        yield Finding(_NUMBER, "warning", f"{folder} is not writable", "chown it to the node user")
    try:
        yield _of_owner(machine)
    except ConfigError as error:
        yield Finding(_NUMBER, "error", error.message, error.next_step or "correct backup.key_file")
    except ArchiveUnavailable as error:
        step = "check backup.url and the store; run doctor with the node's credentials"
        yield Finding(_NUMBER, "warning", error.message, error.next_step or step)
    except Rejected as error:
        yield Finding(_NUMBER, "warning", str(error), error.next_step or "quorepo backup verify")


def _of_owner(machine: Machine) -> Finding:
    from quorepo.cluster.backup.archive.archive import Archive
    from quorepo.cluster.backup.archive.bucket import Bucket
    from quorepo.cluster.backup.archive.sealing import Sealer, read_keys
    from quorepo.cluster.backup.archive.timelines import read_timeline, timeline_numbers

    backup, node = machine.config.backup, machine.config.node
    sealer = Sealer(read_keys(backup.key_file) if backup.key_file else ())
    archive = Archive(Bucket(backup.url, timeout_s=machine.timeout_s), sealer)
    where = archive.bucket.url.location
    numbers = timeline_numbers(archive)
    is_known = where in FenceRecord.archive_locations(node.data_dir)
    if archive.bucket.url.folder and is_known and not numbers:
        raise ArchiveGone(where)

    newest = read_timeline(archive, max(numbers, default=1))
    may_begin = backup.key_file or backup.allow_unencrypted
    if newest is None and not (may_begin or FenceRecord.had_unencrypted_archive(node.data_dir)):
        step = "set backup.key_file, or else backup.allow_unencrypted = true"
        return Finding(_NUMBER, "warning", "a new archive needs a key", step)
    if newest is None:
        return Finding(_NUMBER, "info", f"{where} has no timeline yet", "quorepo backup now")
    what = f"timeline {newest.number} of {where} belongs to cluster {newest.cluster_id}"
    has_started = exists(node.data_dir / "node.json")
    own_id = (
        NodeIdentity.open(node.data_dir, node.name, start=False).cluster_id if has_started else ""
    )
    if own_id and own_id != newest.cluster_id:
        step = "give each cluster its own backup.url; stop a cluster that was superseded"
        return Finding(_NUMBER, "warning", f"{what}, and this node to {own_id}", step)
    return Finding(_NUMBER, "ok", what)


def check_tier(machine: Machine) -> Iterator[Finding]:
    """Checks that this node can read the store at tier.url.

    `quorepo cluster health` checks that it is the right one.
    """
    from quorepo.cluster.backup.archive.bucket import Bucket
    from quorepo.cluster.backup.archive.sealing import Sealer, read_keys
    from quorepo.cluster.backup.archive.tier_store import ID, TierStore

    tier = machine.config.tier
    if not tier.url:
        yield Finding(_OF_TIER, "ok", "no tier.url is set")
        return
    try:
        sealer = Sealer(read_keys(tier.key_file) if tier.key_file else ())
        tier_id = TierStore(Bucket(tier.url, timeout_s=machine.timeout_s), sealer).read(ID)
    except ConfigError as error:
        yield Finding(_OF_TIER, "error", error.message, error.next_step or "correct tier.key_file")
    except Rejected as error:
        step = "check tier.url, tier.key_file and the store; run doctor with the node's credentials"
        yield Finding(_OF_TIER, "warning", error.message, step)
    else:
        where = StoreUrl.parse(tier.url).location
        if tier_id is None:
            step = "quorepo tier enable; if it is already enabled, check tier.url and the mount"
            yield Finding(_OF_TIER, "warning", f"{where} has no tier", step)
        else:
            yield Finding(_OF_TIER, "ok", f"{where} is tier {tier_id.hex()}")
