"""`quorepo node`: the commands that manage the cluster's nodes."""

from collections.abc import Callable
from typing import Any

import click

from quorepo.cluster.node_phase import NodePhase
from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.command_groups import CommandGroup
from quorepo.rpc.cli.common.failures import ReadCommand
from quorepo.rpc.cli.common.options import (
    Settings,
    common_options,
    request_id_bytes,
    request_id_option,
)
from quorepo.rpc.cli.common.output import emit, emit_done, emit_one, print_table
from quorepo.rpc.cli.common.unit_options import Duration
from quorepo.rpc.cli.node.change_dialog import (
    change_document,
    plan_document,
    refuse_impossible,
    run_membership_change,
    show_plan,
    voter_flags,
)
from quorepo.rpc.cli.node.clear_disk_error import clear_disk_error
from quorepo.rpc.cli.node.export import export
from quorepo.rpc.cli.node.hold import hold
from quorepo.rpc.cli.node.shrink import shrink
from quorepo.rpc.cli.node.token import token
from quorepo.rpc.cli.node.wait import wait
from quorepo.storage.certainty import NOTHING_CHANGED


@click.group("node", cls=CommandGroup)
def command() -> None:
    """List, add, remove, replace and drain the nodes of the cluster.

    \b
    Example:
      quorepo node token --file join-token
    """


def _change_options(function: Callable[..., Any]) -> Callable[..., Any]:
    for option in (
        click.option("--dry-run", is_flag=True, help="Show the plan, change nothing."),
        click.option("--yes", is_flag=True, help="Do not ask when the plan is safe."),
        click.option("--force", is_flag=True, help="Proceed even if the plan is unsafe."),
        click.option("--cluster-name", help="The cluster's name, for --force without a terminal."),
        request_id_option,
    ):
        function = option(function)
    return function


@command.command("list", cls=ReadCommand)
@common_options
def node_list(settings: Settings) -> None:
    """Lists the members, joining nodes and any change in progress.

    \b
    Example:
      quorepo node list
    """
    from quorepo.v1 import cluster_pb2

    with api_client(settings, one_node=True) as client:
        answer = client.call(cluster_pb2.ListNodesRequest())
    nodes = [
        {
            "name": node.name,
            "member": node.member or None,
            "reachable": node.reachable,
            "phase": node.phase,
            "draining": node.draining,
            "catch_up_percent": node.catch_up.percent,
            "behind_s": node.behind_s if node.HasField("behind_s") else None,
            "packs_missing": node.packs_missing,
            "packs_total": node.packs_total,
            "missing_bytes": node.missing_bytes,
            "peer": node.peer_address,
            "version": node.version,
            "level": node.level,
        }
        for node in answer.nodes
    ]
    running = change_document(answer.running) if answer.HasField("running") else None

    def lines() -> None:
        rows = [
            (n["name"], _member(n), _phase(node), n["peer"], n["version"], n["level"] or "")
            for n, node in zip(nodes, answer.nodes, strict=True)
        ]  # fmt: skip
        print_table("", ("node", "member", "state", "peer", "version", "level"), rows)
        if remark := _older_releases(answer):
            click.echo(remark, err=True)
        if running is not None:
            click.echo(f"under way: {running['kind']} {running['node']}", err=True)

    document = {"nodes": nodes, "running": running, "level": answer.level}
    emit(document, settings.output, lines)


@command.command("info", cls=ReadCommand)
@click.argument("node")
@common_options
def info(settings: Settings, node: str) -> None:
    """Shows a node's addresses, its version, its role in every group and what it lacks.

    \b
    Example:
      quorepo node info n2
    """
    with api_client(settings, one_node=True) as client:
        answer = client.cluster.node(node)

    document = _info_document(answer)
    if settings.output == "table":
        document = _info_rows(document, is_reachable=answer.node.reachable)
    emit_one(document, settings.output)


def _info_document(answer: Any) -> dict[str, Any]:
    """Returns what `node info -o json` prints."""
    found = answer.node
    return {
        "name": found.name,
        "replica_id": found.replica_id,
        "member": found.member or None,
        "phase": found.phase or "not reachable",
        "ready": found.ready,
        "draining": found.draining,
        "version": found.version,
        "level": found.level,
        "http": found.http_url,
        "grpc": found.grpc_address,
        "metrics": found.metrics_url,
        "peer": found.peer_address,
        "ssh": found.ssh_address or None,
        "packs_missing": found.packs_missing,
        "packs_total": found.packs_total,
        "missing_bytes": found.missing_bytes,
        "groups": [
            {
                "group": of.group,
                "role": of.replica.role,
                "votes": of.replica.votes,
                "may_lead": of.replica.may_lead,
                "applied_index": of.replica.applied_index,
                "entries_behind": of.replica.catch_up.entries_behind,
                "doing": of.replica.catch_up.doing,
                "percent": of.replica.catch_up.percent,
            }
            for of in answer.replicas
        ],
    }


def _info_rows(document: dict[str, Any], *, is_reachable: bool) -> dict[str, Any]:
    """Returns a node's document for people: one row for each group, and no unknown figures."""
    rows = dict(document)
    for group in rows.pop("groups"):
        votes = "votes" if group["votes"] else "does not vote"
        how_far = f"{group['doing']} {group['percent']} %, {group['entries_behind']} entries behind"
        if not is_reachable:
            how_far = "progress not known"
        rows[f"group {group['group']}"] = f"{group['role']}, {votes}, {how_far}"

    if not is_reachable:
        for key in ("packs_missing", "packs_total", "missing_bytes"):
            rows[key] = "not known"
    return rows


def _older_releases(answer: Any) -> str:
    """Says what follows from the members that run an older release; empty if none does."""
    from quorepo.cluster.state.levels import is_too_old
    from quorepo.rpc.edge.health.member_problems import too_old_advice

    # The level of a node that has never answered is 0, which means unknown.
    members = [node for node in answer.nodes if node.level and node.member != "removed"]
    old = [(node.name, node.version) for node in members if is_too_old(node.level)]
    if old and len(old) == len(members):
        return (
            "a node that is too old has answered, and cannot see which peers were upgraded; ask an "
            "upgraded node with --endpoint"
        )
    if old:
        return "; ".join(too_old_advice(old))

    older = [node.name for node in members if node.level < max(one.level for one in members)]
    if not older:
        return ""
    return (
        f"the cluster is at level {answer.level}: {', '.join(older)} run an older quorepo, "
        "so newer features are refused"
    )


def _phase(node: Any) -> str:
    """Describes what a node does. A node that takes part in all groups but does not serve lacks
    either a leader or the writes that it missed."""
    if node.phase == NodePhase.SERVING and not node.ready:
        return "no leader, or behind"
    return str(node.phase) or "not reachable"


def _member(node: dict[str, Any]) -> str:
    if node["member"] == "learner":
        behind = "" if node["behind_s"] is None else f", {node['behind_s']:.0f} s behind"
        if not node["reachable"]:
            return f"learner, progress not known{behind}"
        return f"learner {node['catch_up_percent']} %{behind}"
    return node["member"] or "no member"


def _run(settings: Settings, verb: str, request: Any, **how: Any) -> None:
    document = run_membership_change(settings, verb, request, **how)
    what = f"{verb} {request.node}"
    sentence = f"dry run of {what}: {NOTHING_CHANGED}" if how["dry_run"] else f"done: {what}"
    emit_done(document, settings.output, sentence)


@command.command("add")
@click.argument("node")
@click.option(
    "--peer-address", default="", metavar="HOST:PORT", help="The new node's peer address."
)
@click.option(
    "--wait",
    "wait_s",
    type=Duration(min_s=0, or_never=True),
    default=0,
    help="How long to wait for the new node to respond.",
)
@click.option("--learner", is_flag=True, help="Keep it a learner until `quorepo node promote`.")
@_change_options
@common_options
def add(settings: Settings, node: str, peer_address: str, learner: bool, **how: Any) -> None:
    """Adds a node that is waiting to join. It is a learner until it catches up, then a voter.

    \b
    Examples:
      quorepo node add n4 --peer-address 10.0.0.4:7423
      quorepo node add n4 --peer-address 10.0.0.4:7423 --wait 60 --learner
    """
    from quorepo.v1 import cluster_pb2

    request = cluster_pb2.AddNodeRequest(node=node, peer_address=peer_address, keep_learner=learner)
    _run(settings, "add", request, **how)


@command.command("promote")
@click.argument("node")
@_change_options
@common_options
def promote(settings: Settings, node: str, **how: Any) -> None:
    """Promotes a learner to a voter once it has caught up.

    \b
    Example:
      quorepo node promote n4
    """
    from quorepo.v1 import cluster_pb2

    _run(settings, "promote", cluster_pb2.PromoteNodeRequest(node=node), **how)


@command.command("demote")
@click.argument("node")
@_change_options
@common_options
def demote(settings: Settings, node: str, **how: Any) -> None:
    """Makes a voter a learner: it keeps its copies and serves, but no write waits for it.

    \b
    Example:
      quorepo node demote n4
    """
    from quorepo.v1 import cluster_pb2

    _run(settings, "demote", cluster_pb2.DemoteNodeRequest(node=node), **how)


@command.command("remove")
@click.argument("node")
@_change_options
@common_options
def remove(settings: Settings, node: str, **how: Any) -> None:
    """Permanently removes a member, running or not; a leader transfers leadership first.

    \b
    Example:
      quorepo node remove n3
    """
    from quorepo.v1 import cluster_pb2

    _run(settings, "remove", cluster_pb2.RemoveNodeRequest(node=node), **how)


@command.command("replace")
@click.argument("node")
@click.option(
    "--peer-address",
    default="",
    metavar="HOST:PORT",
    help="The node's new peer address, if it moved.",
)
@_change_options
@common_options
def replace(settings: Settings, node: str, peer_address: str, **how: Any) -> None:
    """Readmits a node that runs on an empty disk; its old replica never votes again.

    \b
    Example:
      quorepo node replace n2
    """
    from quorepo.v1 import cluster_pb2

    request = cluster_pb2.ReplaceNodeRequest(node=node, peer_address=peer_address)
    _run(settings, "replace", request, **how)


@command.command("cancel")
@request_id_option
@common_options
def cancel(settings: Settings, request_id: str | None) -> None:
    """Undoes the running `node add` or `node replace`, or abandons a promotion or demotion.

    After an abandoned `node promote`, the learner votes once it has caught up, as after `node add`;
    other changes no longer wait for that. A `node remove` cannot be undone.

    \b
    Example:
      quorepo node cancel
    """
    from quorepo.v1 import cluster_pb2

    request = cluster_pb2.CancelMembershipChangeRequest(request_id=request_id_bytes(request_id))
    with api_client(settings, one_node=True) as client:
        change = client.call(request)
        promoted = change.kind == "promote" and voter_flags(client, change.node) == {True}
    sentence = f"{change.node} is being removed again: quorepo node list"
    if promoted:
        sentence = f"{change.node} was promoted before that: quorepo node list"
    elif change.kind == "demote":
        sentence = (
            f"cancelled: {change.node} may have lost its vote in some groups; if quorepo node list "
            f"shows a learner: quorepo node promote {change.node}"
        )
    elif change.kind == "promote":
        sentence = (
            f"cancelled: {change.node} stays a learner until it has caught up, and nothing waits "
            f"for that; so that it never votes: quorepo node remove {change.node}"
        )
    emit_done(change_document(change), settings.output, sentence)


def _drain(
    settings: Settings,
    node: str,
    dry_run: bool,
    request_id: str | None,
    *,
    back: bool = False,
) -> None:
    with api_client(settings, one_node=True) as client:
        change = client.cluster.undrain_node if back else client.cluster.drain_node
        plan = change(node, dry_run=True)
        refuse_impossible(plan)
        show_plan(plan)
        if not dry_run:
            change(node, request_id=request_id)
    what = f"{plan.action} {node}"
    did = f"dry run of {what}: {NOTHING_CHANGED}" if dry_run else f"done: {what}"
    emit_done(plan_document(plan), settings.output, did)


@command.command("drain")
@click.argument("node")
@click.option("--dry-run", is_flag=True, help="Show the plan, change nothing.")
@request_id_option
@common_options
def drain(settings: Settings, node: str, dry_run: bool, request_id: str | None) -> None:
    """Makes a node transfer leadership and refuse pushes; it stays a member.

    \b
    Example:
      quorepo node drain n2
    """
    _drain(settings, node, dry_run, request_id)


@command.command("undrain")
@click.argument("node")
@click.option("--dry-run", is_flag=True, help="Show the plan, change nothing.")
@request_id_option
@common_options
def undrain(settings: Settings, node: str, dry_run: bool, request_id: str | None) -> None:
    """Lets a node lead and accept pushes again.

    \b
    Example:
      quorepo node undrain n2
    """
    _drain(settings, node, dry_run, request_id, back=True)


command.add_command(clear_disk_error)
command.add_command(export)
command.add_command(hold)
command.add_command(shrink)
command.add_command(token)
command.add_command(wait)
