"""`quorepo serve`: one node in the foreground."""

import sys

import click

from quorepo.rpc.cli.common.options import config_option
from quorepo.rpc.cli.common.platforms import require_linux


@click.command("serve")
@config_option()
def command(config: str) -> None:
    """Runs one node until it receives SIGTERM or Ctrl-C.

    Exit codes: 0 clean shutdown, 69 a listen address is not available, 70 a process cannot start,
    74 disk I/O error, 75 the node is already running, 78 invalid configuration or an incompatible
    data directory.

    SIGHUP makes the node reread its files. On a terminal, it stops the node.

    With QUOREPO_HOLD_LEVEL=1 the cluster keeps its level until `quorepo cluster finish-upgrade`, so
    that you can roll back to the previous release.

    After a disk error the node does not start until `quorepo node clear-disk-error`.

    \b
    Examples:
      quorepo serve
      quorepo serve --config n1/quorepo.toml
    """
    require_linux(exit_code=78)
    from quorepo.rpc.node.serve import serve

    sys.exit(serve(config))
