"""What is said of each picture of a cluster: the verdict, who is served, what the next failure
costs, and what to do."""

import json

import pytest
from support.cli import Run

from quorepo.cluster.node_phase import NodePhase
from quorepo.cluster.problem_kinds import Kind
from quorepo.cluster.state.levels import BASE_LEVEL, BASE_RELEASE
from quorepo.cluster.wrong_disk import OTHER_LOG, REVERTED
from quorepo.rpc.edge.health.assessment import assess
from quorepo.rpc.edge.health.group_problems import group_problems
from quorepo.v1 import cluster_pb2

HOUR_MS = 3_600_000
OWN, OTHER = "c1", "c2"


def picture(nodes=3):
    names = [f"n{number + 1}" for number in range(nodes)]
    status = cluster_pb2.GetStatusResponse(cluster_id=OWN, answered_by="n1")
    group = status.groups.add(group=1, leader="n1", term=2, commit_index=5000)
    for name in names:
        status.nodes.add(
            name=name, replica_id=f"{name}@1", reachable=True, ready=True, phase="serving",
            grpc_address=f"{name}:7421", version="1.0", member="voter",
            condition=cluster_pb2.NodeCondition(disk_free_bytes=10**9),
        )  # fmt: skip
        group.replicas.add(
            node=name, replica_id=f"{name}@1", votes=True, connected=True, reachable=True,
            role="voter", applied_index=5000, match_index=5000,
        )  # fmt: skip
    return status


def node(position, **values):
    def change(status):
        for name, value in values.items():
            setattr(status.nodes[position], name, value)

    return change


def condition(position, **values):
    def change(status):
        for name, value in values.items():
            setattr(status.nodes[position].condition, name, value)

    return change


def replica(position, **values):
    def change(status):
        for name, value in values.items():
            setattr(status.groups[0].replicas[position], name, value)

    return change


def all_of(*changes):
    def change(status):
        for one in changes:
            one(status)

    return change


def down(*positions):
    def change(status):
        for position in positions:
            node(position, reachable=False, ready=False, phase="")(status)
            status.nodes[position].ClearField("condition")
            replica(position, connected=False, reachable=False, applied_index=0)(status)

    return change


def leaderless(status):
    status.groups[0].leader = ""


def recovered(status):
    """n1 went on alone; n2 and n3 are on record as removed, and still listed."""
    del status.groups[0].replicas[1:]
    for position in (1, 2):
        node(position, reachable=False, ready=False, phase="", member="removed")(status)


def old_ones_run(status):
    recovered(status)
    for position in (1, 2):
        node(position, reachable=True, ready=True, other_cluster_id=OTHER)(status)


def superseded(status):
    """As one of the old majority sees the node that was recovered."""
    node(2, other_cluster_id=OTHER, other_cluster_removed_us=True)(status)
    replica(2, connected=False, reachable=False)(status)


def asked_after_its_removal(status):
    """n2 and n3 serve, but refuse the calls of n1's core."""
    leaderless(status)
    del status.groups[0].replicas[0]
    node(0, ready=False, phase="removed", member="removed")(status)
    for position in (0, 1):
        replica(position, connected=False, reachable=False)(status)
        status.nodes[position + 1].ClearField("condition")


def never_reached(status):
    """n3 has joined with a wrong peer address, so it could register nothing."""
    all_of(down(2), replica(2, votes=False))(status)
    node(2, member="learner", grpc_address="", version="", peer_address="typo:7423")(status)


def without_groups(phase):
    def change(status):
        del status.groups[:]
        status.cluster_id = ""
        node(0, ready=False, phase=phase)(status)

    return change


def failed_core(status):
    status.nodes[0].condition.state_problems.add(
        kind="core_failed", severity="critical", what="it exited", next_step="allow more threads"
    )


def catching_up(status):
    node(2, member="learner", ready=False, phase="catching-up")(status)
    status.nodes[2].catch_up.doing, status.nodes[2].catch_up.percent = "packs", 40


SERVED = "pushes and clones at n1, n2, n3"
ONE_MAY_FAIL = "any one node may fail: pushes and clones continue"
NONE_MAY_FAIL = "if n1 or n2 fails, pushes and up-to-date clones stop"
STOPPED = "pushes and up-to-date clones have already stopped"

# name: (change, verdict, kinds that are more than information, served, next failure, words)
SITUATIONS = {
    "all is well": (lambda status: None, "healthy", set(), SERVED, ONE_MAY_FAIL, []),
    "a folder's move stands still": (
        lambda status: status.stalled_moves.append("old/ new/"), "degraded", {"move_stalled"},
        SERVED, ONE_MAY_FAIL, ["quorepo repo rename old/ new/;"],
    ),
    "a node is down": (
        down(2), "degraded", {"node_silent", "next_failure"},
        "pushes and clones at n1, n2; nothing at n3 (it does not answer)", NONE_MAY_FAIL,
        ["n3 does not answer at n3:7421", "systemctl start quorepo",
         "tolerates no further failure (3 voters, 2 reachable, majority 2)", "bring back n3"],
    ),
    "a pod is down": (
        all_of(down(2), node(2, grpc_address="n3.n-peers.git.svc.cluster.local:7421")), "degraded",
        {"node_silent", "next_failure"}, None, NONE_MAY_FAIL, ["kubectl -n git describe pod n3"],
    ),
    "a node of a demo is down": (
        all_of(down(2), node(2, grpc_address="127.0.0.1:9021")), "degraded",
        {"node_silent", "next_failure"}, None, NONE_MAY_FAIL, ["start it if it has stopped"],
    ),
    "the majority is down": (
        down(1, 2), "unavailable", {"node_silent", "no_majority"}, None, STOPPED,
        ["no majority (3 voters, 1 reachable, majority 2)", "start 1 of n2, n3",
         "quorepo cluster recover"],
    ),
    "the majority is down, and old clones are served": (
        all_of(down(1, 2), node(0, ready=False, serves_without_majority=True)), "unavailable",
        {"node_silent", "no_majority"},
        "clones only at n1 (there is no majority: they may be old); nothing at n2, n3 (it does not "
        "answer)", STOPPED, [],
    ),
    "no leader": (
        leaderless, "unavailable", {"no_leader"}, None, STOPPED, ["quorepo status -W"],
    ),
    "cut off from one": (
        replica(2, connected=False), "degraded", {"disconnected", "next_failure"}, SERVED,
        "if n2 fails, pushes could stop, because a link is down",
        ["n1 has no connection to n3", "certificates"],
    ),
    "far behind": (
        replica(2, applied_index=3000), "degraded", {"replica_behind"}, SERVED, ONE_MAY_FAIL,
        ["group 1: n3 is 2000 entries behind"],
    ),
    "not ready": (
        node(1, ready=False, phase="catching-up"), "degraded", {"node_not_ready"},
        "pushes and clones at n1, n3; nothing at n2 (catching-up)", ONE_MAY_FAIL,
        ["n2 is reachable but not serving (catching-up)"],
    ),
    "a member that is not ready": (
        node(1, ready=False, phase="serving"), "degraded", {"node_not_ready"},
        "pushes and clones at n1, n3; nothing at n2 (it has no leader, or has not caught up)",
        ONE_MAY_FAIL, ["n2 is reachable but not serving (it has no leader"],
    ),
    "another one has an empty disk": (
        node(1, ready=False, phase="waiting to be replaced"), "degraded", {"node_not_ready"},
        "pushes and clones at n1, n3; nothing at n2 (waiting to be replaced)", ONE_MAY_FAIL,
        ["quorepo node replace n2"],
    ),
    "drained": (
        node(1, draining=True, ready=False, phase="drained"), "healthy", set(),
        "pushes and clones at n1, n3; clones only at n2 (it is drained)", ONE_MAY_FAIL,
        ["n2 is drained", "quorepo node undrain n2"],
    ),
    "a learner is behind": (
        node(2, member="learner", behind_s=90), "degraded", {"learner_behind"}, None, ONE_MAY_FAIL,
        ["n3 may be missing the last 90 s of writes"],
    ),
    "a learner": (
        catching_up, "healthy", set(), None, ONE_MAY_FAIL,
        ["n3 is a learner (packs, 40 %)", "quorepo node promote n3"],
    ),
    "packs are missing": (
        node(2, packs_missing=3, packs_total=21, missing_bytes=5 * 2**20), "degraded",
        {"packs_missing"}, SERVED, ONE_MAY_FAIL,
        ["n3 is missing 3 of 21 packs (5.0 MiB)", "quorepo status -W"],
    ),
    "an emptied disk": (
        without_groups("waiting to be replaced"), "unavailable", {"no_group"}, None, None,
        ["check the mounts on n1", "quorepo cluster health on another node"],
    ),
    "no core": (
        without_groups("core is not running"), "unavailable", {"no_group"}, None, None,
        ["n1 is not in any Raft group (core is not running)"],
    ),
    "two versions": (
        node(1, version="1.1"), "degraded", {"versions"}, SERVED, ONE_MAY_FAIL,
        ["different versions (n1, n3: 1.0; n2: 1.1)"],
    ),
    "a wrong disk": (
        node(2, problem="its disk is an old copy; empty it", ready=False), "degraded",
        {"out_of_service", "next_failure"},
        "pushes and clones at n1, n2; nothing at n3 (it is out of service)", NONE_MAY_FAIL,
        ["n3 is out of service: its disk is an old copy"],
    ),
    "a disk with pushes that the majority lacks": (
        node(2, problem=f"{OTHER_LOG}: entry 9 (said by n1); keep it", ready=False), "degraded",
        {"out_of_service", "next_failure"}, None, NONE_MAY_FAIL,
        ["keep every disk, and do not replace n3", "Machines restored from snapshots"],
    ),
    "a machine that was reverted with its memory": (
        node(2, problem=f"{REVERTED}: entry 9 (said by n1); keep it", ready=False), "degraded",
        {"out_of_service", "next_failure"}, None, NONE_MAY_FAIL,
        ["n3 is out of service: its machine went back in time", "never revert", "node replace n3"],
    ),
    "a disk below its reserve": (
        condition(2, disk_lacks="bytes", disk_free_bytes=50 * 2**20), "degraded", {"disk_full"},
        "pushes and clones at n1, n2; clones only at n3 (its disk is full: fewer free bytes than "
        "its reserve)",
        ONE_MAY_FAIL, ["n3 is full (50.0 MiB free, less than storage.reserve_bytes plus 5 %)"],
    ),
    "all disks below their reserve": (
        all_of(*(condition(position, disk_lacks="bytes") for position in range(3))), "unavailable",
        {"disk_full", "no_pushes"}, None, "pushes have already stopped",
        ["because the disk is full on n1, n2, n3", "quorepo repo purge"],
    ),
    "only a learner has space": (
        all_of(condition(0, disk_lacks="bytes"), condition(1, disk_lacks="bytes"),
               node(2, member="learner"), replica(2, votes=False)), "unavailable",
        {"disk_full", "no_pushes"}, None, None, [],
    ),
    "the core lacks threads": (
        all_of(without_groups("core is not running"), failed_core), "unavailable",
        {"core_failed", "no_group"}, None, None, ["no action until the first problem is solved"],
    ),
    "a disk that stores nothing": (
        condition(2, disk_lacks="bytes", disk_full=True), "degraded", {"disk_full", "next_failure"},
        "pushes and clones at n1, n2; nothing at n3 (its disk is full: fewer free bytes than half "
        "of its reserve)",
        NONE_MAY_FAIL,
        ["n3 refuses pushes, and does not count toward the majority",
         "(3 voters, 3 reachable, n3 cannot write, majority 2)"],
    ),
    "no inodes": (
        condition(2, disk_lacks="inodes", disk_free_inodes=3, disk_full=True), "degraded",
        {"disk_full", "next_failure"}, None, NONE_MAY_FAIL, ["(3 inodes free,", "df -i"],
    ),
    "a disk that hangs": (
        condition(2, write_stalled_ms=12_000), "degraded", {"disk_stalled", "next_failure"},
        "pushes and clones at n1, n2; nothing at n3 (its disk hangs)", NONE_MAY_FAIL,
        ["n3 has not finished a write for 12 s", "quorepo node replace n3"],
    ),
    "one down, one that stores nothing": (
        all_of(down(1), condition(2, disk_lacks="bytes", disk_full=True)), "unavailable",
        {"node_silent", "disk_full", "no_majority"}, None,
        "pushes have already stopped, and clones may fail",
        ["enlarge the data disk of n3, or free up space on it, or start n2"],
    ),
    "a clock that is hours behind": (
        condition(2, clock_offset_ms=-3 * HOUR_MS), "degraded", {"clock_off"},
        "pushes and clones at n1, n2; clones only at n3 (its clock is 3.0 hours behind the clocks "
        "of the other members)", ONE_MAY_FAIL,
        ["the clock of n3 is 3.0 hours behind", "pushes there are refused", "timedatectl"],
    ),
    "the clock of the node that is asked": (
        all_of(*(condition(other, clock_offset_ms=3 * HOUR_MS) for other in (1, 2))), "degraded",
        {"clock_off"}, None, ONE_MAY_FAIL, ["the clock of n1 is 3.0 hours behind"],
    ),
    "a clock that is minutes ahead": (
        condition(1, clock_offset_ms=5 * 60_000), "degraded", {"clock_off"}, SERVED, ONE_MAY_FAIL,
        ["the clock of n2 is 5.0 minutes ahead of"],
    ),
    "recovered": (
        recovered, "degraded", {"next_failure"}, "pushes and clones at n1",
        "if n1 fails, nothing is served, and its disk has the only copy",
        ["n1 is the only voter", "quorepo node add", "n2 was removed", "leave it stopped",
         "quorepo node remove n3"],
    ),
    "removed members serve on": (
        old_ones_run, "degraded", {"next_failure", "second_cluster"}, None, None,
        ["n2 was removed from this cluster, and serves another one (c2)",
         "stop n2, run quorepo node export"],
    ),
    "the asked node was removed": (
        asked_after_its_removal, "unavailable", {"removed_member"},
        "nothing at n1 (it was removed)", "only a member knows",
        ["n1 was removed", "stop n1", "quorepo --endpoint n2:7421 cluster health"],
    ),
    "the asked node was replaced": (
        node(0, ready=False, member="removed", replica_id="n1@0"), "unavailable",
        {"removed_member"}, None, None, ["n1 was replaced", "start it on its new disk"],
    ),
    "a new node was never reached": (
        never_reached, "degraded", {"node_silent"}, None, None,
        ["n3 does not answer at its peer address typo:7423", "advertise.peer_address on n3"],
    ),
    "superseded": (
        superseded, "degraded", {"next_failure", "second_cluster"}, None, NONE_MAY_FAIL,
        ["n3 belongs to cluster c2, which was recovered without n1", "stop n1"],
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", SITUATIONS)
def test_health_reports_the_verdict_problems_and_next_steps_for_each_cluster_state(name):
    change, verdict, kinds, served, next_failure, words = SITUATIONS[name]
    status = picture()
    change(status)
    found = assess(status)
    assert found.verdict == verdict
    assert {p.kind for p in found.problems if p.severity != "info"} == kinds
    assert {p.kind for p in found.problems} <= set(Kind)
    assert served in (None, found.served)
    assert next_failure in (None, found.next_failure)
    text = "\n".join(f"{problem.what}\n{problem.next_step}" for problem in found.problems)
    assert [word for word in words if word not in text] == []
    assert all(problem.next_step for problem in found.problems)


def test_pending_restart_is_reported_but_the_cluster_stays_healthy():
    status = picture()
    for node in status.nodes[1:]:
        node.needs_restart.append("backup.url")
    found = assess(status)
    assert found.verdict == "healthy"
    assert [problem.kind for problem in found.problems] == [Kind.RESTART_PENDING]
    assert "n2, n3: backup.url" in found.problems[0].what


def test_advice_for_a_removed_member_is_to_export_and_wipe_its_data_before_starting_it():
    for change in (recovered, old_ones_run):
        status = picture()
        change(status)
        text = " ".join(p.next_step.lower() for p in assess(status).problems)
        assert "start it" not in text
        assert "systemctl start" not in text
        assert text.index("node export") < text.index("empty") < text.index("start n2")


def steps(status, kind):
    return " ".join(p.next_step for p in assess(status).problems if p.kind == kind)


def too_old(position):
    return node(position, version="0.13.0", level=BASE_LEVEL - 1)


def test_running_outdated_node_is_reported_before_the_lost_majority():
    all_of(too_old(1), too_old(2), down(2), leaderless)(status := picture())
    replica(1, connected=False, reachable=False)(status)

    first = assess(status).problems[0]
    assert (first.kind, first.severity) == ("too_old", "critical")
    assert "n2 (0.13.0), n3 (0.13.0)" in first.what
    assert "install this release on n2, n3" in first.next_step
    assert steps(status, "no_majority") == "no action until the first problem is solved"
    assert "systemctl start" in steps(status, "node_silent")


def test_dead_outdated_nodes_do_not_suppress_the_recovery_advice():
    all_of(too_old(1), too_old(2), down(1, 2), leaderless)(status := picture())
    assert "cluster recover" in steps(status, "no_majority")
    assert "install this release on n2, n3" in steps(status, "too_old")


def test_upgrade_advice_lists_an_outdated_node_and_only_its_connected_outdated_peers():
    all_of(too_old(0), too_old(1), too_old(2), replica(1, connected=False))(status := picture())
    assert "install this release on n1, n3, and on any other old node" in steps(status, "too_old")


def test_the_network_is_not_blamed_for_a_node_that_is_too_old():
    all_of(too_old(2), replica(2, connected=False))(status := picture())
    kinds = [problem.kind for problem in assess(status).problems]
    assert ("too_old" in kinds, "disconnected" in kinds) == (True, False)


def test_outdated_node_refused_by_its_peers_reports_its_version_first():
    all_of(too_old(0), too_old(1), too_old(2), leaderless)(status := picture())
    all_of(replica(1, connected=False), replica(2, connected=False))(status)
    assert assess(status).problems[0].kind == "too_old"
    assert steps(status, "no_leader") + steps(status, "no_majority") == (
        "no action until the first problem is solved"
    )

    down(1, 2)(status)
    assert "cluster recover" in steps(status, "no_majority")


def held_below_the_base(*upgraded):
    status = picture()
    status.level = BASE_LEVEL - 1
    for position, one in enumerate(status.nodes):
        one.level = BASE_LEVEL
        if position not in upgraded:
            one.version, one.level_wait = BASE_RELEASE, "held"
    return status


def test_cluster_feature_level_held_below_a_new_releases_minimum_stops_pushes_on_its_nodes():
    assert assess(held_below_the_base()).verdict == "healthy"

    found = assess(held_below_the_base(1))
    assert [service.pushes for service in found.services] == [True, False, True]
    (problem,) = found.problems
    assert (problem.severity, "held by n1, n3" in problem.what) == ("critical", True)
    assert "quorepo --endpoint n2:7421 cluster finish-upgrade" in problem.next_step
    assert "everything is served" not in found.meaning


def test_cluster_is_unavailable_if_a_stopped_node_holds_the_feature_level_below_the_minimum():
    down(2)(status := held_below_the_base(0, 1))
    found = assess(status)
    assert (found.verdict, found.problems[0].kind) == ("unavailable", "level_held")


def second_site(status):
    """n1 and n2 are learners, and the only voter is gone."""
    all_of(down(2), leaderless)(status)
    for position in (0, 1):
        all_of(node(position, member="learner"), replica(position, votes=False))(status)


def test_recovery_is_advised_on_the_survivor_with_the_longest_log():
    all_of(second_site, replica(1, match_index=5001))(status := picture())
    assert "stop n2; on n2: quorepo cluster take-over" in steps(status, "no_majority")
    assert "promote" not in steps(status, "learner")
    all_of(down(2, 3, 4), replica(1, match_index=5001))(status := picture(5))
    assert "stop n1, n2; on n2: quorepo cluster recover" in steps(status, "no_majority")


@pytest.mark.parametrize(
    "sign", [condition(0, superseded_by=2), node(1, other_cluster_removed_us=True)]
)
def test_after_a_takeover_the_other_learner_is_advised_to_join_the_new_cluster(sign):
    all_of(second_site, node(1, other_cluster_id=OTHER, peer_address="n2:7423"), sign)(
        status := picture()
    )
    first, *rest = (problem.next_step for problem in assess(status).problems)
    assert "stop n1, run quorepo node export" in first
    assert 'cluster.join = ["n2:7423"]' in first
    assert "--learner" not in first  # it is at the site that goes on
    assert set(rest) == {"no action: another cluster has taken over"}


@pytest.mark.parametrize(("voters", "verdict"), [(1, "healthy"), (3, "degraded")])
def test_a_restored_node_is_told_how_to_add_nodes(voters, verdict):
    status = picture(1)
    status.restored_voters, status.joins_by = voters, "token"
    assert assess(status).verdict == verdict
    assert "quorepo node token" in steps(status, "next_failure")
    status.joins_by = "peers"
    assert "set cluster.peers" in steps(status, "next_failure")


def test_health_says_that_a_node_of_a_superseded_cluster_serves_nothing():
    condition(0, superseded_by=2)(status := picture(1))
    assert assess(status).served.startswith("nothing at n1 (its cluster was superseded")


def test_older_nodes_that_report_no_condition_are_assessed_as_healthy():
    status = picture()
    for one in status.nodes:
        one.ClearField("condition")
    assert assess(status).verdict == "healthy"


def test_problem_shared_by_several_groups_is_reported_once():
    status = picture()
    status.groups.add().CopyFrom(status.groups[0])
    status.groups[1].group = 7
    down(2)(status)
    status.groups[1].replicas[2].reachable = status.groups[1].replicas[2].connected = False
    assert [p.what for p in assess(status).problems if "tolerates" in p.what] == [
        "groups 1, 7: tolerates no further failure (3 voters, 2 reachable, majority 2)"
    ]


@pytest.mark.parametrize(("nodes", "told"), [(1, 0), (2, 1), (3, 0)])
def test_clusters_of_one_to_three_nodes_are_healthy(nodes, told):
    found = assess(picture(nodes))
    assert found.verdict == "healthy"
    assert [problem.severity for problem in found.problems] == ["info"] * told


def test_health_command_exits_3_for_an_unavailable_cluster(run: Run):
    result = run("cluster", "health", "-o", "json")
    document = json.loads(result.stdout)
    assert (result.exit_code, document["verdict"]) == (3, "unavailable")
    assert document["problems"][0]["severity"] == "critical"
    text = run("cluster", "health").stdout
    assert text.startswith("unavailable: ")
    assert "\n  next: " in text
    gone = run("cluster", "health", "--endpoint", "127.0.0.1:1", "--timeout", "0.3")
    assert gone.exit_code == 3


def test_health_says_pushes_have_stopped_and_clones_may_fail_when_all_disks_are_full():
    status = picture()
    for position in range(3):
        condition(position, disk_lacks="inodes", disk_full=True)(status)
    assert assess(status).next_failure == "pushes have already stopped, and clones may fail"


def test_health_says_pushes_have_already_stopped_in_a_superseded_cluster():
    condition(0, superseded_by=2)(status := picture())
    assert assess(status).next_failure == "pushes have already stopped"


def with_far_node(far, round_trip_ms, **values):
    status = picture()
    for one, voter in zip(status.nodes, status.groups[0].replicas, strict=True):
        voter.may_lead = True
        for peer in sorted({"n1", "n2", "n3"} - {one.name}):
            if far in (one.name, peer):
                one.condition.links.add(peer=peer, round_trip_ms=round_trip_ms, **values)
            else:
                one.condition.links.add(peer=peer, round_trip_ms=1)
    return status


def test_distant_leader_is_a_problem_but_a_distant_follower_is_not():
    assert not assess(with_far_node("n3", 120)).problems
    status = with_far_node("n1", 120)
    (problem,) = assess(status).problems
    assert "the leader n1 is 120 ms away from a majority, n2 only 1 ms" in problem.what
    assert "transfer-leader --to n2" in problem.next_step
    status.nodes[0].condition.preferred_leaders.append("n1")
    assert not assess(status).problems


@pytest.mark.parametrize(("slow", "verdict"), [(True, "degraded"), (False, "healthy")])
def test_each_slow_link_is_named_once(slow, verdict):
    found = assess(with_far_node("n3", 700, slow=slow))
    assert found.verdict == verdict
    assert [
        problem.what.partition(" has a round trip of 700")[0] for problem in found.problems
    ] == [
        "the link between n1 (a leader) and n3",
        "the link between n2 and n3",
    ]


@pytest.mark.parametrize(("position", "names_link"), [(0, False), (2, True)])
def test_a_node_that_lags_by_one_entry_for_long_is_slow(position, names_link):
    condition(position, lag_ms=25_000)(status := picture())
    (problem,) = assess(status).problems
    assert problem.what.startswith(f"n{position + 1} has not applied what was committed 25 s ago")
    assert ("link between n1 and" in problem.next_step) == names_link


@pytest.mark.parametrize(("name", "severity"), [("n2", "info"), ("typo", "warning")])
def test_leader_that_is_not_preferred_is_reported(name, severity):
    status = picture()
    status.nodes[0].condition.preferred_leaders.append(name)
    assert [(p.kind, p.severity) for p in assess(status).problems] == [
        ("leader_misplaced", severity)
    ]


def test_a_broken_link_is_named_with_its_direction():
    status = picture()
    status.nodes[1].condition.silent_peers.append("n3")
    assert assess(status).problems[0].what.startswith("n2 cannot connect to n3")
    status.nodes[2].condition.silent_peers.append("n2")
    found = assess(status)
    assert found.problems[0].what == "the link between n2 and n3 is down in both directions"
    assert "may fail" not in found.next_failure


def test_a_node_that_answers_others_is_not_said_to_have_stopped():
    down(2)(status := picture())
    status.nodes[0].condition.silent_peers.append("n3")
    status.nodes[1].condition.links.add(peer="n3", round_trip_ms=1)
    assert "; possibly pushes and clones at n3 (it answers other" in assess(status).served
    assert steps(status, "node_silent").startswith("check the link between n1 and n3")


def test_the_links_of_a_node_that_is_down_are_not_named():
    down(2)(status := picture())
    for one in status.nodes[:2]:
        one.condition.silent_peers.append("n3")
        one.condition.unheard_peers.append("n3")
    assert {problem.kind for problem in assess(status).problems} == {"node_silent", "next_failure"}


def test_unstable_links_warn_but_cost_no_vote_and_no_readiness():
    status = picture()
    before = assess(status)
    status.nodes[1].condition.unstable_peers.append("n3")
    assert [p.what for p in assess(status).problems] == [
        "the link between n2 and n3 keeps breaking"
    ]
    for node in status.nodes:
        node.condition.unstable_peers[:] = {"n1", "n2", "n3"} - {node.name}
    found = assess(status)
    assert [problem.kind for problem in found.problems] == ["link_unstable"] * 3
    assert (found.verdict, found.services) == ("degraded", before.services)
    assert "may fail" in before.next_failure
    assert "may fail" not in found.next_failure


def test_recovery_is_advised_on_the_node_whose_disk_is_not_stalled():
    all_of(*(condition(position, write_stalled_ms=4000) for position in (0, 2)))(
        status := picture()
    )
    assert "stop n1, n2, n3; on n2: quorepo cluster recover" in steps(status, "no_majority")


def test_a_hung_disk_is_not_blamed_on_the_network():
    status = picture()
    status.nodes[1].condition.unstable_peers.append("n3")
    status.nodes[2].condition.write_stalled_ms = 20_000
    kinds = {problem.kind for problem in assess(status).problems}
    assert kinds & {"disk_stalled", "link_unstable"} == {"disk_stalled"}


COPYING = all_of(condition(2, lag_ms=64_000, copying=True), replica(2, match_index=4990))


@pytest.mark.parametrize(
    ("voters", "change", "next_failure"),
    [
        (3, COPYING, "if n1 or n2 fails, pushes and up-to-date clones stop"),
        (5, COPYING, ONE_MAY_FAIL),
        (3, all_of(COPYING, condition(2, lag_ms=3000)), ONE_MAY_FAIL),
        (3, all_of(COPYING, replica(2, match_index=5000)), ONE_MAY_FAIL),
        (3, all_of(COPYING, down(1)), "pushes are already waiting for n3"),
    ],
)
def test_long_lagging_voter_does_not_count_toward_failure_tolerance(voters, change, next_failure):
    change(status := picture(voters))
    assert assess(status).next_failure == next_failure


@pytest.mark.parametrize(("ready", "verdict"), [(True, "degraded"), (False, "unavailable")])
def test_leader_waiting_for_a_lagging_follower_is_reported_with_the_fix(ready, verdict):
    all_of(COPYING, down(1), node(0, ready=ready), node(2, ready=ready))(status := picture())
    found = assess(status)
    assert (found.verdict, "everything" in found.meaning) == (verdict, False)
    assert "the leader n1 is waiting for n3, which is behind and is copying" in str(found.problems)
    assert steps(status, "majority_behind").startswith("start n2, or wait")


def test_a_cluster_that_serves_nothing_is_unavailable_whatever_the_cause():
    all_of(*(node(position, ready=False) for position in range(3)))(status := picture())
    found = assess(status)
    assert (found.verdict, found.problems[0].kind) == ("unavailable", "nothing_served")


@pytest.mark.parametrize(("copying", "words"), [(True, "steadily"), (False, "no files")])
def test_lagging_node_report_says_whether_copying_makes_progress(copying, words):
    condition(2, lag_ms=25_000, copying=copying)(status := picture())
    assert assess(status).problems[0].what.endswith(words)


@pytest.mark.parametrize(
    ("days_left", "lifetime_days", "verdict", "kinds"),
    [
        ({"node": 31, "CA": 366}, 397, "healthy", []),
        ({"node": 29}, 397, "healthy", ["certificate_expires"]),
        ({"http": 13}, 90, "degraded", ["certificate_expires"]),
        ({"http": 2}, 6, "healthy", ["certificate_expires"]),
        ({"node": -1}, 397, "degraded", ["certificate_expires"]),
        ({"CA": 364}, 3650, "healthy", ["ca_expires"]),
        ({"CA": 3000, "record": 364}, 3650, "healthy", ["ca_expires"]),
        ({"node": 20, "http": 20, "CA": 20}, 3650, "degraded", ["ca_expires"]),
    ],
)
def test_certificate_expiry_warns_early_and_degrades_health_only_when_close(
    days_left, lifetime_days, verdict, kinds
):
    status = picture()
    for one in status.nodes[1:]:
        for use, days in days_left.items():
            one.certificates.add(
                use=use,
                left_s=days * 86400,
                lifetime_s=lifetime_days * 86400,
                expire_time={"seconds": days * 86400},
            )
    found = assess(status)
    assert (found.verdict, [problem.kind for problem in found.problems]) == (verdict, kinds)
    assert all(problem.what.startswith("n2, n3: ") for problem in found.problems)


def url(position, state, address="https://user:hush@lb.invalid"):
    failure = "HTTP 502" if state in ("down", "unconfirmed") else ""
    return node(position, http_url=address, url_state=state, url_failure=failure)


@pytest.mark.parametrize(
    ("changes", "verdict", "kind"),
    [
        ([url(0, "down"), url(1, "up", "https://n2.invalid")], "degraded", "url_down"),
        ([url(0, "down"), url(1, "down"), url(2, "")], "degraded", "url_down"),
        ([url(0, "down"), url(1, "up")], "healthy", "url_unconfirmed"),
        ([url(1, "down"), node(1, draining=True)], "healthy", "url_unconfirmed"),
        ([url(n, "unconfirmed") for n in range(3)], "healthy", "url_unconfirmed"),
    ],
    ids=["own", "shared with an older node", "another node reaches it", "drained", "never"],
)
def test_unreachable_public_url_degrades_health_only_if_it_worked_before(changes, verdict, kind):
    status = picture()
    all_of(*changes)(status)
    found = assess(status)
    (problem,) = [one for one in found.problems if one.kind != "drained"]
    assert (found.verdict, problem.kind) == (verdict, kind)
    assert "https://lb.invalid" in problem.what
    assert ("URL is down" in found.served) == (kind == "url_down")
    assert found.services[0].pushes  # readiness depends on it


@pytest.mark.parametrize("link", ["connected", "connected_to_leader"])
def test_silent_voter_still_connected_over_raft_is_not_counted_as_lost(link):
    status = picture()
    all_of(down(1, 2), replica(1, **{link: True}), replica(2, **{link: True}))(status)
    found = assess(status)
    assert found.verdict == "degraded"
    assert {problem.kind for problem in found.problems} == {"node_silent"}
    assert "could stop" in found.next_failure


@pytest.mark.parametrize(
    ("change", "kind"), [(all_of(), "name_unresolved"), (down(2), "node_silent")]
)
def test_unresolvable_host_name_suggests_the_advertise_host_setting(change, kind):
    status = picture()
    all_of(change, node(2, unresolved_host="n3"))(status)
    advised = [one.kind for one in assess(status).problems if "advertise.host" in one.next_step]
    assert advised == [kind]


@pytest.mark.parametrize("cause", ["UNKNOWN: {grpc_status:14}", "{}", "half {"])
def test_read_failure_text_with_curly_braces_appears_verbatim_in_the_health_summary(cause):
    status = picture()
    condition(2, read_failure=cause)(status)
    assert assess(status).served == f"pushes and clones at n1, n2; nothing at n3 ({cause})"


def test_health_says_nodes_serve_only_clones_if_raft_log_time_is_ahead_of_the_clock():
    status = picture()
    condition(0, log_time_ahead_ms=48 * HOUR_MS)(status)
    assert assess(status).served == "clones only at n1, n2, n3 (log time is ahead)"


def test_next_failure_forecast_mentions_pushes_refused_by_the_tier_backlog():
    status = picture()
    status.tier.new_backlog_bytes = 2000
    status.tier.nodes.add(name="n2", backlog_bytes_max=1000)
    assert assess(status).next_failure.endswith("but pushes are already refused at n2")


def test_health_says_pushes_stop_until_a_learner_takes_over_if_the_only_voter_fails():
    status = picture(2)
    all_of(node(1, member="learner"), replica(1, votes=False))(status)
    assert assess(status).next_failure == "if n1 fails, pushes stop until a learner takes over"


def test_silent_core_behind_an_answering_edge_points_to_the_peer_port():
    status = picture()
    node(2, ready=False, phase=NodePhase.NOT_SERVING, peer_address="n3:7423")(status)

    (problem,) = assess(status).problems
    assert problem.what == "n3 is reachable but not serving (its core does not answer n1)"
    assert "peer port at n3:7423" in problem.next_step


def test_stalled_disks_report_that_reads_may_fail_rather_than_do_fail():
    status = picture()
    all_of(*(condition(position, write_stalled_ms=4000) for position in range(3)))(status)
    (what,) = (one.what for one in group_problems(status) if one.kind == Kind.NO_MAJORITY)
    assert what.endswith("pushes fail, and up-to-date reads may fail")

    down(1, 2)(status)
    (what,) = (one.what for one in group_problems(status) if one.kind == Kind.NO_MAJORITY)
    assert what.endswith("pushes and up-to-date reads fail")
