"""`quorepo context`: manages the user's named connection settings for clusters."""

from pathlib import Path

import click

from quorepo.rpc.cli.common.command_groups import CommandGroup
from quorepo.rpc.cli.common.completers import complete_context
from quorepo.rpc.cli.common.failures import EXIT_USAGE, Failure
from quorepo.rpc.cli.common.options import addresses, output_option
from quorepo.rpc.cli.common.output import emit, emit_done, note, print_table


@click.group("context", cls=CommandGroup)
def command() -> None:
    """Name clusters, and choose the cluster that commands talk to.

    A context holds a cluster's endpoints, token file and CA file. Contexts are stored in
    $XDG_CONFIG_HOME/quorepo/contexts.json (~/.config when not set), for this user only; the token
    itself is not copied there.

    \b
    Examples:
      quorepo context add prod --endpoint git1:7421 --endpoint git2:7421 \\
          --token-file ~/.config/quorepo/prod.token --ca-file /etc/quorepo/ca.pem
      quorepo context use prod
      quorepo --context test status
    """


@command.command("list")
@output_option
def list_(output: str) -> None:
    """Lists the contexts; * marks the current context.

    \b
    Example:
      quorepo context list
    """
    from quorepo.rpc.cli.common.context_file import load_contexts

    contexts = load_contexts()
    documents = [
        {"name": name, "current": name == contexts.current, **entry.document()}
        for name, entry in sorted(contexts.contexts.items())
    ]

    if contexts.current and contexts.current_context() is None:
        note(f"the current context {contexts.current!r} does not exist; next: quorepo context use")

    def table() -> None:
        if not documents:
            note("no contexts yet; next: quorepo context add NAME --endpoint HOST:PORT …")
            return
        print_table(
            "",
            ("", "name", "endpoints", "token file", "CA file"),
            [
                (
                    "*" if name == contexts.current else "",
                    name,
                    "\n".join(entry.endpoints),
                    entry.token_file or "",
                    entry.ca_file or "",
                )
                for name, entry in sorted(contexts.contexts.items())
            ],
        )

    emit(documents, output, table)


@command.command("add")
@click.argument("name")
@click.option(
    "--endpoint",
    "endpoints",
    metavar="HOST:PORT",
    multiple=True,
    required=True,
    help="A node's gRPC API. Repeat it to try several nodes in turn.",
)
@click.option(
    "--token-file", type=click.Path(dir_okay=False), help="File with the access token, mode 0600."
)
@click.option("--ca-file", type=click.Path(dir_okay=False), help="CA certificates of the nodes.")
@click.option(
    "--use",
    is_flag=True,
    help="Make it the current context; the first context always becomes current.",
)
@output_option
def add(
    name: str,
    endpoints: tuple[str, ...],
    token_file: str | None,
    ca_file: str | None,
    use: bool,
    output: str,
) -> None:
    """Adds a context, or replaces one with the same name. No node is contacted.

    \b
    Example:
      quorepo context add demo --endpoint 127.0.0.1:7421 --endpoint 127.0.0.1:7431 \\
          --token-file demo-data/secrets/admin-token
    """
    from quorepo.rpc.cli.common.context_file import Context, load_contexts

    endpoints = addresses(endpoints)
    contexts = load_contexts()
    replaced = name in contexts.contexts
    entry = Context(name, endpoints, _absolute(token_file), _absolute(ca_file))
    if replaced and contexts.get(name).token_file != entry.token_file:
        _refuse_if_logged_in(name)
    contexts = contexts.with_context(entry, use=use)
    contexts.save()
    in_use = ", in use" if contexts.current == name else ""
    emit_done(
        {"name": name, "current": contexts.current == name, **entry.document()},
        output,
        f"{'replaced' if replaced else 'added'} context {name}{in_use}",
    )


@command.command("use")
@click.argument("name", shell_complete=complete_context)
@output_option
def use(name: str, output: str) -> None:
    """Sets the current context, which later commands use.

    \b
    Example:
      quorepo context use prod
    """
    from quorepo.rpc.cli.common.context_file import load_contexts

    contexts = load_contexts()
    entry = contexts.get(name)
    contexts.with_context(entry, use=True).save()
    emit_done({"name": name, "current": True, **entry.document()}, output, f"using context {name}")


@command.command("remove")
@click.argument("name", shell_complete=complete_context)
@output_option
def remove(name: str, output: str) -> None:
    """Removes a context. The cluster and the token and CA files are not affected.

    \b
    Example:
      quorepo context remove test
    """
    from quorepo.rpc.cli.common.context_file import load_contexts

    _refuse_if_logged_in(name)
    contexts = load_contexts().without(name)
    contexts.save()
    emit_done({"removed": name, "current": contexts.current}, output, f"removed context {name}")
    if not contexts.current and contexts.contexts:
        note("no context is in use now; next: quorepo context use NAME")


def _refuse_if_logged_in(name: str) -> None:
    """Raises Failure if the context belongs to a login: without its context, git would keep using a
    login that `logout` cannot find.
    """
    from quorepo.rpc.cli.common.context_file import load_contexts

    if load_contexts().get(name).login_file():
        raise Failure(
            f"context {name!r} belongs to a login",
            unchanged=True,
            next_step=f"quorepo logout --context {name}",
        )


def _absolute(path: str | None) -> str | None:
    if path is None:
        return None
    absolute = Path(path).expanduser().absolute()
    if not absolute.is_file():
        raise Failure(
            f"{str(absolute)!r} is not a file",
            unchanged=True,
            next_step="write the token (or the CA) into a file first, readable by you only",
            exit_code=EXIT_USAGE,
        )
    return str(absolute)
