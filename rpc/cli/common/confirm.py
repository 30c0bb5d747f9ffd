"""Asks the user to confirm a change.

There are two kinds of questions. --yes answers a safe question, where nothing is lost beyond what
the user named. A dangerous question, where quorum or data may be lost, needs the cluster's name:
typed, or given by --force with --cluster-name NAME. --yes never answers it. Without a terminal, no
answer is assumed.
"""

import sys

import click

from quorepo.rpc.cli.common.failures import EXIT_REFUSED, Failure, NeedsForce


def confirm(question: str, *, yes: bool, again: str) -> None:
    """Asks a yes/no question on standard error unless `yes` is set; raises Failure on a no.

    It is meant for safe actions.

    Args:
        question: what is going to happen, as a question.
        yes: --yes was given.
        again: the command that does it without asking, for callers without a terminal.

    Raises:
        Failure: the answer is no, or there is no terminal; nothing was changed.
    """
    if yes:
        return
    if not sys.stdin.isatty():
        raise Failure(
            f"this needs confirmation, but there is no terminal ({question})",
            unchanged=True,
            next_step=again,
            exit_code=EXIT_REFUSED,
        )
    if not click.confirm(question, err=True):
        raise Failure("not confirmed", unchanged=True, exit_code=EXIT_REFUSED)


def confirm_by_name(
    danger: str, cluster_name: str, *, force: bool, typed: str | None, again: str, safe: str = ""
) -> None:
    """Asks for the name of the cluster before something that may lose data or the quorum.

    Args:
        danger: what may be lost, as a sentence.
        cluster_name: what has to be typed.
        force: --force was given; without it nothing is even asked.
        typed: the value of --cluster-name, None when it is to be asked for.
        again: the command that does it in spite of the danger.
        safe: the step that ends the danger, if there is one. It is always named before `again`.

    Raises:
        Failure: refused; nothing was changed.
    """
    if not force:
        raise NeedsForce(
            f"refused: {danger}",
            unchanged=True,
            next_step=f"{safe}; or, to do it anyway: {again}" if safe else again,
            exit_code=EXIT_REFUSED,
        )
    if safe:
        danger += f" (the safe way: {safe})"
    if typed is None:
        if not sys.stdin.isatty():
            raise Failure(
                f"{danger}; that needs the cluster's name, but there is no terminal",
                unchanged=True,
                next_step=f"{again} --cluster-name {cluster_name}",
                exit_code=EXIT_REFUSED,
            )
        click.echo(f"DANGER: {danger}.", err=True)
        typed = click.prompt("Type the name of the cluster to continue", err=True, default="")
    if typed.strip() != cluster_name:
        raise Failure(
            f"{typed.strip()!r} is not the name of this cluster",
            unchanged=True,
            next_step="quorepo status shows the name",
            exit_code=EXIT_REFUSED,
        )
