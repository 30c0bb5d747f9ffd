"""The client of the API as commands use it, and what its errors mean for a command line."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

from quorepo.rpc.cli.common.failures import (
    EXIT_FAILED,
    EXIT_UNAVAILABLE,
    EXIT_UNKNOWN,
    EXIT_USAGE,
    CallFailure,
    Failure,
    listing_command,
)
from quorepo.rpc.cli.common.options import Settings

if TYPE_CHECKING:
    from quorepo import Client


@contextlib.contextmanager
def api_client(settings: Settings) -> Iterator[Client]:
    """A client of the endpoints of the settings.

    Raises:
        Failure: in place of an error of the client.
    """
    from quorepo import Client, errors

    token = settings.token()
    try:
        with Client(
            settings.endpoints,
            token=token,
            ca_file=settings.ca_file,
            timeout_s=settings.timeout_s,
            attempt_timeout_s=settings.timeout_s,
        ) as client:
            yield client
    except errors.ApiError as error:
        raise _failure(error) from error


def _failure(error: Exception) -> Failure:
    from quorepo import errors

    assert isinstance(error, errors.ApiError)
    message, next_step = str(error), error.next_step
    if next_step:
        message = message.removesuffix(f"; {next_step}")
    if isinstance(error, errors.OutcomeUnknown):
        return Failure(
            message,
            next_step=f"repeat the same command with --request-id {error.request_id} (harmless)",
            exit_code=EXIT_UNKNOWN,
        )
    if error.conclusion == "applied":
        return Failure(message, next_step=next_step)
    if not error.was_sent:
        return CallFailure(message, next_step=next_step, exit_code=EXIT_USAGE)
    if isinstance(error, errors.Unavailable):
        step = next_step or "try another node with --endpoint HOST:PORT, or look at the nodes' logs"
        return CallFailure(message, next_step=step, exit_code=EXIT_UNAVAILABLE)
    if isinstance(error, errors.Unauthenticated):
        next_step = "export QUOREPO_TOKEN=… or pass --token-file FILE with a token of the node"
    if isinstance(error, errors.NotFound):
        next_step = next_step or listing_command(error.metadata, message)
    return CallFailure(message, next_step=next_step, exit_code=EXIT_FAILED)
