"""The next steps during a take-over, a recovery and a restore, as commands with real names.

An operator who does only what they say reaches a healthy cluster, and
tests/support/nodes/follower.py does so. A sentence is one alternative, and semicolons separate its
actions.
"""

from collections.abc import Sequence

from quorepo.cluster.node_phase import NodePhase
from quorepo.storage.empty_disk_advice import advice_to_empty
from quorepo.v1.cluster_pb2 import GetStatusResponse, NodeStatus

FULL_DISKS_GUIDE = '"All disks are full" in docs/sizing.md'


def free_space(nodes: Sequence[str]) -> str:
    """Returns the advice to enlarge or clean up these nodes' full disks, which works without a
    majority.
    """
    return f"enlarge the data disk of {', '.join(nodes)}, or free up space on it"


def take_over_steps(status: GetStatusResponse) -> str:
    """Returns the commands with which an operator starts a new cluster from the surviving node with
    the longest log.

    They are for a cluster that has lost its majority.
    """
    fit = {node.name for node in status.nodes if not node.problem}
    entries: dict[str, int] = {}
    voters = set()
    for replica in (one for group in status.groups for one in group.replicas):
        if replica.node in fit and (replica.reachable or replica.node == status.answered_by):
            entries[replica.node] = entries.get(replica.node, 0) + replica.match_index
            if replica.votes:
                voters.add(replica.node)

    # The steps are for the case that the hung disks are lost too.
    hung = {node.name for node in status.nodes if node.condition.write_stalled_ms}
    survivors = [name for name in entries if name not in hung] or entries
    best = max(survivors, key=lambda name: (entries[name], name in voters), default="")
    if not best:
        return "quorepo restore --from URL --config FILE, on a new machine"
    command = "recover --force" if best in voters else "take-over"
    stopped = ", ".join(sorted({best, *voters}))
    return f"stop {stopped}; on {best}: quorepo cluster {command} --config FILE; start {best}"


def leave_old_cluster(status: GetStatusResponse) -> str:
    """Returns the operator's steps for the answering node, after another cluster has superseded its
    own.
    """
    own = _asked(status)
    others = [node for node in status.nodes if node.other_cluster_id and node.member != "removed"]
    new = max(others, key=lambda node: node.other_cluster_removed_us, default=None)
    if new is None:
        return (
            f"send clients to the new cluster; {advice_to_empty(own.name)}; push any missing "
            "commits from DIR to the new cluster, as new branches; quorepo cluster health there "
            "says how to add nodes"
        )
    steps = _bring_back(own, new, status.joins_by, as_learner=own.member != new.member)
    return f"send clients to {new.name}; {steps}"


def rejoin_steps(node: NodeStatus, status: GetStatusResponse) -> str:
    """Returns the commands with which an operator adds a node again, after a take-over or a
    recovery removed it.

    The other site's nodes get no vote, so that no write waits for them.
    """
    if node.phase == NodePhase.WAITS_FOR_ADD:
        return _add(node, _asked(status), as_learner=node.of_other_site)
    return _bring_back(node, _asked(status), status.joins_by, as_learner=node.of_other_site)


def _bring_back(node: NodeStatus, member: NodeStatus, joins_by: str, *, as_learner: bool) -> str:
    """Returns the steps by which a node with an old cluster's disk joins that of `member`."""
    return (
        f"{advice_to_empty(node.name)}; "
        f"{_name_member(node.name, node.peer_address, member, joins_by)}; start {node.name}; "
        f"{_add(node, member, as_learner=as_learner)}; push any missing commits from DIR to "
        f"{member.name}, as new branches"
    )


def _add(node: NodeStatus, member: NodeStatus, *, as_learner: bool) -> str:
    return (
        f"quorepo --endpoint {member.grpc_address} node add {node.name} --peer-address "
        f"{node.peer_address}{' --learner' if as_learner else ''} --wait 60"
    )


def add_new_node(status: GetStatusResponse) -> str:
    """Returns the commands with which an operator adds a new node."""
    own = _asked(status)
    backup = "the [backup] section" + (" and its key_file" if status.backup.key_file else "")
    needed = [backup] if status.backup.enabled else []
    needed += ["the [tier] section with any key_file"] if status.tier.enabled else []
    start = f"copy {', and '.join(needed)} there; start NAME" if needed else "start NAME"
    if status.joins_by == "token":
        return (
            "quorepo node token --node NAME --file join-token; on the new machine: quorepo init "
            f"FOLDER --name NAME --join {own.peer_address}; move join-token into FOLDER/secrets; "
            f"{start}"
        )
    return (
        "give the new node NAME a certificate from this cluster's CA; "
        f"{_name_member('NAME', 'HOST:PORT', own, status.joins_by)}; {start}; quorepo node add "
        "NAME --peer-address HOST:PORT --wait 60"
    )


def _name_member(name: str, address: str, member: NodeStatus, joins_by: str) -> str:
    """Returns the step that points a node's configuration at `member`.

    It names no node of the old cluster, which might take the emptied node back.
    """
    if joins_by == "peers":
        peers = f'{name} = "{address}", {member.name} = "{member.peer_address}"'
        return f"on {name}: set cluster.peers = {{ {peers} }}"
    return (
        f'on {name}: set cluster.join = ["{member.peer_address}"] in place of any '
        "cluster.bootstrap* and cluster.peers keys"
    )


def _asked(status: GetStatusResponse) -> NodeStatus:
    return next(node for node in status.nodes if node.name == status.answered_by)
