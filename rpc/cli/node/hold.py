"""`quorepo node hold`: keeps a node from starting, on platforms that cannot stop a single node."""

import signal
import sys
import time
from pathlib import Path

import click

from quorepo.rpc.cli.common.failures import EXIT_INTERRUPTED, Failure
from quorepo.rpc.cli.common.output import note, warn
from quorepo.rpc.common import kubernetes
from quorepo.storage.disk.presence import exists
from quorepo.storage.errors import Unavailable

_POLL_INTERVAL_S = 1.0
_SYNC_OPTIONS = "argocd.argoproj.io/sync-options"
_KEEP = ("Prune=false", "Delete=false")
_ATTEMPTS_MAX = 5  # Kubernetes' controllers write a new claim too


@click.command("hold")
@click.argument("file", type=click.Path(path_type=Path))
# The chart sets the variable, because an older image would refuse the option.
@click.option(
    "--keep-claim",
    metavar="NAME",
    envvar="QUOREPO_KEEP_CLAIM",
    show_envvar=True,
    help="First annotate this claim of the pod's namespace, so that Argo CD never deletes it.",
)
def hold(file: Path, keep_claim: str | None) -> None:
    """Keeps a node from starting while FILE exists. Run it before `quorepo serve`.

    The Helm chart runs it as an init container, so that another pod can use the node's volume for a
    restore, a recovery or an export. The exit code is 0 only if FILE does not exist.

    \b
    Example:
      quorepo node hold /etc/quorepo-hold/n1 && quorepo serve
    """
    # Process 1 of a container gets no signal for which it has no handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(EXIT_INTERRUPTED))
    if keep_claim:
        try:
            _keep(keep_claim)
        except Unavailable as error:  # a node must be able to restart without the API server
            warn(f"Argo CD may delete the claim {keep_claim}: {error.message}")

    if _is_held(file):
        note(f"this node is held: it starts when {file} is gone")
    while _is_held(file):
        time.sleep(_POLL_INTERVAL_S)


def _keep(name: str) -> None:
    """Annotates a PersistentVolumeClaim with the sync options that keep Argo CD from deleting it.

    Raises Unavailable.
    """
    for _ in range(_ATTEMPTS_MAX):
        claim = kubernetes.get("persistentvolumeclaims", name)
        if claim is None:
            raise Unavailable("it was not found")

        annotations = claim["metadata"].setdefault("annotations", {})
        options = annotations.get(_SYNC_OPTIONS, "").replace(",", " ").split()
        missing = [option for option in _KEEP if option not in options]
        annotations[_SYNC_OPTIONS] = ",".join(options + missing)
        if not missing or kubernetes.update("persistentvolumeclaims", claim):
            return
    raise Unavailable("it kept changing")


def _is_held(file: Path) -> bool:
    try:
        return exists(file)
    except OSError as error:
        raise Failure(f"cannot tell whether this node is held: {error}") from error
