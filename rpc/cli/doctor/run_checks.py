"""Runs the doctor's checks in order. A failing check does not stop the others."""

import itertools
import shlex
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path

from quorepo.rpc.cli.doctor import disk_checks, network_checks, secret_checks
from quorepo.rpc.cli.doctor.archive_checks import check_archive, check_tier
from quorepo.rpc.cli.doctor.findings import CHECKS, Finding, Machine
from quorepo.rpc.cli.doctor.library_checks import check_libraries
from quorepo.rpc.cli.doctor.load_checks import check_edge_load
from quorepo.rpc.config.node_config import load_config
from quorepo.rpc.edge.access.users_file import load_tokens
from quorepo.storage.errors import ConfigError, FatalError, QuorepoError

_OF_CONNECTIONS = (10, 11, 12, 13, 14)


def examine(config_file: Path, *, token: str = "", timeout_s: float = 3.0) -> Iterator[Finding]:
    """Runs all checks of `quorepo doctor` on the node of `config_file`, and yields the findings.

    The checks run in the order of their numbers. Changes nothing.

    Args:
        token: for asking the other nodes; empty: one of the node's own, where it can be read.
        timeout_s: how long to wait for each other node.
    """
    try:
        config = load_config(config_file)
    except ConfigError as error:
        validate = f"quorepo config validate --config {shlex.quote(str(config_file))}"
        step = error.next_step or validate
        yield Finding(1, "error", str(error), step)
        for number in CHECKS:
            if number > 1:
                yield Finding(number, "skipped", "needs a configuration", "see check 1")
        return
    yield Finding(1, "ok", f"{config_file}: node {config.node.name}")
    machine = Machine(
        config,
        config_file,
        disk_checks.core_process(config.node.data_dir),
        token or _own_token(config.auth.tokens_file),
        timeout_s,
    )
    others = network_checks.other_nodes(machine)
    checks: dict[int, Callable[[], Iterator[Finding]]] = {
        2: lambda: disk_checks.check_data_directory(machine),
        3: lambda: disk_checks.check_sync_latency(machine),
        4: lambda: disk_checks.check_free_space(machine),
        5: lambda: disk_checks.check_open_files(machine),
        6: lambda: secret_checks.check_secret_files(machine),
        7: lambda: secret_checks.check_peer_certificate(machine),
        8: lambda: secret_checks.check_listener_certificates(machine),
        9: lambda: network_checks.check_versions(machine, others),
        10: lambda: network_checks.check_addresses(machine),
        11: lambda: network_checks.check_peers(machine, others),
        12: lambda: network_checks.check_inbound_links(machine, others),
        13: lambda: network_checks.check_clocks(machine, others),
        14: lambda: network_checks.check_cluster(machine),
        15: lambda: itertools.chain(disk_checks.check_machine(machine), check_libraries()),
        16: lambda: check_archive(machine),
        17: lambda: check_tier(machine),
        18: lambda: check_edge_load(machine),
    }
    # While cores keep exiting, ports and firewalls would seem to be at fault.
    failure = disk_checks.core_failure(config.node.data_dir)
    misleading = _OF_CONNECTIONS if failure and (failure.index or not machine.running) else ()

    for number, check in checks.items():
        if number in misleading:
            yield Finding(number, "skipped", "the core has failed; see check 2")
            continue
        try:
            yield from check()
        except (OSError, FatalError, QuorepoError, sqlite3.Error) as error:
            yield Finding(
                number,
                "error",
                f"the check itself failed: {error}",
                "run doctor as the user that runs the node",
            )


def _own_token(path: Path) -> str:
    """A token from the node's own file; empty if the file has only digests."""
    try:
        return next((t for t in load_tokens(path).values() if isinstance(t, str)), "")
    except ConfigError:
        return ""
