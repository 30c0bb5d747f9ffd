"""`quorepo completion`: prints the completion scripts for bash, zsh and fish."""

import click

from quorepo.rpc.cli.common.command_groups import CommandGroup


@click.group("completion", cls=CommandGroup)
def command() -> None:
    """Complete commands, options, contexts, repositories and nodes in your shell.

    \b
    Examples:
      eval "$(quorepo completion bash)"
      quorepo completion fish > ~/.config/fish/completions/quorepo.fish
    """


def _print(shell: str) -> None:
    from click.shell_completion import get_completion_class

    from quorepo.rpc.cli.main import root

    completion = get_completion_class(shell)
    assert completion is not None
    source = completion(root, {}, "quorepo", "_QUOREPO_COMPLETE")
    # Not .source(): it starts bash to warn of versions before 4.4, which are obsolete.
    click.echo(source.source_template % source.source_vars())


@command.command("bash")
def bash() -> None:
    """Prints the completion script for bash 4.4 or newer.

    \b
    Example:
      echo 'eval "$(quorepo completion bash)"' >> ~/.bashrc
    """
    _print("bash")


@command.command("zsh")
def zsh() -> None:
    """Prints the completion script for zsh.

    \b
    Example:
      echo 'eval "$(quorepo completion zsh)"' >> ~/.zshrc
    """
    _print("zsh")


@command.command("fish")
def fish() -> None:
    """Prints the completion script for fish.

    \b
    Example:
      quorepo completion fish > ~/.config/fish/completions/quorepo.fish
    """
    _print("fish")
