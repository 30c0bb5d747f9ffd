"""`quorepo mcp`: starts the MCP server on standard input and output.

It imports the optional SDK only when it runs.
"""

from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.commit_options import author_option
from quorepo.rpc.cli.common.failures import EXIT_USAGE, Failure
from quorepo.rpc.cli.common.options import Settings, common_options

if TYPE_CHECKING:
    from quorepo.types import Signature


@click.command("mcp")
@click.option("--read-only", is_flag=True, help="Offer only read-only tools.")
@author_option(required=False)
@common_options
def command(read_only: bool, author: Signature | None, settings: Settings) -> None:
    """Serve MCP tools to an agent on standard input and output, with your token's rights.

    \b
    Examples:
      quorepo mcp --read-only
      quorepo mcp --author "Agent <agent@example.org>"
    """
    if author is None and not read_only:
        raise click.UsageError('pass --author "NAME <EMAIL>" for commits, or --read-only')
    try:
        from quorepo.rpc.cli.mcp.server import make_server
    except ModuleNotFoundError as error:
        raise Failure(
            f"the module {error.name} is missing",
            next_step="install the extra: quorepo[mcp]",
            exit_code=EXIT_USAGE,
        ) from error
    with api_client(settings) as client:
        make_server(client, None if read_only else author).run("stdio")
