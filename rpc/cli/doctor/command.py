"""`quorepo doctor`: its options, its output and its exit code."""

import os
from pathlib import Path
from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.common.failures import EXIT_FOUND
from quorepo.rpc.cli.common.options import config_option, output_option, resolve_settings
from quorepo.rpc.cli.common.output import emit, print_table, say
from quorepo.rpc.cli.common.platforms import require_linux
from quorepo.rpc.cli.common.unit_options import TIMEOUT

if TYPE_CHECKING:
    from quorepo.rpc.cli.doctor.findings import Finding


@click.command("doctor")
@config_option()
@click.option(
    "--token-file",
    type=click.Path(dir_okay=False),
    help="File with the token for the other nodes; default: QUOREPO_TOKEN, or a token of this "
    "node.",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=TIMEOUT,
    default="3s",
    show_default=True,
    help="How long to wait for each other node.",
)
@click.option("--strict", is_flag=True, help="Treat warnings as errors.")
@output_option
@click.pass_context
def command(
    context: click.Context,
    /,
    config: str,
    token_file: str | None,
    timeout_s: float,
    strict: bool,
    output: str,
) -> None:
    """Checks that this machine is fit to run its node, and that the nodes reach each other.

    Run it on the node's machine, as the user that runs the node. Nothing is changed. It also works
    on a stopped node, and marks the checks that it then skips. The numbers of the checks stay the
    same in all versions. Exit code 6: an error was found (with --strict: or a warning).

    \b
    Checks:
      1 configuration       7 peer certificate            13 clock against the peers
      2 data directory      8 listener certificates       14 the cluster, from here
      3 disk sync latency   9 versions                    15 this machine
      4 free space         10 listening addresses         16 backup archive
      5 open-file limit    11 peers, from here            17 tier
      6 secret files       12 this node, from the peers   18 load of the edge

    \b
    Examples:
      quorepo doctor
      quorepo doctor --strict -o json
    """
    require_linux()
    from quorepo.rpc.cli.doctor.run_checks import examine

    token = _token(context, token_file)
    found = list(examine(Path(config).absolute(), token=token, timeout_s=timeout_s))
    severities = [finding.severity for finding in found]
    errors, warnings = severities.count("error"), severities.count("warning")
    bad = bool(errors or (strict and warnings))

    def lines() -> None:
        _print(found)
        skipped = severities.count("skipped")
        click.echo(f"{errors} error(s), {warnings} warning(s), {skipped} skipped")

    document = {
        "good": not bad,
        "errors": errors,
        "warnings": warnings,
        "findings": [finding.document() for finding in found],
    }
    emit(document, output, lines)
    context.exit(EXIT_FOUND if bad else 0)


def _token(context: click.Context, token_file: str | None) -> str:
    """Returns the token that the user gave; if empty, the checks may use the node's own token."""
    given = {"token_file": token_file or (context.obj or {}).get("token_file")}
    if given["token_file"] or os.environ.get("QUOREPO_TOKEN"):
        return resolve_settings(given).token()
    return ""


def _print(found: list[Finding]) -> None:
    from quorepo.rpc.cli.doctor.findings import CHECKS

    print_table(
        "",
        ("", "check", "severity", "finding"),
        [(f.number, CHECKS[f.number], f.severity, f.what) for f in found],
    )
    for finding in found:
        if finding.next_step and finding.severity != "ok":
            name = CHECKS[finding.number]
            say(f"next, for {finding.number} ({name}): {finding.next_step}")
