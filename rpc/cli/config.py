"""`quorepo config`: shows and checks a node's configuration without starting the node."""

import json
import shlex
from typing import Any

import click

from quorepo.rpc.cli.common.command_groups import CommandGroup
from quorepo.rpc.cli.common.failures import EXIT_FOUND, Failure
from quorepo.rpc.cli.common.options import config_option, output_option
from quorepo.rpc.cli.common.output import emit, note, print_json, print_table, print_yaml
from quorepo.storage.certainty import NOTHING_CHANGED


@click.group("config", cls=CommandGroup)
def command() -> None:
    """Show, check and describe a node's configuration. Nothing is started or changed.

    \b
    Examples:
      quorepo config show
      quorepo config validate
      quorepo config schema > quorepo.schema.json
    """


@command.command("show")
@config_option()
@click.option("--changed", is_flag=True, help="Omit default values.")
@output_option
def show(config: str, changed: bool, output: str) -> None:
    """Shows the settings that a node would start with, and their origins. Secrets are hidden.

    A running node may still use earlier values; `quorepo cluster health` names those keys.

    The origins are: file, environment (with the variable), derived (from other settings) and
    default.

    \b
    Examples:
      quorepo config show
      quorepo config show --changed -o yaml
    """
    from quorepo.rpc.config.node_config import load_with_origins
    from quorepo.storage.errors import ConfigError

    try:
        _config, settings = load_with_origins(config)
    except ConfigError as error:
        raise Failure(error.message, next_step=error.next_step or _how(config)) from error
    shown = [entry for entry in settings if not changed or entry["origin"] != "default"]
    emit(
        {"file": config, "settings": shown},
        output,
        lambda: print_table(
            "",
            ("key", "value", "origin"),
            [(entry["key"], _text(entry["value"]), entry["origin"]) for entry in shown],
        ),
    )
    if output == "table":
        note("these values apply at the next start; `quorepo status` names those that wait for it")


@command.command("validate")
@config_option()
@click.option(
    "--files",
    is_flag=True,
    help="Also read the files that it names: tokens, certificates and keys.",
)
@click.option("--strict", is_flag=True, help="Like --files, but also exit with code 6 on warnings.")
@output_option
@click.pass_context
def validate(
    context: click.Context, /, config: str, files: bool, strict: bool, output: str
) -> None:
    """Checks that a node would start with this configuration. If not, it prints each reason and
    exits with code 6.

    \b
    Examples:
      quorepo config validate
      quorepo config validate --files -o json
    """
    files = files or strict
    found, warnings = _problems_and_warnings(config, files)
    for warning in warnings:
        click.echo(f"warning: {warning}", err=True)

    def lines() -> None:
        for problem in found:
            click.echo(problem)
        if found:
            verdict = f"{len(found)} problem(s); a node would not start, {NOTHING_CHANGED}"
        elif strict and warnings:
            verdict = f"{len(warnings)} warning(s); a node would start, but clients may fail"
        else:
            verdict = "good" if files else "good (files that it names: --files)"
        click.echo(f"{config}: {verdict}")

    emit({"file": config, "valid": not found, "problems": found}, output, lines)
    context.exit(EXIT_FOUND if found or (strict and warnings) else 0)


@command.command("schema")
@output_option
def schema(output: str) -> None:
    """Prints the JSON schema of the configuration file, for editors and checks (always JSON or
    YAML).

    \b
    Example:
      quorepo config schema > quorepo.schema.json
    """
    from quorepo.rpc.config.node_config import NodeConfig

    document = {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        **NodeConfig.model_json_schema(),
        "title": "Configuration of a quorepo node",
    }
    (print_yaml if output == "yaml" else print_json)(document)


def _how(config: str) -> str:
    return f"correct it, then quorepo config validate --config {shlex.quote(config)}"


def _problems_and_warnings(config: str, files: bool) -> tuple[list[str], list[str]]:
    from quorepo.rpc.config.node_config import load_config
    from quorepo.storage.errors import ConfigError

    try:
        loaded = load_config(config)
    except ConfigError as error:
        first, *rest = str(error).splitlines()
        return [line.strip() for line in rest] or [first], []
    backup = loaded.backup
    if backup.url and not (backup.key_file or backup.allow_unencrypted):
        # No warning, which --strict would count: a cluster that has an archive needs neither.
        note("a new archive needs backup.key_file, or backup.allow_unencrypted = true")

    if not files:
        return [], []
    from quorepo.rpc.node.file_checks import certificate_warnings, file_problems, file_warnings

    if found := file_problems(loaded):
        return found, list(certificate_warnings(loaded))  # the other warnings need usable files
    try:
        return [], list(file_warnings(loaded))
    except OSError as error:
        return [str(error)], []


def _text(value: Any) -> str:
    if value is None or value == "":
        return "–"
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
