"""`quorepo cluster check`: its options, the order of its steps, and its exit code."""

import contextlib
import dataclasses
import os
import secrets
import shlex
import signal
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

import click

from quorepo.rpc.cli.common import failures
from quorepo.rpc.cli.common.client import api_client, client_options, failure_of
from quorepo.rpc.cli.common.failures import Failure
from quorepo.rpc.cli.common.options import Settings, common_options
from quorepo.rpc.cli.common.output import emit, note
from quorepo.rpc.cli.common.unit_options import Duration, Size
from quorepo.rpc.common.units import DAY_S

if TYPE_CHECKING:
    from quorepo.errors import ApiError
    from quorepo.rpc.cli.cluster.check.listeners import Listener
    from quorepo.rpc.client.cluster_types import NodeStatus

_LARGE_BYTES = 110 * 1024**2  # proxies commonly stop at 1, 10 or 100 MiB
_LARGE_BYTES_MAX = 1024**3  # it is held in memory
_CODES = {"passed": 0, "failed": failures.EXIT_FOUND, "unverified": failures.EXIT_UNAVAILABLE}


@click.command("check")
@click.option(
    "--duration",
    "duration_s",
    type=Duration(min_s=2, max_s=7 * DAY_S),
    help="Keep pushing for this long, for example while you reboot a machine.",
)
@click.option(
    "--max-outage",
    "outage_s_max",
    type=Duration(min_s=1, or_never=True),
    default="30s",
    show_default=True,
    help="Fail if the cluster or a balancer accepts no push for longer; 'never' sets no limit.",
)
@click.option(
    "--url",
    "urls",
    metavar="URL",
    multiple=True,
    help="Also check this load balancer or proxy, with a large push. It receives your token.",
)
@click.option(
    "--large-push", "large_bytes", type=Size(), help="The size of that push.  [default: 110MiB]"
)
@click.option("--ssh", is_flag=True, help="Also check SSH, with your ssh or GIT_SSH_COMMAND.")
@click.option(
    "--skip",
    type=click.Choice(["http", "grpc"]),
    multiple=True,
    help="Skip these listeners of the nodes, if you cannot reach them.",
)
@click.option(
    "--folder",
    metavar="PATH",
    default="quorepo-check",
    show_default=True,
    help="The folder for the scratch repository.",
)
@common_options
def check(
    *,
    settings: Settings,
    duration_s: float | None,
    outage_s_max: float,
    urls: tuple[str, ...],
    large_bytes: int | None,
    ssh: bool,
    skip: tuple[str, ...],
    folder: str,
) -> None:
    """Pushes through every node, and reads each push back from all nodes.

    It reports latencies, failures, the longest outage, stale reads and lost pushes. It injects no
    faults, pushes at most once a second through each listener, and writes only to a scratch
    repository, which it removes even after Ctrl-C.

    Exit codes: 0 passed, 6 failed, 3 the cluster is unavailable or the pushes could not be
    verified, 7 passed but the scratch repository may be left, 130 interrupted.

    \b
    Examples:
      quorepo cluster check
      quorepo cluster check --url https://git.example.com --ssh
      quorepo cluster check --duration 10min -o json
    """
    import asyncio

    from quorepo import Client, errors
    from quorepo.rpc.cli.cluster.check.listeners import Connector
    from quorepo.rpc.cli.cluster.check.report import make_report, print_report
    from quorepo.rpc.cli.cluster.check.scratch_repository import ScratchRepository
    from quorepo.rpc.cli.cluster.check.workload import Workload

    path = _scratch_path(folder)
    large = _large_pushes(urls, large_bytes)
    ssh_command = _ssh_command() if ssh else []
    listeners, skipped = _plan(settings, list(large), skip, ssh=ssh)

    options = client_options(settings)
    # The cleanup must work even if the operator has stopped the node that --endpoint names.
    endpoints = [*options.endpoints, *(one.address for one in listeners if one.protocol == "grpc")]
    any_node = dataclasses.replace(
        options, endpoints=tuple(dict.fromkeys(endpoints)), attempt_timeout_s=options.timeout_s / 3
    )

    with Client.with_options(any_node) as client, _deferred_signals() as is_interrupted:
        scratch = ScratchRepository(client, path)
        try:
            root = scratch.create(duration_s or 0)
            connector = Connector(options, scratch.path, ssh_command)
            run = Workload(
                connector,
                listeners,
                large,
                root,
                duration_s=duration_s,
                timeout_s=options.timeout_s,
            )
            scratch.create_branches((one.branch.ref for one in (*run.probes, *run.large)), root)

            note(f"checking with the scratch repository {scratch.path}")
            asyncio.run(run.run(is_interrupted))
            was_interrupted = is_interrupted()
            if was_interrupted:
                note("interrupted; cleaning up (interrupt again to leave the repository to expire)")

            final_refs = scratch.read_refs()
            report = make_report(run, final_refs, outage_s_max, is_interrupted=was_interrupted)
        except errors.ApiError as error:
            raise _setup_failure(error, settings, scratch.path) from error
        finally:
            is_removed = scratch.remove()

    report |= {"skipped": skipped, "repository": scratch.path, "repository_removed": is_removed}
    emit(report, settings.output, lambda: print_report(report))

    code = failures.EXIT_INTERRUPTED if was_interrupted else _CODES[report["verdict"]]
    if code == 0 and not is_removed:
        code = failures.EXIT_PARTLY
    click.get_current_context().exit(code)


def _scratch_path(folder: str) -> str:
    """Returns a random repository path in the folder. Raises BadParameter."""
    from quorepo.storage.errors import InvalidArgument
    from quorepo.storage.names import normalize_path

    try:
        return normalize_path(f"{folder.rstrip('/')}/check-{secrets.token_hex(8)}".lstrip("/"))
    except InvalidArgument as error:
        raise click.BadParameter(str(error), param_hint="--folder") from error


def _large_pushes(urls: tuple[str, ...], size_bytes: int | None) -> dict[Listener, int]:
    """Returns the size of the large push through each load balancer."""
    if size_bytes and not urls:
        raise click.UsageError("--large-push needs --url")
    if size_bytes and size_bytes > _LARGE_BYTES_MAX:
        raise click.UsageError("--large-push can be at most 1GiB")
    return {_balancer(url): size_bytes or _LARGE_BYTES for url in urls}


def _balancer(text: str) -> Listener:
    from yarl import URL

    from quorepo.rpc.cli.cluster.check.listeners import Listener, exposes_token

    try:
        url = URL(text.strip())
    except ValueError:
        url = URL()
    if url.scheme not in ("http", "https") or not url.host or url.query_string or url.fragment:
        raise click.UsageError("--url needs a base URL, such as https://git.example.com")
    if url.user or url.password:
        raise click.UsageError("--url must not contain credentials; the command's token is used")
    if exposes_token(str(url)):
        raise click.UsageError("--url needs https://, or others could read the token")
    return Listener(None, "http", str(url).rstrip("/"))


def _ssh_command() -> list[str]:
    try:
        return shlex.split(os.environ.get("GIT_SSH_COMMAND", "")) or ["ssh"]
    except ValueError as error:
        raise click.UsageError(f"GIT_SSH_COMMAND is not valid: {error}") from error


def _plan(
    settings: Settings, balancers: list[Listener], skip: tuple[str, ...], *, ssh: bool
) -> tuple[list[Listener], list[str]]:
    """Returns the listeners to check, and what is skipped. Raises Failure if there are none."""
    from quorepo.rpc.cli.cluster.check.listeners import choose_listeners

    with api_client(settings, one_node=True) as client:
        nodes = client.cluster.status().nodes
    if set(skip) != {"http", "grpc"}:
        _require_addresses(nodes)

    left_out = dict.fromkeys(skip, "excluded by --skip")
    if not any(node.ssh_address for node in nodes):
        left_out["ssh"] = "no node serves it; set listen.ssh and pass --ssh"
    elif not ssh:
        left_out["ssh"] = "it needs a user's SSH key; pass --ssh to use yours"
    listeners, skipped = choose_listeners(nodes, left_out, has_tls=bool(settings.ca_file))
    if not balancers:
        skipped.append("load balancer and large push: pass --url URL")
    if not listeners and not balancers:
        raise Failure(
            "\nskipped: ".join(["nothing to check", *skipped]), exit_code=failures.EXIT_USAGE
        )
    return list(dict.fromkeys([*listeners, *balancers])), skipped


def _require_addresses(nodes: Sequence[NodeStatus]) -> None:
    """Raises Failure for a member that has never run, which the check would silently skip."""
    members = (node for node in nodes if node.member in ("voter", "learner"))
    if absent := [node.name for node in members if not (node.http_url or node.grpc_address)]:
        raise Failure(
            f"cannot check {', '.join(absent)}: no address is known, because it has not served yet",
            unchanged=True,
            next_step="start it, and wait for it with quorepo node wait NAME",
            exit_code=failures.EXIT_UNAVAILABLE,
        )


def _setup_failure(error: ApiError, settings: Settings, path: str) -> Failure:
    from quorepo.cluster.state.levels import FINISH_UPGRADE

    failure = failure_of(error, settings)
    cause = f"cannot set up the scratch repository {path!r}: {failure.cause}"
    if failure.exit_code in (failures.EXIT_UNAVAILABLE, failures.EXIT_UNKNOWN):
        return Failure(
            cause,
            conclusion="if it is left, it expires by itself",
            next_step="quorepo cluster health",
            exit_code=failures.EXIT_UNAVAILABLE,
        )
    if failure.next_step == FINISH_UPGRADE:
        return Failure(cause, next_step="quorepo cluster health")
    return Failure(cause, next_step="pass a --folder whose grants, rules and quotas let you push")


@contextlib.contextmanager
def _deferred_signals() -> Iterator[Callable[[], bool]]:
    """Yields a function that says whether a signal asked us to stop. A second Ctrl-C aborts."""
    received: list[int] = []

    def handle(number: int, _frame: object) -> None:
        if number == signal.SIGINT and received:
            raise KeyboardInterrupt
        received.append(number)

    with contextlib.ExitStack() as stack:
        for name in ("SIGINT", "SIGTERM", "SIGHUP"):
            number = getattr(signal, name, None)  # Windows has no SIGHUP, and nohup ignores it
            if number and (name != "SIGHUP" or signal.getsignal(number) != signal.SIG_IGN):
                stack.callback(signal.signal, number, signal.signal(number, handle))
        yield lambda: bool(received)
