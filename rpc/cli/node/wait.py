"""`quorepo node wait`: for scripts that start a node and continue once it serves."""

import time
from typing import NamedTuple

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.completers import complete_node
from quorepo.rpc.cli.common.failures import EXIT_FAILED, EXIT_UNAVAILABLE, Failure, ReadCommand
from quorepo.rpc.cli.common.options import Settings, common_options
from quorepo.rpc.cli.common.output import emit_done, note
from quorepo.rpc.cli.common.unit_options import Duration

_POLL_INTERVAL_S = 0.3
_KNOWN_AFTER_S = 15.0  # the cluster knows of most joining nodes by then


class _NodeState(NamedTuple):
    """What the cluster's status says of the awaited node."""

    text: str
    has_answer: bool = True  # from any node
    is_member: bool = False
    serves: bool = False
    awaits_voter: bool = False
    url_failure: str = ""
    next_step: str = ""  # if waiting alone cannot help


@click.command("wait", cls=ReadCommand)
@click.argument("node", shell_complete=complete_node)
@click.option(
    "--for",
    "limit_s",
    type=Duration(min_s=0, or_never=True),
    default="5min",
    show_default=True,
    help="Maximum time to wait.",
)
@common_options
def wait(settings: Settings, node: str, limit_s: float) -> None:
    """Waits until the node serves: it belongs to the cluster, has a leader and has caught up.

    For a voter, it also waits while another voter lags too far to stop the next node safely.

    Nodes that are still starting are retried. Exit code 3: the node is not serving in time; 1: 15
    seconds after the first answer, no node and no join token has this name.

    \b
    Example:
      ssh root@n2 systemctl restart quorepo && quorepo node wait n2
    """
    started = time.monotonic()
    first_answer: float | None = None
    last_text = ""
    is_invited = False
    while True:
        state = _node_state(settings, node)
        now = time.monotonic()
        if state.serves and not state.awaits_voter:
            break

        # A name that stays unknown is probably mistyped, unless a join token has it.
        if state.has_answer and first_answer is None:
            first_answer = now
        is_late = first_answer is not None and now > first_answer + _KNOWN_AFTER_S
        if state.has_answer and not state.is_member and is_late and not is_invited:
            is_invited = _has_join_token(settings, node)
            if not is_invited:
                raise Failure(
                    f"there is no node {node!r}",
                    next_step="quorepo node list",
                    exit_code=EXIT_FAILED,
                )

        if now >= started + limit_s:
            what = "still waits" if state.awaits_voter else "does not serve"
            raise Failure(
                f"{node} {what} after {limit_s:g} s: {state.text}",
                next_step=state.next_step or "quorepo cluster health",
                exit_code=EXIT_UNAVAILABLE,
            )

        if state.text != last_text:
            note(f"{node}: {state.text}")
            if state.next_step:
                note(f"next step: {state.next_step}")
            last_text = state.text
        time.sleep(_POLL_INTERVAL_S)

    if state.url_failure:
        note(f"warning: {node} cannot reach its advertise.http_url: {state.url_failure}")
    waited_s = round(time.monotonic() - started, 1)
    emit_done({"node": node, "waited_s": waited_s}, settings.output, f"{node} serves")


def _has_join_token(settings: Settings, node: str) -> bool:
    """Whether an open token is for this node, or the node has used one. Such a name is no typing
    error, however long the machine takes to start. False for a user who may not list tokens."""
    try:
        with api_client(settings) as client:
            tokens = client.cluster.join_tokens()
    except Failure:
        return False
    return any(
        (token.state, token.node) == ("open", node) or token.used_by.startswith(f"{node}@")
        for token in tokens
    )


def _node_state(settings: Settings, node: str) -> _NodeState:
    """Asks the cluster about the node. Raises Failure when waiting cannot help."""
    from quorepo.rpc.cli.status import ask_status, node_state, status_document
    from quorepo.rpc.edge.health.group_problems import awaited_voters
    from quorepo.rpc.edge.health.member_problems import (
        blocked_by_old_level,
        too_old_members,
        unfinished_upgrade,
    )

    try:
        status = ask_status(settings)
    except Failure as failure:
        if failure.exit_code != EXIT_UNAVAILABLE:  # a wrong token, for example
            raise
        return _NodeState(failure.cause, has_answer=False)
    found = next((one for one in status.nodes if one.name == node), None)
    if found is None:
        return _NodeState("the cluster does not know it yet")
    if found in blocked_by_old_level(status) and (held := unfinished_upgrade(status)):
        return _NodeState(held.what, is_member=True, next_step=held.next_step)
    if found.ready and found.member == "voter" and (awaited := awaited_voters(status)):
        text = f"ready, but no node may stop while a voter is behind ({', '.join(awaited)})"
        return _NodeState(text, is_member=True, serves=found.reachable, awaits_voter=True)

    document = status_document(status)
    (text,) = [node_state(one, document) for one in document["nodes"] if one["name"] == node]
    serves = found.reachable and found.ready
    if not serves and (old := too_old_members(status)):
        return _NodeState(f"{text}; {old.what}", is_member=True, next_step=old.next_step)
    return _NodeState(text, is_member=True, serves=serves, url_failure=found.url_failure)
