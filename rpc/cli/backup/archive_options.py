"""The options that locate a backup archive, and helpers that open it and report its errors."""

import contextlib
import dataclasses
import functools
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from quorepo.cluster.backup.archive.faults import ArchiveRefused
from quorepo.rpc.cli.common.client import api_client, split_message
from quorepo.rpc.cli.common.failures import (
    EXIT_FAILED,
    EXIT_UNAVAILABLE,
    EXIT_UNKNOWN,
    EXIT_USAGE,
    Failure,
)
from quorepo.rpc.cli.common.options import Settings, common_options, config_option
from quorepo.rpc.cli.common.scratch import scratch_folder
from quorepo.storage.errors import ConfigError, InvalidArgument, QuorepoError, Unavailable

if TYPE_CHECKING:
    from quorepo.cluster.backup.archive.archive import Archive

_WITHOUT_CLUSTER = "or name the archive with --from URL"


@dataclasses.dataclass(frozen=True, slots=True)
class ArchiveOptions:
    """The options that locate and open a backup archive: `--from`, `--key-file`, `--scratch`."""

    url: str  # empty: not given
    key_file: Path | None = None
    scratch_parent: Path | None = None

    @contextlib.contextmanager
    def opened(self) -> Iterator[Archive]:
        """Opens the backup archive for the `with` body.

        Errors within the block become a Failure.
        """
        from quorepo.cluster.backup.archive.archive import Archive

        with archive_failures():
            try:
                archive = Archive.open(self.url, self.key_file)
            except (ConfigError, InvalidArgument) as error:
                raise _failure(error, EXIT_USAGE) from error
            yield archive

    def scratch(self) -> contextlib.AbstractContextManager[Path]:
        """Provides a private temporary folder, which is removed when the block ends."""
        return scratch_folder(self.scratch_parent or Path(tempfile.gettempdir()))


def is_temporary_error(error: Exception) -> bool:
    """Returns whether an archive's error is temporary, so that a later retry may succeed."""
    return isinstance(error, Unavailable) and not isinstance(error, ArchiveRefused)


@contextlib.contextmanager
def archive_failures() -> Iterator[None]:
    """Turns the errors of an archive and of the local disk into a Failure."""
    import sqlite3

    try:
        yield
    except QuorepoError as error:
        raise _failure(
            error, EXIT_UNAVAILABLE if is_temporary_error(error) else EXIT_FAILED
        ) from error
    except BrokenPipeError:
        raise
    except (OSError, sqlite3.OperationalError) as error:
        raise Failure(
            f"cannot use the local disk: {error}",
            next_step="free disk space, or choose another folder with --scratch",
        ) from error


@contextlib.contextmanager
def reporting_incomplete(work: str, again: str = "repeat the command") -> Iterator[None]:
    """Rewords an error in the `with` body to say that `work` is incomplete, instead of "nothing was
    changed".
    """
    try:
        with archive_failures():
            yield
    except Failure as failure:
        refusal = failure.__cause__
        remedy = refusal.next_step if isinstance(refusal, ArchiveRefused) else "fix the cause"
        raise Failure(
            f"{work} is not complete: {failure.cause}",
            next_step=f"{remedy}, and {again} (harmless)",
            exit_code=EXIT_UNKNOWN,
        ) from failure


def _failure(error: QuorepoError, exit_code: int) -> Failure:
    cause, conclusion = split_message(error)
    return Failure(cause, conclusion=conclusion, next_step=error.next_step, exit_code=exit_code)


def as_url(text: str) -> str:
    """Converts a folder's path to a file URL; returns a URL unchanged."""
    is_folder = text and (":/" not in text or Path(text).drive)
    return Path(text).expanduser().resolve().as_uri() if is_folder else text


def archive_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Adds `--from`, `--key-file` and `--scratch`; the command gets `source: ArchiveOptions`."""

    @click.option(
        "--from",
        "url",
        metavar="URL",
        default="",
        help="The archive: the cluster's backup.url, or a folder. The store's credentials come "
        "from the environment.",
    )
    @click.option(
        "--key-file",
        type=click.Path(dir_okay=False, path_type=Path),
        help="The key of an encrypted archive: a copy of backup.key_file.",
    )
    @click.option(
        "--scratch",
        type=click.Path(exists=True, file_okay=False, writable=True, path_type=Path),
        help="Folder for temporary files.  [default: TMPDIR]",
    )
    @functools.wraps(function)
    def wrapper(
        *args: Any, url: str, key_file: Path | None, scratch: Path | None, **kwargs: Any
    ) -> Any:
        return function(*args, source=ArchiveOptions(as_url(url), key_file, scratch), **kwargs)

    return wrapper


def backup_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Adds the options for the backup archive and for the API client to a click command.

    The command gets `settings`, and `source: ArchiveOptions` with the URL filled in.
    """

    @archive_options
    @config_option(required=False)
    @common_options
    @functools.wraps(function)
    def wrapper(source: ArchiveOptions, config: str | None, settings: Settings, **rest: Any) -> Any:
        return function(source=with_location(source, config, settings), settings=settings, **rest)

    return wrapper


def with_location(source: ArchiveOptions, config: str | None, settings: Settings) -> ArchiveOptions:
    """Returns `source` with the backup archive's URL and key file filled in, if it has no URL.

    Without --from, the URL and the key come from --config, or else from the cluster.
    """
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
            "the node did not report its backup.url",
            next_step=f"use an admin's token, {_WITHOUT_CLUSTER}",
        )
    return status.url, Path(status.key_file) if status.key_file else None
