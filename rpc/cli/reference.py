"""The reference documentation of the command line, made from the --help texts.

`python -m quorepo.rpc.cli.reference` prints it. A test checks that `docs/cli.md` is up to date.
"""

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import click

from quorepo.rpc.cli.common.failures import EXIT_CODES
from quorepo.rpc.cli.common.options import common_options, output_option, request_id_option

_WIDTH = 100
_INTRODUCTION = """\
# The command line

Generated from the `--help` texts by `make generate`; do not edit.

## Rules for every command

- **Results** go to standard output, and nothing else does. Progress, warnings and errors go to
  standard error.
- **`-o table|json|yaml`**, before or after the command. JSON and YAML are the same document.
  Field names are stable: later versions may add some, so ignore unknown ones. Times are RFC
  3339 in UTC, sizes are bytes, unknown values are `null`. `table` is for people and may change.
- **A duration** is `90s`, `15min`, `1h30m`, `30d`, `2w`, `6mo` (30 days each), `1y` or
  `P30D`. A bare number is seconds. Where a wrong guess deletes data, `6m` is refused, and so is
  `--keep 30`.
- **A time** is `2h`, `10min ago`, `yesterday 14:00`, ISO 8601, `@SECONDS`, or a date as `git
  log`, `date`, mail or Go print it. Without a zone it is local time. Ambiguous input is
  refused: `01/02/2030`, `CST`, the repeated hour when daylight saving ends. A plan prints the
  time in UTC.
- **A size** is bytes, or has a unit: `MB` is 10^6 bytes; `MiB`, `Mi` and, as in git, `M` are 2^20.
- **An error** says what happened, and after `next:` the command to try. A command that writes also
  says whether anything was changed.
- **`ls`, `rm`, `get`, `show`**, the verbs of other tools, work as aliases of the matching command.
- **Prompts** appear only on a terminal; elsewhere the command exits with code 5
  and nothing was changed. `--yes` confirms changes that lose only what you named. A change that may
  lose the quorum or data needs `--force` and the cluster's name, typed or with `--cluster-name`.
- **A change whose outcome is unknown** (code 4) prints a request id. Retrying with
  `--request-id` is safe: the change is applied only once.
- **Which node**: `--endpoint` (may be repeated), else `QUOREPO_ENDPOINT` (with commas), else the
  context: `HOST:PORT` of its gRPC API, a host alone (port 7421) or a URL. Of several, the first
  that answers and serves is used. Nodes on other machines always require TLS (`--ca-file`).
- **Which token**: `--token-file`, else `QUOREPO_TOKEN`, else the context's file. A token is never
  an argument. A context's token goes to the nodes of that context only.
- **Colours and progress bars** appear on a terminal only, and not with `NO_COLOR`.

## Exit codes

| code | meaning |
|---|---|
"""
_COMMON_OPTIONS = """
## Common options

Every command takes `-h` and `--help`. "Common options" below a command lists which of these it
also takes. "Connection" stands for the first five.

```text
{options}
```
"""

# An option's names and text, as --help prints them.
_HelpRecord = tuple[str, str]


def reference() -> str:
    """Returns the reference of all commands and exit codes, as Markdown."""
    from quorepo.rpc.cli.main import root

    codes = "".join(f"| {code} | {meaning} |\n" for code, meaning in EXIT_CODES.items())

    common = _common_options()
    formatter = click.HelpFormatter(width=_WIDTH)
    formatter.write_dl([record for records in common.values() for record in records])
    options = _COMMON_OPTIONS.format(options=formatter.getvalue().rstrip())

    return _INTRODUCTION + codes + options + "".join(_sections(root, None, "quorepo", common))


def _common_options() -> dict[str, list[_HelpRecord]]:
    """Returns the sets of options that many commands share, by their names in the page."""

    def records(decorator: Callable[[Callable[..., Any]], Any]) -> list[_HelpRecord]:
        command = click.command("example")(decorator(lambda: None))
        context = click.Context(command)
        return [record for each in command.params if (record := each.get_help_record(context))]

    output = records(output_option)
    return {
        "connection": [record for record in records(common_options) if record not in output],
        "`-o`": output,
        "`--request-id`": records(request_id_option),
    }


def _sections(
    command: click.Command,
    parent: click.Context | None,
    name: str,
    common: Mapping[str, list[_HelpRecord]],
) -> Iterator[str]:
    settings = {**command.context_settings, "terminal_width": _WIDTH, "max_content_width": _WIDTH}
    context = click.Context(command, info_name=name, parent=parent, **settings)

    # An option of the same name with another text, such as a longer timeout, stays in place.
    records = [option.get_help_record(context) for option in command.params]
    taken = [label for label, shared in common.items() if set(shared) <= set(records)]
    omitted = [record for label in taken for record in common[label]]

    yield f"\n## `{context.command_path}`\n\n```text\n{_help_without(context, omitted)}\n```\n"
    if taken:
        yield f"\nCommon options: {', '.join(taken)}.\n"

    if isinstance(command, click.Group):
        for child in command.list_commands(context):
            found = command.get_command(context, child)
            assert found is not None
            yield from _sections(found, context, child, common)


def _help_without(context: click.Context, omitted: Sequence[_HelpRecord]) -> str:
    """Returns the help of the context's command, without `--help` and the omitted options."""
    command = copy.copy(context.command)
    command.add_help_option = False
    command.params = [
        option for option in command.params if option.get_help_record(context) not in omitted
    ]
    return "\n".join(line.rstrip() for line in command.get_help(context).splitlines())


if __name__ == "__main__":
    print(reference(), end="")
