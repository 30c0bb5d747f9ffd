"""`quorepo node wait`: for scripts that start a node and go on once it serves."""

from __future__ import annotations

import time
from typing import Any

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.completers import complete_node
from quorepo.rpc.cli.common.failures import EXIT_FAILED, EXIT_UNAVAILABLE, Failure
from quorepo.rpc.cli.common.options import Settings, common_options
from quorepo.rpc.cli.common.output import emit_done, note
from quorepo.rpc.cli.common.unit_options import Duration

_LAGS = "ready, but no node may stop while a voter is behind"
_POLL_INTERVAL_S = 0.3
_KNOWN_AFTER_S = 15.0  # the cluster has heard of most joining nodes by then


@click.command("wait")
@click.argument("node", shell_complete=complete_node)
@click.option(
    "--for",
    "limit_s",
    type=Duration(min_s=0, or_never=True),
    default="5min",
    show_default=True,
    help="Longest time to wait.",
)
@common_options
def wait(settings: Settings, node: str, limit_s: float) -> None:
    """Waits until the node serves: it belongs to the cluster, has a leader and has caught up.

    For a voter, it also waits while another voter lags so that no node could be stopped next.

    Nodes that are still starting are asked again. Exit code 3: the node does not serve in time; 1:
    15 seconds after the first answer, no node and no join token has this name.

    \b
    Example:
      systemctl restart quorepo && quorepo node wait n2
    """
    started = time.monotonic()
    first_answer: float | None = None
    last_state, is_invited = "", False
    while True:
        found, state, answered = _look(settings, node)
        now = time.monotonic()
        if found is not None and found.reachable and found.ready and not state.startswith(_LAGS):
            break
        if answered and first_answer is None:
            first_answer = now
        is_late = first_answer is not None and now > first_answer + _KNOWN_AFTER_S
        is_unknown = answered and found is None and is_late and not is_invited
        if is_unknown and not (is_invited := _has_join_token(settings, node)):
            raise Failure(
                f"there is no node {node!r}; nothing was changed",
                next_step="quorepo node list",
                exit_code=EXIT_FAILED,
            )
        if now >= started + limit_s:
            what = "still waits" if state.startswith(_LAGS) else "does not serve"
            raise Failure(
                f"{node} {what} after {limit_s:g} s: {state}; nothing was changed",
                next_step="quorepo cluster health",
                exit_code=EXIT_UNAVAILABLE,
            )
        if state != last_state:
            note(f"{node}: {state}")
            last_state = state
        time.sleep(_POLL_INTERVAL_S)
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


def _look(settings: Settings, node: str) -> tuple[Any, str, bool]:
    """The node as the cluster sees it now, what it does instead of serving, and whether any node
    answered. Raises Failure when waiting cannot help."""
    from quorepo.rpc.cli.status import ask_status, node_state, status_document
    from quorepo.rpc.edge.health.judgement import awaited_voters

    try:
        status = ask_status(settings)
    except Failure as failure:
        if failure.exit_code != EXIT_UNAVAILABLE:  # a wrong token, for example
            raise
        return None, failure.cause, False
    found = next((one for one in status.nodes if one.name == node), None)
    if found is None:
        return None, "the cluster does not know it yet", True
    if found.ready and found.member == "voter" and (awaited := awaited_voters(status)):
        return found, f"{_LAGS} ({', '.join(awaited)})", True
    document = status_document(status)
    (state,) = [node_state(one, document) for one in document["nodes"] if one["name"] == node]
    return found, state, True
