"""How `quorepo backup` and `quorepo restore` find the archive: --from, --config, or the cluster."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

from quorepo.rpc.cli.backup.archive_options import ArchiveOptions, archive_failures, archive_options
from quorepo.rpc.cli.common.api import api_client
from quorepo.rpc.cli.common.failures import Failure
from quorepo.rpc.cli.common.shared_options import Settings, common_options, config_option

_WITHOUT_CLUSTER = "or name the archive with --from URL"


def backup_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """The function gets `settings`, and a `source` that has a URL."""

    @archive_options
    @config_option(required=False)
    @common_options
    @functools.wraps(function)
    def wrapper(source: ArchiveOptions, config: str | None, settings: Settings, **rest: Any) -> Any:
        return function(source=located(source, config, settings), settings=settings, **rest)

    return wrapper


def located(source: ArchiveOptions, config: str | None, settings: Settings) -> ArchiveOptions:
    """Without --from, the URL and the key of --config, or else of the cluster."""
    if source.url:
        return source
    url, key_file = _of_config(config) if config else _of_cluster(settings)
    return dataclasses.replace(source, url=url, key_file=source.key_file or key_file)


def _of_config(path: str) -> tuple[str, Path | None]:
    from quorepo.rpc.config.node_config import load_config

    with archive_failures():
        backup = load_config(Path(path)).backup
    if not backup.url:
        raise Failure(f"{path} has no backup.url", next_step=f"set it, {_WITHOUT_CLUSTER}")
    return backup.url, backup.key_file


def _of_cluster(settings: Settings) -> tuple[str, Path | None]:
    try:
        with api_client(settings) as client:
            status = client.backup.status()
    except Failure as failure:
        failure.next_step = f"{failure.next_step or 'try again'}; {_WITHOUT_CLUSTER}"
        raise
    if not status.enabled:
        raise Failure("the cluster has no backup", next_step=f"set backup.url, {_WITHOUT_CLUSTER}")
    if not status.url:
        raise Failure(
            "the node did not tell its backup.url",
            next_step=f"use an admin's token, {_WITHOUT_CLUSTER}",
        )
    return status.url, Path(status.key_file) if status.key_file else None
