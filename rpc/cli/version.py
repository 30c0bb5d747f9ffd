"""`quorepo version`."""

from __future__ import annotations

import platform

import click

from quorepo import __version__
from quorepo.rpc.cli.common.shared_options import output_option


@click.command("version")
@output_option
def command(output: str) -> None:
    """Prints the version of this program; `quorepo status` shows the nodes' versions.

    \b
    Example:
      quorepo version -o json
    """
    from quorepo.rpc.cli.common.output import emit_done

    document = {"quorepo": __version__, "python": platform.python_version()}
    emit_done(document, output, f"quorepo {__version__}")
