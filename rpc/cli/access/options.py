"""The options and arguments of the commands on users and access."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from quorepo.rpc.cli.common.failures import EXIT_USAGE, Failure
from quorepo.rpc.cli.common.unit_options import Duration

ROLE = click.Choice(("none", "read", "write", "admin"), case_sensitive=False)
_KEY_BYTES_MAX = 256 * 1024


def minting_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Adds a minted token's options; the command gets `as_name`, `ttl_s` and `also_read`."""
    named = click.option(
        "--as",
        "as_name",
        default="",
        metavar="NAME",
        help="Record the token's changes as YOU:NAME. This gives no rights.",
    )
    ttl = click.option(
        "--ttl", "ttl_s", type=Duration(), help="The token's lifetime, such as 15m.  [default: 1h]"
    )
    also_read = click.option(
        "--also-read",
        multiple=True,
        metavar="PATH",
        help="Let the token read this path too, such as the source of a fork; repeatable.",
    )
    return named(ttl(also_read(function)))


ref_option = click.option(
    "--ref",
    "refs",
    multiple=True,
    metavar="PATTERN",
    help="Let the token change only these refs, such as 'agent-7/*'; repeatable. "
    "It still reads all refs.",
)


def read_key(given: str) -> bytes:
    """Reads a public key from a file or standard input (`-`); the argument may also be the key.

    Raises:
        Failure: the file can't be read.
    """
    if given == "-":
        return sys.stdin.buffer.read(_KEY_BYTES_MAX)
    if any(mark in given for mark in ("\n", " AAAA", "-----BEGIN ")):
        return given.encode(errors="replace")
    try:
        with Path(given).expanduser().open("rb") as file:
            return file.read(_KEY_BYTES_MAX)
    except (OSError, RuntimeError) as error:  # RuntimeError: ~NAME of no user
        raise Failure(
            f"cannot read the key file: {error}; nothing was tried",
            next_step="name the file of a public key, or - for standard input",
            exit_code=EXIT_USAGE,
        ) from error
