"""`quorepo cluster health`: what is wrong, what to do, and the verdict as an exit code."""

from __future__ import annotations

import click

from quorepo.rpc.cli.common.failures import EXIT_FOUND, EXIT_UNAVAILABLE
from quorepo.rpc.cli.common.shared_options import Settings, common_options

_CODES = {"healthy": 0, "degraded": EXIT_FOUND, "unavailable": EXIT_UNAVAILABLE}
_SENTENCES = {
    "healthy": "healthy: everything is served, every node answers",
    "degraded": "degraded: everything is served, but act before the next failure",
    "unavailable": "unavailable: pushes or reads are not served",
}


@click.command("health")
@common_options
@click.pass_context
def health(context: click.Context, /, settings: Settings) -> None:
    """Checks the cluster, and prints each problem with what to do about it.

    It also says what each node serves now, and what the next failure would cost.

    Exit codes: 0 healthy, 6 degraded (the cluster serves, but you should act), 3 unavailable (a
    group has no majority or no leader, or no node answers).

    \b
    Examples:
      quorepo cluster health
      quorepo cluster health -o json | jq -r .verdict
    """
    from quorepo.rpc.cli.common.output import emit, say
    from quorepo.rpc.cli.status import ask_status
    from quorepo.rpc.edge.health.judgement import judge

    status = ask_status(settings)
    judgement = judge(status)
    document = {
        "cluster_id": status.cluster_id or None,
        "answered_by": status.answered_by,
        **judgement.document(),
    }

    def lines() -> None:
        say(f"{_SENTENCES[judgement.verdict]} (as {status.answered_by} sees it)")
        say(f"served now: {judgement.served}")
        say(f"next failure: {judgement.next_failure}")
        for problem in judgement.problems:
            say(f"{problem.severity}: {problem.what}")
            say(f"  next: {problem.next_step}")

    emit(document, settings.output, lines)
    context.exit(_CODES[judgement.verdict])
