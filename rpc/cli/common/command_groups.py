"""Click groups that accept aliases, suggest a command after a typo, and import commands lazily."""

import difflib
import importlib
import sys
from collections.abc import Iterator

import click

# Verbs that mean the same; of each row a group has one, and takes the others for it.
_SYNONYMS = (
    ("list", "ls"),
    ("delete", "remove", "rm"),
    ("info", "show", "get"),
)
_LIKENESS_MIN = 0.7  # with difflib's default, "clone" is a typo of "context"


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
        """Resolves aliases and `help`. Raises UsageError with a hint for an unknown name."""
        name = self._own_name(ctx, args[0])
        args = [name, *args[1:]]
        if (
            self.get_command(ctx, name) is None
            and not name.startswith("-")
            and not ctx.resilient_parsing
        ):
            if name == "help":
                click.echo(_help_of(ctx, args[1:]))
                ctx.exit()
            hint = self._hint(ctx, name)
            raise click.UsageError(f"no command {name!r}, nothing was tried; {hint}", ctx)
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the commands in the help, each with its whole first sentence."""
        # click would truncate the sentence at the line's end, which may hide a warning.
        rows = [(name, one.get_short_help_str(sys.maxsize)) for name, one in self._listed(ctx)]
        with formatter.section("Commands"):
            formatter.write_dl(rows)

    def _listed(self, ctx: click.Context) -> list[tuple[str, click.Command]]:
        """Returns the names and commands that the help shows."""
        found = ((name, self.get_command(ctx, name)) for name in self.list_commands(ctx))
        return [(name, command) for name, command in found if command]

    def _hint(self, ctx: click.Context, typed: str) -> str:
        """Suggests commands with this word or a similar name, or else lists this group's."""
        known = sorted(name for name, _ in self._listed(ctx))
        similar = difflib.get_close_matches(typed, [*known, "help"], 1, _LIKENESS_MIN)
        if meant := list(_named(ctx, self, typed)) or similar:
            return _did_you_mean(ctx, meant)
        listing, root = f"available: {', '.join(known)}", ctx.find_root()
        elsewhere = list(_named(root, root.command, typed))
        return f"{listing}; {_did_you_mean(root, elsewhere)}" if elsewhere else listing


def _named(ctx: click.Context, group: click.Command, word: str) -> Iterator[str]:
    """Yields the paths of the commands below `group` that have this word in their name."""
    for name, command in group._listed(ctx) if isinstance(group, CommandGroup) else ():
        if word in (name, *name.split("-")):
            yield name
        else:
            yield from (f"{name} {path}" for path in _named(ctx, command, word))


def _did_you_mean(ctx: click.Context, paths: list[str]) -> str:
    return f"did you mean {ctx.command_path} {' or '.join(sorted(paths, key=len))}?"


def _help_of(ctx: click.Context, words: list[str]) -> str:
    """Returns the help of the command that `words` name below the current group. Runs nothing."""
    for word in words:
        if not isinstance(ctx.command, click.Group) or word.startswith("-"):
            break
        name, command, _ = ctx.command.resolve_command(ctx, [word])
        assert command is not None
        ctx = click.Context(command, parent=ctx, info_name=name)
    return ctx.get_help()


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
        """Returns the commands' names without importing them."""
        return list(self._lazy)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Imports a command's module, and returns the command; None for an unknown name."""
        if cmd_name not in self._lazy:
            return None
        module = importlib.import_module(self._lazy[cmd_name][0])
        command: click.Command = module.command
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the commands in the help under their headings, without importing them."""
        width = max(map(len, self._lazy))  # click would align each section by itself
        for heading, names in self._headings.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), self._lazy[name][1]) for name in names])
