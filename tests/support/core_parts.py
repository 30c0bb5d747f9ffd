"""The core's parts with inert defaults for their collaborators, so that a test names only those
that it uses. The product has no such defaults (cluster/core_wiring.py)."""

import dataclasses
import math
import sys
from functools import partial
from types import SimpleNamespace

from quorepo.cluster.apply import ApplyThread
from quorepo.cluster.backup.archive.core_feed import ArchiveFeed
from quorepo.cluster.core_service import CoreService, ServedParts
from quorepo.cluster.disk.disk_probe import DiskProbe
from quorepo.cluster.node_report import NodeReport, ReportedParts
from quorepo.cluster.packs.gate import StagedPackGate
from quorepo.cluster.packs.replacements import ReplacementChecks
from quorepo.cluster.peer.clients import PeerClients
from quorepo.cluster.proposals import ProposalDriver
from quorepo.cluster.snapshot.receiver import SnapshotReceiver
from quorepo.cluster.state.levels import LEVEL


def _ignore(*_):
    return None


async def _admit(*_):
    return None


apply_thread = partial(ApplyThread, on_change=_ignore, on_difference=_ignore)
archive_feed = partial(ArchiveFeed, has_tier=False, sweep_held_s=float)
disk_probe = partial(DiskProbe, oldest_pack_write_s=float)
pack_gate = partial(
    StagedPackGate, checks=None, level=LEVEL, packs_arrived=_ignore, await_space=None
)
peer_clients = partial(PeerClients, route=lambda peer: "")
proposal_driver = partial(
    ProposalDriver,
    levels=SimpleNamespace(held_back=_ignore),
    command_bytes_max=sys.maxsize,
    log_time_ms=lambda group: 0,
    round_trip_s=lambda node: 0.0,
    advanced_at=lambda node, group: -math.inf,
)
replacement_checks = partial(ReplacementChecks, cold=lambda: None, votes=lambda group: True)
snapshot_receiver = partial(SnapshotReceiver, host=None, await_space=None)


def _with_fields(kind, **given):
    """Builds a dataclass whose other fields are None."""
    return kind(**dict.fromkeys(field.name for field in dataclasses.fields(kind)) | given)


def core_service(describe=None, **parts):
    """Returns a service with these `ServedParts`; without any, that of a node without a cluster."""
    admitting = SimpleNamespace(admit=_admit, write_error=_ignore)
    evictor = SimpleNamespace(pauses_apply=False)
    defaults = {"stores": {}, "states": admitting, "fence": admitting, "evictor": evictor}
    served = _with_fields(ServedParts, **defaults | parts) if parts else None
    return CoreService(
        describe=describe,
        describe_replica=_ignore,
        metrics_text=bytes,
        members=None,
        is_disk_full=lambda: False,
        on_report=_ignore,
        parts=lambda: served,
    )


def reported_parts(**given):
    """Returns the `ReportedParts` of a sound, registered member, with these replaced."""
    desired = SimpleNamespace(draining=(), keeps_learner=lambda replica_id: False)
    defaults = {
        "membership": SimpleNamespace(desired_members=desired),
        "safeguards": SimpleNamespace(known=SimpleNamespace(incomplete=False)),
        "maintenance": SimpleNamespace(installs_snapshot=lambda: False),
        "states": SimpleNamespace(serves=True),
        "fence": SimpleNamespace(superseded_by=0),
        "is_registered": lambda: True,
    }
    return _with_fields(ReportedParts, **defaults | given)


def report_of(node, replica_id, parts, **given):
    """Returns the `NodeReport` of a node with two groups. `parts` is None without a cluster."""
    return _with_fields(
        NodeReport,
        groups=(0, 1),
        formation=SimpleNamespace(identity=SimpleNamespace(node=node, replica_id=replica_id)),
        slow_round_trip_s=math.inf,
        parts=lambda: parts,
        repair=lambda: None,
        **given,
    )
