"""`quorepo serve`: one node in the foreground, as systemd, a container or the demo runs it.

The order of the start: configuration, recorded disk error, machine, data directory, pid file,
runtime folder, supervisor.
"""

import asyncio
import contextlib
import logging
import os
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from quorepo.rpc.node.memory_guard import guard_memory
from quorepo.rpc.node.pid_file import AlreadyRunning, pid_file
from quorepo.rpc.node.requirements import check_machine
from quorepo.rpc.node.runtime_dir import runtime_directory
from quorepo.rpc.node.supervisor import (
    RESTART,
    ErrorWatch,
    Supervisor,
    archiver_child,
    node_children,
)
from quorepo.storage.disk.disk_error import describe_failure, next_step, read_disk_error
from quorepo.storage.errors import FatalError
from quorepo.storage.processes.log_relay import relayed_stderr
from quorepo.storage.processes.logs import fields, print_error
from quorepo.storage.processes.machine import MemoryLimits, usable_memory_bytes
from quorepo.storage.processes.process import (
    EXIT_ALREADY_RUNNING,
    EXIT_OK,
    print_traceback,
    run_process,
    shared_file,
)
from quorepo.storage.processes.sampler import FIFO_NAME, FOLDER_VARIABLE, start_profiler_thread

if TYPE_CHECKING:
    from quorepo.cluster.peer.certificates import Credentials
    from quorepo.rpc.config.node_config import NodeConfig

log = logging.getLogger(__name__)

_WHY = {
    FatalError.EXIT_BUG: (
        "stopped because one of its processes failed at every start; the lines above say why: "
        "remove that cause, or run `quorepo doctor`"
    ),
    FatalError.EXIT_IO_ERROR: (
        "stopped because a file could not be used; no disk error was noted; the lines above say "
        "what failed: check permissions, limits and mounts (under systemd, ReadWritePaths=), "
        "then start the node again"
    ),
    FatalError.EXIT_CONFIG: (
        "stopped because the configuration is wrong or the data directory is in use, incompatible "
        "or damaged; the line above says what"
    ),
}


def serve(config_argument: str) -> int:
    """Runs the node configured by `config_argument` until it is told to stop.

    Returns:
        0 stopped as asked, 69 an address is missing, 70 a process cannot start, 74 I/O error of the
        disk, 75 already running, 78 wrong configuration.
    """
    is_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    stops_on_hangup = any(map(os.isatty, (0, 1, 2))) and not is_nohup
    with contextlib.ExitStack() as last, _early_signals(stops_on_hangup):
        try:
            return run_process(
                "quorepo serve", lambda: _serve(config_argument, stops_on_hangup, last)
            )
        except Exception as error:  # noqa: BLE001 - Python would print it after the relay has ended
            print_traceback(None, error, None)
            return 1


@contextlib.contextmanager
def _early_signals(stops_on_hangup: bool) -> Iterator[None]:
    """Handles SIGTERM and SIGHUP until the supervisor does so itself.

    The kernel keeps a signal from process 1 of a container that has no handler for it, so a node
    that waited to join had to be killed.
    """

    def end(_number: int, _frame: object) -> None:
        raise SystemExit(EXIT_OK)  # subprocess.run kills its child then

    before = signal.signal(signal.SIGTERM, end)
    hangup_before = signal.signal(signal.SIGHUP, end if stops_on_hangup else signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)
        signal.signal(signal.SIGHUP, hangup_before)


def _serve(config_argument: str, stops_on_hangup: bool, last: contextlib.ExitStack) -> int:
    """Runs the node's processes until they stop, and returns the exit code.

    The relay of stderr goes on `last`, which the caller closes after its last message.
    """
    from quorepo.rpc.config.node_config import load_config
    from quorepo.rpc.config.sections import start_logging
    from quorepo.rpc.node.disk_watch import DiskWatch
    from quorepo.rpc.node.listeners import check_listeners
    from quorepo.rpc.node.out_of_service import probe_context

    path = Path(config_argument).absolute()
    config = load_config(path)
    name = config.node.name
    _refuse_noted_disk(name, config.node.data_dir, path)
    warnings = check_machine(config.node.data_dir)
    _refuse_unusable_disk(config)

    start_logging("supervisor", name, config.log)
    last.enter_context(relayed_stderr(config.node.data_dir))
    for warning in warnings:
        log.warning(f"{warning.what}; {warning.next_step}")

    credentials = prepare(config, path)
    with contextlib.ExitStack() as stack:
        if config.node.pid_file is not None:
            try:
                stack.enter_context(pid_file(config.node.pid_file, _own_argument(config_argument)))
            except AlreadyRunning as error:
                _say(f"node {name!r} was not started: {error}")
                return EXIT_ALREADY_RUNNING

        tls = None if config.http.tls is None else probe_context(credentials)
        watch = DiskWatch(config.node.data_dir, config.listen.http, tls)
        stack.callback(watch.close)

        code = RESTART
        while code == RESTART:
            with _early_signals(stops_on_hangup):  # a supervisor leaves none of its handlers
                code = _run_children(config, path, watch, stops_on_hangup)

    if code == FatalError.EXIT_CONFIG:
        # The child may have met a port in use, or have missed an address that returns.
        check_listeners(config.listen)

    if watch.note is not None:
        unnoted = "" if watch.is_settled else "; the note is not durable, and a start may miss it"
        found = describe_failure(config.node.data_dir, watch.note)
        _say(f"node {name!r} stopped: {found}{unnoted}; {next_step(path)}")
    elif code in _WHY:
        _say(f"node {name!r}: {_WHY[code]}")
    return code


def _run_children(config: NodeConfig, path: Path, watch: ErrorWatch, stops_on_hangup: bool) -> int:
    """Runs the node's processes in a new runtime folder, and returns the supervisor's code."""
    with runtime_directory() as runtime_dir, shared_file("changes") as changes:
        fifo = runtime_dir / FIFO_NAME
        os.mkfifo(fifo, 0o600)
        os.environ[FOLDER_VARIABLE] = str(runtime_dir)  # for all processes of the node
        start_profiler_thread("supervisor")

        finish_s = config.node.stop_delay_s + config.node.stop_timeout_s
        fronts = config.workers.front_count
        children = node_children(path, runtime_dir, changes.fileno(), finish_s, fronts)
        if config.backup.url or config.tier.url:
            children += (archiver_child(path, runtime_dir),)

        supervisor = Supervisor(
            children, watch=watch, stops_on_hangup=stops_on_hangup, runtime_file=fifo
        )
        return asyncio.run(_supervise(supervisor, config))


def prepare(config: NodeConfig, path: Path) -> Credentials:
    """Checks the node's files and addresses before it starts, obtains its certificate if needed,
    and returns its TLS credentials.

    Raises ConfigError, FatalError.
    """
    from quorepo.rpc.config.node_config import load_peer_credentials
    from quorepo.rpc.edge.access.users_file import load_tokens
    from quorepo.rpc.edge.ssh.algorithms import check_algorithms
    from quorepo.rpc.edge.ssh.credentials import load_ssh_credentials
    from quorepo.rpc.edge.ssh.defaults import lost_mark_warning, record_mark
    from quorepo.rpc.node.enrol import enrol
    from quorepo.rpc.node.listeners import check_listeners

    config.backup.check_key()
    config.tier.check_key()
    if config.git.signing_key_file or config.git.other_signing_key_files:
        from quorepo.rpc.edge.access.commit_keys import RENEW_KEY, ServerKeys

        if ServerKeys(config.git).expires_s <= time.time():
            log.warning(f"the key in git.signing_key_file has expired; {RENEW_KEY}")
    check_algorithms(config.ssh)
    check_listeners(config.listen, may_be_in_use=True)  # the listeners wait for a predecessor
    enrol(config, path)
    credentials = load_peer_credentials(config)
    load_tokens(config.auth.tokens_file)
    if config.listen.ssh:
        load_ssh_credentials(config)
    record_mark(config.cluster.tls)
    if lost := lost_mark_warning(config):
        log.warning(lost)
    return credentials


async def _supervise(supervisor: Supervisor, config: NodeConfig) -> int:
    """Runs the supervisor, and under a memory limit also the guard. Returns the exit code."""
    count, worker_bytes = config.workers.count, config.limits.worker_memory_bytes_max
    memory = usable_memory_bytes()
    sizes = fields(workers=count, worker_memory_bytes_max=worker_bytes, memory_bytes=memory)
    log.info("node is starting", extra=sizes)
    if worker_bytes > memory:
        log.warning(
            "limits.worker_memory_bytes_max exceeds the node's memory, so a large push can end "
            "the node; remove the setting unless the node has swap",
            extra=sizes,
        )
    if not (limits := MemoryLimits(worker_bytes)):
        return await supervisor.run()
    async with asyncio.TaskGroup() as tasks:
        guard = tasks.create_task(guard_memory(limits, count))
        code = await supervisor.run()
        guard.cancel()
    return code


def _refuse_noted_disk(name: str, data_dir: Path, config: Path) -> None:
    """Raises FatalError if the data directory has a recorded disk error, or cannot be checked."""
    try:
        if (note := read_disk_error(data_dir)) is None:
            return
        why = f"{describe_failure(data_dir, note)}; {next_step(config)}"
    except OSError as error:
        why = f"{error}; check the permissions of the data directory, and its disk"
    raise FatalError(f"node {name!r} was not started: {why}", exit_code=FatalError.EXIT_IO_ERROR)


def _refuse_unusable_disk(config: NodeConfig) -> None:
    """Raises ConfigError or FatalError before any process has written to the data directory."""
    from quorepo.cluster.disk.usable_disk import refuse_unusable_disk
    from quorepo.rpc.node.core_main import holds_level
    from quorepo.rpc.node.stored_identity import refuse_new_host_name

    refuse_new_host_name(config)  # first, because it explains why a disk seems to be another's
    refuse_unusable_disk(config.node.data_dir, config.node.name, holds_level=holds_level())


def _own_argument(config: str) -> str:
    """The argument that identifies this process: its configuration, if that was named."""
    named = any(argument in (config, f"--config={config}") for argument in sys.argv)
    return config if named else "serve"


def _say(text: str) -> None:
    print_error(f"quorepo serve: {text}")
