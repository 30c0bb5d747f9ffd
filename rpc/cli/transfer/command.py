"""`quorepo transfer`: git through the gRPC API, as git's `core.sshCommand`."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from typing import Any

import click

from quorepo.rpc.cli.common.failures import EXIT_FAILED, EXIT_UNKNOWN, EXIT_USAGE, Failure
from quorepo.rpc.cli.common.options import resolve_settings

_SERVICES = {"git-upload-pack": "UploadPack", "git-receive-pack": "ReceivePack"}
_READ_BYTES = 256 * 1024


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
    """Carries git's protocol through the gRPC API, in place of ssh.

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
    import grpc

    from quorepo.rpc.cli.common.node_connection import connected
    from quorepo.rpc.cli.transfer import git_bridge
    from quorepo.storage.errors import InvalidArgument
    from quorepo.v1 import transfer_pb2_grpc

    settings = resolve_settings(dict(context.obj or {}))
    pushes = service == "git-receive-pack"
    out = sys.stdout.buffer
    with connected(settings) as client:
        stub = transfer_pb2_grpc.TransferServiceStub(client.channel)
        method: Any = getattr(stub, _SERVICES[service])

        def call(messages: Iterator[Any]) -> Iterable[Any]:
            answer: Iterable[Any] = method(messages, metadata=client.metadata)
            return answer

        try:
            if pushes:
                git_bridge.push(call, path, _read, out)
            else:
                git_bridge.fetch(call, path, version, _read, out)
        except (git_bridge.CutOff, InvalidArgument) as error:
            raise _broken(str(error), pushes) from error
        except grpc.RpcError as error:
            failure = client.failure(error)
            if pushes and not client.is_told(error):
                failure = _broken(f"{client.endpoint} broke off", pushes)
            raise failure from error


def _read() -> bytes:
    return os.read(0, _READ_BYTES)


def _parse(git_command: tuple[str, ...]) -> tuple[str, str]:
    from quorepo.rpc.common.stateful import parse_command
    from quorepo.storage.errors import InvalidArgument

    try:
        return parse_command(" ".join(git_command))
    except InvalidArgument as error:
        raise Failure(
            f"{error.message}; nothing was tried",
            next_step="use it as git's core.sshCommand: quorepo transfer --help",
            exit_code=EXIT_USAGE,
        ) from error


def _broken(reason: str, pushes: bool) -> Failure:
    if pushes:
        return Failure(
            f"{reason}; if no ref was reported, the push may have been done or may be done yet",
            next_step="push again (harmless)",
            exit_code=EXIT_UNKNOWN,
        )
    return Failure(f"{reason}; nothing was changed", next_step="fetch again", exit_code=EXIT_FAILED)
