"""`quorepo access rule`: rules for refs."""

import dataclasses
import json
import shlex
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any

import click

from quorepo.rpc.cli.access.reports import emit_change
from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.command_groups import CommandGroup
from quorepo.rpc.cli.common.completers import complete_repository
from quorepo.rpc.cli.common.failures import Failure, ReadCommand
from quorepo.rpc.cli.common.options import Settings, common_options, request_id_option
from quorepo.rpc.cli.common.output import emit, note, print_table
from quorepo.rpc.cli.common.unit_options import Size
from quorepo.rpc.edge.access.ref_patterns import meant_by

_FLAGS = {
    "no_force": "Allow only fast-forwards: no deletion, and no moving of a tag.",
    "no_delete": "Allow no deletion.",
    "no_callbacks": "Forbid callbacks set by admins of narrower paths than yours.",
    "no_webhooks": "Likewise, forbid webhooks.",
    "no_mirrors": "Likewise, forbid mirrors.",
    "close_past": "Let only writers read commits that a force push or a deletion removed.",
    "require_signatures": "Require a valid signature from a known key on new commits.",
    "sign_commits": "Let the server sign the commits that it makes. Requires admin on /.",
}
_SIZES = {
    "max_file_bytes": "The largest file that may be added, such as 10MB or 1GiB.",
    "max_push_bytes": "Maximum pack size of a single push.",
    "max_repository_bytes": "Maximum size of each repository's own data.",
    "max_total_bytes": "Maximum total size of all repositories below the path.",
}
_NUMBERS = (*_SIZES, "max_repositories")
_QUOTA = ("max_total_bytes", "max_repositories")
_BANS = ("no_callbacks", "no_webhooks", "no_mirrors", "close_past")
_LISTS = {  # the option, its value and its help
    "pushers": (
        "--pusher",
        "NAME",
        "Only this user, @group, ISSUER:SUB or callback's user PATH/:NAME may change the refs.",
    ),
    "protected_files": (
        "--protect-file",
        "PATTERN",
        "Let only file editors change these files. The syntax is that of .gitignore.",
    ),
    "file_editors": (
        "--file-editor",
        "NAME",
        "Who may change the protected files, named as in --pusher. By default nobody.",
    ),
}

_Function = Callable[..., Any]


def _option(key: str) -> str:
    return "--" + key.replace("_", "-")


def _restrictions(*, hidden: bool) -> Callable[[_Function], _Function]:
    """Adds a rule's options; the command gets the keyword arguments of `client.rules.set`."""
    options = [
        *(click.option(_option(k), is_flag=True, help=h, hidden=hidden) for k, h in _FLAGS.items()),
        *(
            click.option(
                name, key, multiple=True, metavar=value, help=f"{h} May be repeated.", hidden=hidden
            )
            for key, (name, value, h) in _LISTS.items()
        ),
        *(click.option(_option(k), type=Size(), help=h, hidden=hidden) for k, h in _SIZES.items()),
        click.option(
            "--max-repositories",
            type=click.IntRange(1, 2**63 - 1),
            metavar="COUNT",
            help="Maximum number of repositories below the path.",
            hidden=hidden,
        ),
    ]

    def decorate(function: _Function) -> _Function:
        for option in reversed(options):
            function = option(function)
        return function

    return decorate


@click.group("rule", cls=CommandGroup)
def rule() -> None:
    """Protect refs and files, and limit sizes.

    All rules that match a ref apply, even to admins. See docs/rules.md.

    \b
    Example:
      quorepo access rule set team/ :default --no-force
    """


@rule.command("set")
@click.argument("path", shell_complete=complete_repository)
@click.argument("ref_pattern")
@_restrictions(hidden=False)
@click.option(
    "--replace",
    is_flag=True,
    help="Drop the existing rule's options that you omit, and accept a pattern that looks "
    "mistaken.",
)
@request_id_option
@common_options
def set_(
    path: str,
    ref_pattern: str,
    replace: bool,
    request_id: str | None,
    settings: Settings,
    **given: Any,
) -> None:
    """Sets a rule for the refs that match a pattern.

    To change the rule with the same path and pattern, repeat all its options, or give --replace.
    A short pattern matches branches and tags, and :default each repository's default branch.
    The number of matching refs is printed to standard error. Admins of narrower paths than yours
    cannot change a rule with a size, a quota, a ban or protected files.

    \b
    Examples:
      quorepo access rule set team/ :default --no-force --pusher @maintainers
      quorepo access rule set team/ 'refs/tags/*' --no-force
      quorepo access rule set agents/ '*' --protect-file /.github/ --file-editor platform
      quorepo access rule set / '*' --max-file-bytes 10000000
      quorepo access rule set team/ '*' --max-total-bytes 50GB --max-repositories 1000
      quorepo access rule set tenants/ '*' --no-callbacks --no-webhooks --no-mirrors
    """
    from quorepo.errors import ApiError

    given |= {key: given[key] or 0 for key in _NUMBERS}
    with api_client(settings) as client:
        try:
            change = client.rules.set(
                path, ref_pattern, replace=replace, request_id=request_id, **given
            )
        except ApiError as error:
            if "omitted" not in error.metadata:
                raise
            raise _omission(path, ref_pattern, error.metadata["omitted"]) from error
    document = _with_lists({"path": path, "ref_pattern": ref_pattern, **given})
    sentence = f"set the rule {ref_pattern} on {path}: {_as_options(given)}"
    emit_change(change, document, settings.output, sentence)
    if count := change.matched_refs:
        about = "at least " if change.may_match_more else ""
        note(f"the rule matches {about}{count} {'ref' if count == 1 else 'refs'}")
    if any(given[key] for key in _QUOTA):
        note(f"see what the path uses: quorepo repo usage {shlex.quote(path)}")
    elif (change.warnings or not change.matched_refs) and not any(given[key] for key in _BANS):
        options = shlex.join(_options(given))
        for meant in meant_by(ref_pattern):
            note(f"next: quorepo access rule set {shlex.join((path, meant))} {options}")


@rule.command("remove")
@click.argument("path", shell_complete=complete_repository)
@click.argument("ref_pattern")
@_restrictions(hidden=True)
@click.option("--replace", is_flag=True, hidden=True)
@request_id_option
@common_options
def remove(
    path: str, ref_pattern: str, request_id: str | None, settings: Settings, **given: Any
) -> None:
    """Removes the rule with exactly this path and pattern.

    It accepts the options of `set`, but ignores them and removes the whole rule.

    \b
    Example:
      quorepo access rule remove team/app main
    """
    with api_client(settings) as client:
        change = client.rules.remove(path, ref_pattern, request_id=request_id)
    document = {"path": path, "ref_pattern": ref_pattern}
    emit_change(change, document, settings.output, f"removed the rule {ref_pattern} on {path}")
    if any(given.values()):
        note("the whole rule is removed; to keep a part of it: quorepo access rule set")


@rule.command("list", cls=ReadCommand)
@click.argument("path", default="/", shell_complete=complete_repository)
@common_options
def list_(path: str, settings: Settings) -> None:
    """Lists the rules on a path, above it and below it; by default all rules.

    \b
    Example:
      quorepo access rule list team/app
    """
    with api_client(settings) as client:
        rules = [_with_lists(dataclasses.asdict(each)) for each in client.rules.list(path)]
    rows = [(each["path"], each["ref_pattern"], _as_options(each)) for each in rules]
    emit(rules, settings.output, lambda: print_table("", ("path", "refs", "rule"), rows))
    # On standard error, because scripts may read the table's last column to its end.
    for each in rules if settings.output == "table" else ():
        named = f"the rule {each['ref_pattern']} on {each['path']}"
        if each["owner"] and each["set_from"] != each["path"]:
            note(f"{named} was set by {each['owner']}, and needs an admin of {each['set_from']}")
        elif not each["owner"] and any(each[key] for key in _NUMBERS):
            note(f"{named} has no owner: every admin of its path may change it; set it again")


@rule.command("keys", cls=ReadCommand)
@click.argument("repository", shell_complete=complete_repository)
@common_options
def keys(repository: str, settings: Settings) -> None:
    """Prints the public keys that verify the server's commits.

    \b
    Example:
      quorepo access rule keys team/app
    """
    with api_client(settings) as client:
        found = client.rules.commit_keys(repository)
    text = "".join(f"{key}\n" for key in found)
    emit({"public_keys": [*found]}, settings.output, lambda: click.echo(text, nl=False))
    if not found:
        note("this node has no key; an operator sets git.signing_key_file")


def _omission(path: str, ref_pattern: str, omitted: str) -> Failure:
    """Returns the error for a `rule set` that would drop restrictions of the existing rule, which
    `omitted` lists as JSON.
    """
    try:
        options = shlex.join(_options(defaultdict(list, json.loads(omitted))))
    except json.JSONDecodeError:  # an error's metadata may be truncated
        options = f"the options that `quorepo access rule list {shlex.quote(path)}` shows"
    return Failure(
        f"rule {ref_pattern!r} on {path!r} has restrictions that this command omits",
        unchanged=True,
        next_step=f"keep them with {options}, or drop them with --replace",
    )


def _with_lists(given: dict[str, Any]) -> dict[str, Any]:
    return given | {key: list(given[key]) for key in _LISTS}


def _as_options(given: Mapping[str, Any]) -> str:
    # Only file patterns are quoted, because they may have spaces.
    quoted = {"protected_files": list(map(shlex.quote, given["protected_files"]))}
    return " ".join(_options({**given, **quoted}))


def _options(given: Mapping[str, Any]) -> list[str]:
    pairs = [(option, value) for key, (option, *_) in _LISTS.items() for value in given[key]]
    pairs += [(_option(key), str(given[key])) for key in _NUMBERS if given[key]]
    return [*(_option(key) for key in _FLAGS if given[key]), *(w for pair in pairs for w in pair)]
