"""`quorepo node hold`: keeps a node from starting, where nobody can stop a single node."""

from __future__ import annotations

import signal
import sys
import time
from pathlib import Path

import click

from quorepo.rpc.cli.common.failures import EXIT_INTERRUPTED, Failure
from quorepo.rpc.cli.common.output import note

_POLL_INTERVAL_S = 1.0


@click.command("hold")
@click.argument("file", type=click.Path(path_type=Path))
def hold(file: Path) -> None:
    """Keeps a node from starting while FILE exists. Run it before `quorepo serve`.

    The Helm chart runs it as an init container, so that another pod can use the node's volume for a
    restore, a recovery or an export. The exit code is 0 only if FILE does not exist.

    \b
    Example:
      quorepo node hold /etc/quorepo-hold/n1 && quorepo serve
    """
    # Process 1 of a container gets no signal for which it has no handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(EXIT_INTERRUPTED))
    if _exists(file):
        note(f"this node is held: it starts when {file} is gone")
    while _exists(file):
        time.sleep(_POLL_INTERVAL_S)


def _exists(file: Path) -> bool:
    try:
        file.stat()
    except FileNotFoundError:
        return False
    except OSError as error:
        raise Failure(f"cannot tell whether this node is held: {error}") from error
    return True
