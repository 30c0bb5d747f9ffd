"""The `quorepo` command: its tree of subcommands and its exit codes.

A subcommand's module is imported when it is used, so `quorepo --help` is quick and `quorepo serve`
carries nothing that it does not need.
"""

import os
import sys

import click

from quorepo import __version__
from quorepo.rpc.cli.common.command_groups import LazyGroup
from quorepo.rpc.cli.common.failures import EXIT_CODES, EXIT_INTERRUPTED
from quorepo.rpc.cli.common.options import OUTPUT_FORMATS
from quorepo.rpc.cli.common.platforms import (
    buffer_output,
    escape_unencodable_output,
    explain_undecodable_input,
    use_unix_streams,
)
from quorepo.storage.processes.core_dumps import forbid_core_dumps
from quorepo.storage.processes.garbage import reduce_gc_frequency

_CODES = "\n".join(f"  {code:<4} {meaning}" for code, meaning in EXIT_CODES.items())
EPILOG = f"""\b
Exit codes:
{_CODES}

\b
Environment:
  QUOREPO_CONTEXT       the default of --context
  QUOREPO_ENDPOINT      HOST:PORT,... overrides the context's endpoints
  QUOREPO_TOKEN         the access token, unless --token-file is given
  QUOREPO_CA_FILE       the default of --ca-file
  QUOREPO_CONFIG        the default of --config: a node's configuration file
  QUOREPO_SECTION__KEY  overrides a value of that file
  QUOREPO_HOLD_LEVEL    serve: with 1, an upgrade can be rolled back
  NO_COLOR              no colours

Results go to standard output, progress and messages to standard error.
"""


_COMMANDS = {
    "demo": ("quorepo.rpc.cli.demo.command", "Run three nodes on localhost to try quorepo."),
    "init": ("quorepo.rpc.cli.init", "Write a node's configuration and secrets."),
    "serve": ("quorepo.rpc.cli.serve", "Run one node in the foreground."),
    "status": (
        "quorepo.rpc.cli.status",
        "Show nodes, groups, leaders and each replica's progress.",
    ),
    "top": ("quorepo.rpc.cli.top", "Show and cancel running requests, and show who is busiest."),
    "profile": ("quorepo.rpc.cli.profile", "Show where a node spends its CPU time."),
    "certificate": ("quorepo.rpc.cli.certificate", "Show, renew and issue certificates."),
    "node": ("quorepo.rpc.cli.node.command", "List, add, remove, replace and drain nodes."),
    "repo": ("quorepo.rpc.cli.repo.command", "Create, import, fork, list and delete repositories."),
    "ref": ("quorepo.rpc.cli.ref", "List, look up, move, delete and restore refs."),
    "file": ("quorepo.rpc.cli.file", "Read and write single files without a clone."),
    "lfs": ("quorepo.rpc.cli.lfs", "Inspect a repository's LFS files and locks."),
    "mirror": ("quorepo.rpc.cli.mirror", "Mirror repositories from or to another git server."),
    "log": ("quorepo.rpc.cli.log", "Show the history of a repository without a clone."),
    "diff": ("quorepo.rpc.cli.diff", "Show what changed between two revisions."),
    "merge": ("quorepo.rpc.cli.merge", "Merge a revision, even from a fork, into a branch."),
    "mcp": ("quorepo.rpc.cli.mcp.command", "Serve MCP tools to an agent."),
    "api": ("quorepo.rpc.cli.api", "Call any method of the gRPC API with JSON."),
    "transfer": (
        "quorepo.rpc.cli.transfer",
        "Connect git to the API, as git's core.sshCommand.",
    ),
    "user": ("quorepo.rpc.cli.user", "Manage users, their tokens and keys, and groups."),
    "access": ("quorepo.rpc.cli.access.command", "Grant roles, protect refs and set quotas."),
    "webhook": ("quorepo.rpc.cli.webhook", "Notify other servers of pushes."),
    "audit": ("quorepo.rpc.cli.audit", "List the changes, refusals and reads of a path."),
    "cluster": ("quorepo.rpc.cli.cluster.command", "Check health, finish upgrades and repair."),
    "backup": ("quorepo.rpc.cli.backup.command", "Watch, verify and expire the backup."),
    "tier": ("quorepo.rpc.cli.tier.command", "Keep cold packs in object storage."),
    "restore": ("quorepo.rpc.cli.restore.command", "Restore data from the backup."),
    "doctor": (
        "quorepo.rpc.cli.doctor.command",
        "Check this machine and the links between the nodes.",
    ),
    "config": ("quorepo.rpc.cli.config", "Show, check and describe a node's configuration."),
    "login": ("quorepo.rpc.cli.login.command", "Log in to a cluster, and set up git for it."),
    "logout": ("quorepo.rpc.cli.login.logout", "Remove what login has saved."),
    "whoami": ("quorepo.rpc.cli.login.whoami", "Show who you are logged in as."),
    "context": ("quorepo.rpc.cli.context", "Choose the cluster that commands talk to."),
    "completion": (
        "quorepo.rpc.cli.completion",
        "Print a completion script for bash, zsh or fish.",
    ),
    "version": ("quorepo.rpc.cli.version", "Print the version, level and formats of this program."),
}
_HEADINGS = {
    "Set up and run a node": ("demo", "init", "serve", "config", "certificate"),
    "Work with repositories": ("repo", "ref", "file", "log", "diff", "merge", "lfs"),
    "Control access": ("user", "access", "audit"),
    "Connect other programs": ("mirror", "webhook", "api", "mcp", "transfer"),
    "Watch and diagnose": ("status", "top", "profile", "doctor"),
    "Manage the cluster and its data": ("cluster", "node", "backup", "restore", "tier"),
    "Set up this command": ("login", "logout", "whoami", "context", "completion", "version"),
}


@click.group(
    cls=LazyGroup,
    lazy=_COMMANDS,
    headings=_HEADINGS,
    epilog=EPILOG,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.option(
    "--context", "cluster", metavar="NAME", help="The context to use; see quorepo context --help."
)
@click.option(
    "--endpoint",
    "endpoints",
    metavar="HOST:PORT",
    multiple=True,
    help="A node's gRPC API. Repeat it to try several nodes in turn.  [default: 127.0.0.1:7421]",
)
@click.option(
    "--token-file",
    type=click.Path(dir_okay=False),
    help="File that contains only the access token.",
)
@click.option(
    "--ca-file",
    type=click.Path(dir_okay=False),
    help="CA certificates (PEM) of the nodes' gRPC API; connects with TLS.",
)
@click.option("-o", "--output", type=click.Choice(OUTPUT_FORMATS), help="Output format.")
@click.version_option(__version__, prog_name="quorepo")
@click.pass_context
def root(context: click.Context, /, **options: object) -> None:
    """Git storage that survives losing a machine.

    \b
    Try it:
      quorepo demo
    """
    context.obj = options
    if context.invoked_subcommand not in ("serve", "demo"):
        # gRPC would log each failed handshake, which the command explains itself.
        os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
        # gRPC's own resolver waits for a silent name server, even if /etc/hosts has the name.
        os.environ.setdefault("GRPC_DNS_RESOLVER", "native")


def main() -> None:
    """Entry point of the console script and of `python -m quorepo`."""
    forbid_core_dumps()  # a node's processes inherit this
    reduce_gc_frequency()
    use_unix_streams()
    buffer_output()
    escape_unencodable_output()
    try:
        with explain_undecodable_input():
            # click would replace even a quoted pattern of refs with the names of local files.
            code = root.main(prog_name="quorepo", standalone_mode=False, windows_expand_args=False)
    except click.ClickException as error:
        error.show()
        sys.exit(error.exit_code)
    except click.Abort, KeyboardInterrupt:
        click.echo("interrupted", err=True)
        sys.exit(EXIT_INTERRUPTED)
    except BrokenPipeError:  # the reader, `head` say, has enough
        sys.stderr.close()
        sys.exit(0)
    sys.exit(code or 0)
