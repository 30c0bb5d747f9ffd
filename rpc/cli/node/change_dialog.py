"""The steps that all membership commands share: show the effects, confirm, wait for the change."""

import contextlib
import shlex
import time
import uuid
from typing import TYPE_CHECKING, Any

import click

from quorepo.cluster.node_phase import NodePhase
from quorepo.rpc.cli.common.client import api_client, split_message
from quorepo.rpc.cli.common.confirm import confirm, confirm_by_name
from quorepo.rpc.cli.common.failures import (
    EXIT_REFUSED,
    EXIT_UNKNOWN,
    Failure,
)
from quorepo.rpc.cli.common.options import Settings, request_id_bytes
from quorepo.rpc.cli.common.progress import progress

if TYPE_CHECKING:
    from quorepo import Client

_POLL_INTERVAL_S = 0.3
_CHANGES_ASKED = 100  # how many a retry searches for the change that it began
_CONFIGURATIONS_ASKED = 1000  # all that are remembered: the newest of each group is among them


def plan_document(plan: Any) -> dict[str, Any]:
    """Converts a MembershipPlan to a dict for `-o json`."""
    return {
        "action": plan.action,
        "node": plan.node,
        "groups": [
            {"group": group.group, "arithmetic": group.arithmetic, "lost_packs": group.lost_packs}
            for group in plan.groups
        ],
        "steps": list(plan.steps),
        "refusals": list(plan.refusals),
        "impossible": list(plan.impossible),
        "warnings": list(plan.warnings),
    }


def change_document(change: Any) -> dict[str, Any]:
    """Converts a MembershipChange to a dict for `-o json`."""
    from quorepo.v1 import cluster_pb2

    state = cluster_pb2.MembershipChangeState.Name(change.state)
    return {
        "change_id": change.change_id,
        "kind": change.kind,
        "node": change.node,
        "replica_id": change.replica_id,
        "actor": change.actor,
        "state": state.removeprefix("MEMBERSHIP_CHANGE_STATE_").lower(),
        "started_ms": change.started_ms,
        "ended_ms": change.ended_ms or None,
    }


def show_plan(plan: Any) -> None:
    """Prints a proposed membership change on standard error: its effect on each group's majority,
    its steps and its warnings.
    """
    for group in plan.groups:
        click.echo(f"group {group.group}: {group.arithmetic}", err=True)
    for number, text in enumerate(plan.steps, start=1):
        click.echo(f"  {number}. {text}", err=True)
    for text in plan.warnings:
        click.echo(f"warning: {text}", err=True)


def refuse_impossible(plan: Any) -> None:
    """Raises Failure if the server's `plan` says that a membership change is impossible, even with
    --force.

    Call it before `show_plan`, because there is no plan for an unknown node.
    """
    if plan.impossible:
        no_majority = any(group.before.tolerates < 0 for group in plan.groups)
        raise Failure(
            "; ".join(plan.impossible),
            unchanged=True,
            next_step="quorepo cluster health" if no_majority else "",
            exit_code=EXIT_REFUSED,
        )


def run_membership_change(
    settings: Settings,
    verb: str,
    request: Any,
    *,
    yes: bool,
    force: bool,
    cluster_name: str | None,
    dry_run: bool,
    request_id: str | None,
    wait_s: float = 0,
) -> dict[str, Any]:
    """Shows the effects of a membership change, asks the user to confirm it, starts it and waits
    until it ends.

    Returns what to print.

    Args:
        verb: the name of the subcommand, such as "add".
        wait_s: for a newcomer that does not answer yet.
        request_id: the id of an earlier attempt with an unknown outcome; this waits for the change
            that it began.

    Raises:
        Failure
    """
    again = shlex.join(["quorepo", "node", verb, request.node])
    if address := getattr(request, "peer_address", ""):
        again += f" --peer-address {shlex.quote(address)}"
    if getattr(request, "keep_learner", False):
        again += " --learner"
    # A newcomer without a peer address is known only to the node that it called.
    with api_client(settings, one_node=True) as client:
        begun = _change_of_request(client, request_id)
        if begun is not None:
            if (begun.kind, begun.node) != (verb, request.node):
                raise Failure(
                    f"this request id belongs to another change: {begun.kind} {begun.node}",
                    unchanged=True,
                    next_step="leave out --request-id",
                )
            done = _wait(settings, client, begun)
            return {"plan": None, "change": change_document(done)}
        request.dry_run = True
        plan = client.call(request).plan
        deadline = time.monotonic() + wait_s
        while plan.newcomer_silent and time.monotonic() < deadline:
            time.sleep(_POLL_INTERVAL_S)
            plan = client.call(request).plan
        refuse_impossible(plan)
        show_plan(plan)
        document = {"plan": plan_document(plan), "change": None}
        if dry_run:
            for text in plan.refusals:
                click.echo(f"would be refused: {text}", err=True)
            return document
        if plan.refusals:
            status = client.cluster.status()
            confirm_by_name(
                "; ".join(plan.refusals), status.cluster_id, force=force, typed=cluster_name,
                again=f"{again} --force", safe=_safe_step(plan, status),
            )  # fmt: skip
            request.force, request.confirm_cluster = True, status.cluster_id
        else:
            confirm(f"{plan.action} {request.node}?", yes=yes, again=f"{again} --yes")
        request.dry_run = False
        request.request_id = request_id_bytes(request_id)
        change = client.call(request).change
        document["change"] = change_document(_wait(settings, client, change))
    return document


def _safe_step(plan: Any, status: Any) -> str:
    """Returns advice that lets the change keep the majority; empty if that is not at risk."""
    if all(group.after.tolerates >= 0 for group in plan.groups):
        return ""
    silent = {
        replica.node
        for group in status.groups
        for replica in group.replicas
        if not replica.reachable
        and (plan.action == "promote" if replica.node == plan.node else replica.votes)
    }
    return f"bring back {', '.join(sorted(silent)) or 'the silent nodes'} first"


def voter_flags(client: Client, node: str) -> set[bool]:
    """Returns a set with True if `node` is a voter in some group, and False if there is a group in
    which it is not; empty if the cluster does not answer.
    """
    from quorepo import errors

    newest: dict[int, Any] = {}
    with contextlib.suppress(errors.ApiError):
        for found in client.cluster.history(_CONFIGURATIONS_ASKED).configurations:
            newest.setdefault(found.group, found)
    return {node in found.voters for found in newest.values()}


def _change_of_request(client: Client, request_id: str | None) -> Any:
    """Returns the change that this request began, or None. A change has its request's id."""
    from quorepo.v1 import cluster_pb2

    if request_id is None:
        return None
    request = cluster_pb2.ListMembershipChangesRequest(limit=_CHANGES_ASKED)
    answer = client.call(request)
    return next((c for c in answer.changes if c.change_id == uuid.UUID(request_id).hex), None)


def wait_for_end(settings: Settings, client: Client, change: Any) -> Any:
    """Polls a membership change until it ends, shows its progress, and returns its last status.

    An interrupt leaves it running, and says so. If the node dies meanwhile, this keeps asking it
    and the other endpoints.
    """
    heard_at = time.monotonic()
    try:
        with progress(f"{change.kind} {change.node}") as advance:
            while not change.ended_ms:
                waits = [group.waits_for for group in change.groups if group.waits_for]
                lag = change.catch_up
                percent = min(lag.percent, 99)  # a node may have caught up, and still have to wait
                advance(waits[0] if waits else lag.doing or "under way", percent, 100)
                time.sleep(_POLL_INTERVAL_S)
                if (asked := _ask(client, change)) is not None:
                    change, heard_at = asked, time.monotonic()
                if change.kind == "remove" and _left(client, change.node):
                    break
                if asked is None and time.monotonic() > heard_at + settings.timeout_s:
                    raise _still_running(change, f"no node answers at {settings.endpoint} any more")
    except KeyboardInterrupt:
        raise _still_running(change, "interrupted") from None
    return change


def _wait(settings: Settings, client: Client, change: Any) -> Any:
    """Like `wait_for_end`, but raises Failure unless the change is known to be done."""
    from quorepo.v1 import cluster_pb2

    change = wait_for_end(settings, client, change)
    taken_back = change.state == cluster_pb2.MEMBERSHIP_CHANGE_STATE_CANCELLED

    # A cancelled promotion or demotion ends like a successful one, so check the node's role.
    if not taken_back and change.kind in ("promote", "demote"):
        if not (votes := voter_flags(client, change.node)):
            raise Failure(
                f"{change.kind} {change.node} has ended, but no node says whether it was cancelled",
                next_step=f"the same command with --request-id {uuid.UUID(hex=change.change_id)}",
                exit_code=EXIT_UNKNOWN,
            )
        taken_back = votes != {change.kind == "promote"}

    if taken_back:
        raise Failure(
            f"{change.kind} {change.node} was cancelled meanwhile", next_step="quorepo node list"
        )
    return change


def _still_running(change: Any, why: str) -> Failure:
    cancel = "" if change.kind == "remove" else "; to undo it: quorepo node cancel"
    return Failure(
        f"{why}; the change of {change.node} was recorded and continues without this command",
        next_step="quorepo node list; to wait for it: the same command with --request-id "
        f"{uuid.UUID(hex=change.change_id)}{cancel}",
        exit_code=EXIT_UNKNOWN,
    )


def _ask(client: Client, change: Any) -> Any:
    """Returns the change's status; None if no node answers, or the node does not know it yet."""
    from quorepo import errors
    from quorepo.v1 import cluster_pb2

    try:
        return client.call(cluster_pb2.GetMembershipChangeRequest(change_id=change.change_id))
    except errors.Unavailable, errors.NotFound:
        return None
    except errors.ApiError as error:  # the caller's token has ended, for example
        raise _still_running(change, split_message(error)[0]) from error


def _left(client: Client, node: str) -> bool:
    """Returns whether the answering node is the removed one, which never sees the change end."""
    from quorepo import errors

    with contextlib.suppress(errors.ApiError):  # the caller reports a node that stays silent
        status = client.cluster.status(this_node_only=True)
        return any(n.name == node and n.phase == NodePhase.REMOVED for n in status.nodes)
    return False
