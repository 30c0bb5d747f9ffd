"""`quorepo serve`: one node in the foreground."""

from __future__ import annotations

import sys

import click

from quorepo.rpc.cli.common.options import config_option
from quorepo.rpc.cli.common.platforms import require_linux


@click.command("serve")
@config_option()
def command(config: str) -> None:
    """Runs one node until it is told to stop (SIGTERM or Ctrl-C).

    Exit codes: 0 stopped as asked, 69 the machine lacks a listener's address, 70 a process cannot
    start, 74 I/O error of the disk, 75 the node runs already, 78 wrong configuration or an
    incompatible data directory.

    SIGHUP makes the node reread its files. On a terminal, it stops the node.

    With QUOREPO_HOLD_LEVEL=1 the cluster keeps its level until `quorepo cluster finish-upgrade`,
    so that you can go back to the former release.

    After an error of its disk the node does not start until `quorepo node clear-disk-error`.

    \b
    Examples:
      quorepo serve
      quorepo serve --config n1/quorepo.toml
    """
    require_linux(exit_code=78)
    from quorepo.rpc.node.serve import serve

    sys.exit(serve(config))
