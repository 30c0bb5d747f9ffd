"""Groups of commands: they know the verbs of other tools, suggest the nearest name for an unknown
command, and import lazily.

Must not know any command.
"""

from __future__ import annotations

import difflib
import importlib
import sys

import click

# Verbs that mean the same; of each row a group has one, and takes the others for it.
_SYNONYMS = (
    ("list", "ls"),
    ("delete", "remove", "rm"),
    ("info", "show", "get"),
)


class CommandGroup(click.Group):
    """A click group that accepts aliases such as `ls`, and suggests a name after a typo.

    Give it as `cls` to every `click.group`.
    """

    def _own_name(self, ctx: click.Context, name: str) -> str:
        """This group's own name for the command that the user typed as `name`."""
        known = self.list_commands(ctx)
        if name in known:
            return name
        row = next((row for row in _SYNONYMS if name in row), ())
        return next((verb for verb in row if verb in known), name)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = self._own_name(ctx, args[0])
        args = [name, *args[1:]]
        if (
            self.get_command(ctx, name) is None
            and not name.startswith("-")
            and not ctx.resilient_parsing
        ):
            hint = self._hint(ctx, name)
            raise click.UsageError(f"no command {name!r}, nothing was tried; {hint}", ctx)
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        # click would cut a sentence at the line's end, where a warning may stand.
        rows = [(name, one.get_short_help_str(sys.maxsize)) for name, one in self._listed(ctx)]
        with formatter.section("Commands"):
            formatter.write_dl(rows)

    def _listed(self, ctx: click.Context) -> list[tuple[str, click.Command]]:
        """Returns the names and commands that the help shows."""
        found = ((name, self.get_command(ctx, name)) for name in self.list_commands(ctx))
        return [(name, command) for name, command in found if command and not command.hidden]

    def _hint(self, ctx: click.Context, typed: str) -> str:
        """Suggests the subcommands that have this word in their name, or else a similar name."""
        known = dict(self._listed(ctx))
        below = [
            f"{name} {subcommand}"
            for name, group in known.items()
            if isinstance(group, CommandGroup)
            for subcommand, _ in group._listed(ctx)
            if typed in (subcommand, *subcommand.split("-"))
        ]
        if meant := below or difflib.get_close_matches(typed, [*known, "--help"], n=1):
            return f"did you mean {ctx.command_path} {' or '.join(sorted(meant, key=len))}?"
        return f"known are {', '.join(known)}"


class LazyGroup(CommandGroup):
    """A click group that imports a command only when it is used.

    It holds the commands' one-line help, so listing them imports nothing.
    """

    def __init__(
        self,
        *args: object,
        lazy: dict[str, tuple[str, str]],
        headings: dict[str, tuple[str, ...]] | None = None,
        **kwargs: object,
    ) -> None:
        """`lazy` maps a command's name to (module, one line of help); the function is `command`.

        `headings` maps each heading of the help to the names of its commands.
        """
        super().__init__(*args, **kwargs)  # type: ignore[arg-type]
        self._lazy = lazy
        self._headings = headings or {"Commands": tuple(lazy)}

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self._lazy)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self._lazy:
            return None
        module = importlib.import_module(self._lazy[cmd_name][0])
        command: click.Command = module.command
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, self._lazy))  # click would align each section by itself
        for heading, names in self._headings.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), self._lazy[name][1]) for name in names])
