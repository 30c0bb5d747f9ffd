"""A cluster's status takes each fact from the node that knows it best."""

from quorepo.cluster.backup.archiver.backup_status import backup_status
from quorepo.cluster.backup.backup_config import BackupSection
from quorepo.cluster.status_messages import merge_peers
from quorepo.internal.v1.core_pb2 import CoreStatus


def test_a_replicas_own_report_replaces_the_leaders_view_of_it():
    replicas = [
        {"node": node, "replica_id": f"{node}@1", "match_index": 2, "applied_index": 1}
        for node in ("own", "leader", "silent")
    ]
    status = CoreStatus(replica_id="own@1", groups=[{"last_index": 6, "applied_index": 5}])
    peer = CoreStatus(replica_id="leader@1")
    peer.groups.add(role="leader", replicas=replicas, last_index=9, applied_index=8, disk_low=True)

    merge_peers(status, [peer])

    assert [
        (one.node, one.reachable, one.match_index, one.applied_index, one.disk_low)
        for one in status.groups[0].replicas
    ] == [("own", True, 6, 5, False), ("leader", True, 9, 8, True), ("silent", False, 2, 1, False)]


def test_the_backup_is_as_far_behind_as_its_slowest_group():
    groups = {
        0: {"leading_term": 1, "progress": {"index": 5}, "behind_entries": 7, "behind_ms": 2500},
        1: {"leading_term": 1, "progress": {"index": 5}, "behind_entries": 3, "behind_ms": 500},
    }
    status = CoreStatus(groups=[{"group": number} for number in groups])
    status.views.add(node="n1", backup={"url": "file:///archive", "groups": groups})

    answer = backup_status(status, BackupSection())

    assert [(one.behind_entries, one.behind_s) for one in answer.groups] == [(7, 2.5), (3, 0.5)]
    assert answer.behind_s == 2.5
