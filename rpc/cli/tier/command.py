"""`quorepo tier`: cold packs in object storage."""

import dataclasses
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from quorepo.rpc.cli.common.client import api_client, failure_of
from quorepo.rpc.cli.common.command_groups import CommandGroup
from quorepo.rpc.cli.common.completers import complete_repository
from quorepo.rpc.cli.common.confirm import confirm
from quorepo.rpc.cli.common.failures import EXIT_PARTLY, Failure, ReadCommand
from quorepo.rpc.cli.common.options import Settings, common_options
from quorepo.rpc.cli.common.output import emit, emit_done, note, print_table, say
from quorepo.rpc.cli.tier.expire import expire, forget, refill
from quorepo.rpc.common.units import size_text

if TYPE_CHECKING:
    from quorepo.rpc.client.tier_types import TierStatus

_WAIT_S = 600.0
_yes_option = click.option("--yes", is_flag=True, help="Do not ask.")


@click.group("tier", cls=CommandGroup)
def command() -> None:
    """Keep cold packs in object storage.

    \b
    Example:
      quorepo tier status
    """


command.add_command(expire)
command.add_command(forget)
command.add_command(refill)


@command.command("status", cls=ReadCommand)
@common_options
def status(settings: Settings) -> None:
    """Shows the stored size, the upload backlog, and each node's loads and evictions.

    Problems go to standard error; `quorepo cluster health` reports them in its exit code.

    \b
    Example:
      quorepo tier status -o json
    """
    with api_client(settings) as client:
        tier = client.tier.status()
    emit(dataclasses.asdict(tier), settings.output, lambda: _print(tier))


def _print(tier: TierStatus) -> None:
    if not tier.enabled:
        say("the tier is not enabled; set tier.url on every node, then: quorepo tier enable")
        return
    limit = size_text(tier.backlog_bytes_max) if tier.backlog_bytes_max else "not known"
    say(f"stored   {size_text(tier.stored_bytes)} in {tier.stored_files} files")
    say(f"backlog  {size_text(tier.backlog_bytes)} in {tier.backlog_files} files")
    say(f"limit    {limit}; new files in the backlog use {size_text(tier.new_backlog_bytes)}")
    for repository in tier.lost_repositories:
        say(f"lost     files of {repository}")
    rows = [
        (
            *(node.name, node.loads, node.failed_loads, size_text(node.loaded_bytes)),
            *(node.evictions, size_text(node.evicted_bytes)),
        )
        for node in tier.nodes
    ]
    columns = ("node", "loads", "failed", "loaded", "evictions", "evicted")
    print_table("Since each node's start", columns, rows)
    for one in tier.problems:
        detail = f" ({one.detail})" if one.detail else ""
        note(f"{one.severity}: {one.what}{detail}; {one.next_step}")


@command.command("enable")
@_yes_option
@common_options
def enable(yes: bool, settings: Settings) -> None:
    """Makes the empty store at tier.url this cluster's tier. Only a restore undoes this.

    \b
    Example:
      quorepo tier enable
    """
    with api_client(settings) as client:
        before = client.tier.status()
        if not (before.enabled or before.has_backup):
            question = "there is no backup, so cold data will have one copy; enable the tier?"
            confirm(question, yes=yes, again="quorepo tier enable --yes")
        after = client.tier.enable()
    emit_done(dataclasses.asdict(after), settings.output, "the tier is enabled")


@command.command("evict")
@click.argument("repository", shell_complete=complete_repository)
@_yes_option
@common_options
def evict(repository: str, yes: bool, settings: Settings) -> None:
    """Uploads a repository to the tier, and waits until all nodes free its files.

    The nodes compact their Raft logs for this, so a node that is down may need a snapshot. The next
    request loads the repository again. Without --timeout the command waits ten minutes. If the
    store or a node fails, it exits with 3, even if some files were uploaded or freed. It exits with
    7 if only a node that is down has kept its files.

    \b
    Example:
      quorepo tier evict team/app
    """
    from quorepo.errors import Unavailable

    again = "repeat the command with --yes"
    confirm(f"free the files of {repository} on all nodes?", yes=yes, again=again)
    source = click.get_current_context().get_parameter_source("timeout_s")
    wait_s = _WAIT_S if source is ParameterSource.DEFAULT else settings.timeout_s

    with api_client(settings) as client:
        try:
            evictions = client.tier.evict(repository, timeout_s=wait_s)
        except Unavailable as error:
            if "tier" not in error.metadata:
                raise
            done = "some files may have been uploaded or freed, and a retry is safe"
            raise failure_of(error, settings, done=done) from error

    nodes = [dataclasses.asdict(one) for one in evictions]
    rows = [(node["node"], size_text(node["evicted_bytes"]), node["problem"]) for node in nodes]
    emit(nodes, settings.output, lambda: print_table("", ("node", "freed", "problem"), rows))
    if absent := [one.node for one in evictions if one.problem]:
        raise Failure(
            f"the files were not freed on {', '.join(absent)}",
            next_step="repeat the command when all nodes run",
            exit_code=EXIT_PARTLY,
        )
