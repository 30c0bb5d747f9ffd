"""`quorepo transfer`: tunnels git's protocol through the gRPC API, as git's `core.sshCommand`.

Turns git's stateful protocol on two pipes into calls. It finds where each request ends, because git
waits for the response there. Fetches speak protocol 2 only, whose requests are independent; a push
is one request.
"""

import os
import sys
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.common.client import api_client
from quorepo.rpc.cli.common.failures import (
    EXIT_FAILED,
    EXIT_UNAVAILABLE,
    EXIT_UNKNOWN,
    EXIT_USAGE,
    Failure,
)
from quorepo.rpc.cli.common.options import resolve_settings
from quorepo.rpc.common.git_over_ssh import RequestSplitter, parse_command, read_commands
from quorepo.storage.errors import InvalidArgument
from quorepo.storage.git.protocol.pktline import FLUSH

if TYPE_CHECKING:
    from quorepo import Client

_YEAR_S = 365 * 86400.0  # git sets no limit to a transfer
_READ_BYTES = 256 * 1024
_REQUEST_BYTES_MAX = 64 * 1024 * 1024  # of commands and haves; git's own are far below


@click.command("transfer")
@click.option(
    "-G", "probe", is_flag=True, help="Tell git that this command takes OpenSSH's options."
)
@click.option("-o", "ssh_options", multiple=True, metavar="OPTION", help="Ignored.")
@click.option("-p", "port", metavar="PORT", help="Ignored.")
@click.option("-4", "-6", "family", is_flag=True, help="Ignored.")
@click.argument("host")
@click.argument("git_command", nargs=-1)
@click.pass_context
def command(
    context: click.Context,
    /,
    probe: bool,
    host: str,
    git_command: tuple[str, ...],
    **_unused: object,
) -> None:
    """Tunnels the git protocol through the gRPC API, instead of ssh.

    As for every command, the nodes and the token come from options (before `transfer`), the
    environment or the context. HOST is ignored, so that no URL can send the token elsewhere.
    Fetches need protocol 2, git's default.

    \b
    Example:
      git -c core.sshCommand='quorepo transfer' clone cluster:team/app
    """
    if probe:
        return
    service, path = _parse(git_command)
    version = os.environ.get("GIT_PROTOCOL", "")
    if service == "git-upload-pack" and "version=2" not in version.split(":"):
        raise Failure(
            "fetches through the API need git's protocol version 2; nothing was tried",
            next_step="git config protocol.version 2; git config ssh.variant ssh",
            exit_code=EXIT_USAGE,
        )
    from quorepo import errors

    settings = resolve_settings(dict(context.obj or {}))
    pushes = service == "git-receive-pack"
    # A drained node serves fetches, and the refs and the pack should come from the same node.
    with api_client(settings, one_node=True) as client:
        try:
            if pushes:
                _push(client, path)
            else:
                _fetch(client, path, version)
        except (_TruncatedRequest, InvalidArgument, errors.CutStream) as error:
            raise _broken(str(error), pushes) from error
        except errors.OutcomeUnknown as error:
            raise _broken(str(error.__cause__ or error), pushes) from error
        except errors.ApiError as error:
            if error.reason == "TRANSPORT":
                raise _broken(str(error), pushes, EXIT_UNAVAILABLE) from error
            raise


def _fetch(client: Client, repository: str, version: str) -> None:
    """Serves a fetch until git ends it."""
    git, transfers = _Input(), client.transfers
    _write([transfers.upload_pack_refs(repository, git_protocol=version)])
    while request := git.section():
        if request != FLUSH:  # git ends with one
            body = iter([request])  # sent once: retries would continue for the whole timeout
            _write(transfers.upload_pack(repository, body, git_protocol=version, timeout_s=_YEAR_S))


def _push(client: Client, repository: str) -> None:
    git, transfers = _Input(), client.transfers
    _write([transfers.receive_pack_refs(repository)])
    commands = git.section()
    if commands not in (b"", FLUSH):
        _write(transfers.receive_pack(repository, _push_body(git, commands), timeout_s=_YEAR_S))


def _write(chunks: Iterable[bytes]) -> None:
    for chunk in chunks:
        sys.stdout.buffer.write(chunk)
        sys.stdout.buffer.flush()


def _read() -> bytes:
    return os.read(0, _READ_BYTES)


def _parse(git_command: tuple[str, ...]) -> tuple[str, str]:
    try:
        return parse_command(" ".join(git_command))
    except InvalidArgument as error:
        raise Failure(
            f"{error.message}; nothing was tried",
            next_step="use it as git's core.sshCommand: quorepo transfer --help",
            exit_code=EXIT_USAGE,
        ) from error


def _broken(reason: str, pushes: bool, fetch_code: int = EXIT_FAILED) -> Failure:
    if pushes:
        return Failure(
            f"{reason}; if no ref was reported, the push may have been done or may be done yet",
            next_step="push again (harmless)",
            exit_code=EXIT_UNKNOWN,
        )
    return Failure(reason, unchanged=True, next_step="fetch again", exit_code=fetch_code)


class _TruncatedRequest(Exception):
    """Raised when the input from git ends in the middle of a request."""


class _Input:
    """Reads the input from git: first pkt-lines, and then raw bytes."""

    def __init__(self) -> None:
        self._splitter = RequestSplitter(_REQUEST_BYTES_MAX)

    def section(self) -> bytes:
        """Reads pkt-lines up to and including a flush; returns b"" at the end of the input.

        Raises:
            _TruncatedRequest: the input ends in between.
            InvalidArgument: it is too long, or no pkt-line.
        """
        while (section := self._splitter.take()) is None:
            if not (piece := _read()):
                if self._splitter.has_partial_request:
                    raise _TruncatedRequest("git disconnected in the middle of a request")
                return b""
            self._splitter.feed(piece)
        return section

    def rest(self) -> Iterator[bytes]:
        """Everything up to the end of the input."""
        piece = self._splitter.take_rest()
        while piece or (piece := _read()):
            yield piece
            piece = b""


def _push_body(git: _Input, commands: bytes) -> Iterator[bytes]:
    yield commands
    announced = read_commands(commands)
    if announced.has_options:
        yield git.section()
    if announced.creates:
        yield from git.rest()
