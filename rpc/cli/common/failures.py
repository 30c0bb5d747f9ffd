"""The errors that end a command, with their cause, next step and exit code.

Each says whether anything was changed. docs/cli.md lists the exit codes.
"""

import contextlib
from collections.abc import Iterator
from typing import IO, Any

import click

from quorepo.rpc.cli.common.output import visible
from quorepo.storage.certainty import NOTHING_CHANGED, without_conclusion

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_UNAVAILABLE = 3
EXIT_UNKNOWN = 4
EXIT_REFUSED = 5
EXIT_FOUND = 6
EXIT_PARTLY = 7
EXIT_INTERRUPTED = 130

# What `quorepo --help` and docs/cli.md say; scripts depend on them, so they never change.
EXIT_CODES = {
    0: "done; for a check: no problem found",
    EXIT_FAILED: f"failed; {NOTHING_CHANGED} by this run",
    EXIT_USAGE: "usage error; nothing was tried",
    EXIT_UNAVAILABLE: f"no node or no majority answers; {NOTHING_CHANGED}, try again later",
    EXIT_UNKNOWN: "the outcome is unknown; it is safe to retry with the same request id",
    EXIT_REFUSED: f"refused by a safety check or not confirmed; {NOTHING_CHANGED}",
    EXIT_FOUND: f"a check found a problem; {NOTHING_CHANGED}",
    EXIT_PARTLY: "may be only partly done (commands with several steps)",
    69: "serve: a listen address is not available",
    70: "serve: a process cannot start",
    74: "serve: disk I/O error",
    75: "serve: this node is already running",
    78: "serve: invalid configuration, or an incompatible data directory",
    EXIT_INTERRUPTED: "interrupted; requests already sent may still take effect",
}


class Failure(click.ClickException):
    """An error that ends a command with a message on standard error and an exit code."""

    def __init__(
        self,
        cause: str,
        *,
        unchanged: bool = False,
        conclusion: str = "",
        next_step: str = "",
        exit_code: int = EXIT_FAILED,
    ) -> None:
        """`unchanged` concludes that nothing was changed, unless `conclusion` has other words.

        Both stand apart from `cause`, which a command that has done more than the failed step may
        quote. With the exit code of an unknown outcome or of partial work, the message never says
        that nothing was changed.
        """
        if unchanged and not conclusion:
            conclusion = NOTHING_CHANGED
        self.cause = cause
        self._ending = f"; {conclusion}" if conclusion else ""

        message = cause + self._ending
        may_have_changed = exit_code in (EXIT_UNKNOWN, EXIT_PARTLY)
        super().__init__(without_conclusion(message) if may_have_changed else message)
        self.next_step = next_step
        self.exit_code = exit_code  # type: ignore[misc] # click has one per class

    @property
    def read_message(self) -> str:
        """The error message without "nothing was changed", for a command that only reads."""
        return self.cause + without_conclusion(self._ending)  # a node may have added advice

    def show(self, file: IO[Any] | None = None) -> None:
        """Prints the message and the next step on standard error."""
        click.echo(visible(f"quorepo: {self.message}"), file=file, err=True)
        if self.next_step:
            click.echo(visible(f"next: {self.next_step}"), file=file, err=True)


class NeedsForce(Failure):
    """Raised when a safety check refuses a command. The error says how to override the check."""


@contextlib.contextmanager
def only_reading() -> Iterator[None]:
    """Removes "nothing was changed" from a Failure raised in the `with` body, which only reads."""
    try:
        yield
    except Failure as failure:
        raise Failure(
            failure.read_message, next_step=failure.next_step, exit_code=failure.exit_code
        ) from failure


class ReadCommand(click.Command):
    """A command that never changes the cluster, so its failures omit "nothing was changed".

    Only the command can decide that: one that writes may also fail in a read.
    """

    def invoke(self, ctx: click.Context) -> Any:
        """Runs the command, and removes "nothing was changed" from its failures."""
        with only_reading():
            return super().invoke(ctx)
