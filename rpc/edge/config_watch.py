"""Reloads `[git.fsck]` when the configuration file of a running node changes.

Owns noticing the change, and reporting what needs a restart. An invalid file is reported once, and
the previous settings stay.

Everything else stays as it was at the start, because parts of it are remembered in many places:
half of a change would be in force.
"""

import logging
from collections.abc import Iterator
from pathlib import Path

from pydantic import BaseModel

from quorepo.rpc.config.git_settings import GitSection
from quorepo.rpc.config.node_config import NodeConfig, load_config
from quorepo.rpc.config.shared_keys import value_digest
from quorepo.rpc.edge.background import BackgroundJob
from quorepo.rpc.edge.metrics import EdgeMetrics
from quorepo.storage.disk.changed_files import CHECK_INTERVAL_S, file_stamps
from quorepo.storage.errors import ConfigError
from quorepo.storage.processes.external_calls import ExternalCall, read_external
from quorepo.storage.processes.logs import fields
from quorepo.storage.verify.fsck_policy import FsckPolicy

log = logging.getLogger(__name__)

_TAKEN = "git.fsck"


class FsckRules:
    """The current `[git.fsck]` settings, which say how strictly pushed objects are checked."""

    def __init__(self, git: GitSection) -> None:
        self._git = git
        self.digest = value_digest(git.fsck)

    def policy(self, path: str) -> FsckPolicy:
        """Returns how strictly the new objects of a repository are checked."""
        return self._git.fsck_policy(path)

    def take(self, git: GitSection) -> bool:
        """Replaces the fsck settings with those of a reloaded `[git]` section of the configuration.
        Returns whether the rules changed.
        """
        before, self._git = self._git, git
        self.digest = value_digest(git.fsck)
        return before.fsck != git.fsck


class ConfigWatch:
    """Polls the configuration file, reloads `[git.fsck]`, and lists the keys that need a restart.

    `check` runs `refresh` in a thread.
    """

    def __init__(
        self, fsck: FsckRules, metrics: EdgeMetrics, started: NodeConfig, path: Path
    ) -> None:
        """`path`: the file that `started` was read from."""
        self._fsck = fsck
        self._metrics = metrics
        self._started = started
        self._path = path
        # The file's state at its first reading is unknown, so the first check reads it again.
        self._stamps: tuple[object, ...] = ()
        self._problem = ""
        self.needs_restart: list[str] = []  # the keys that differ in the last valid file
        self.check = ExternalCall("the configuration file", self.refresh)

    def job(self) -> BackgroundJob:
        """Returns the job that checks the configuration file for changes."""
        return BackgroundJob(
            "configuration", self.check.run, CHECK_INTERVAL_S, starts_immediately=True
        )

    def refresh(self) -> None:
        """Checks the file once, and reloads it if it has changed. Blocks."""
        stamps = file_stamps([self._path])
        if stamps == self._stamps:
            if self._problem:  # counted at each check: the alert lasts as long as the mistake
                self._metrics.config_reloads.labels("failed").inc()
            return
        self._reload()
        self._stamps = stamps  # from before the read, so that a change meanwhile is read again

    def _reload(self) -> None:
        metrics = self._metrics
        try:
            config = read_external(self._path, lambda: load_config(self._path))
        except ConfigError as error:
            metrics.config_reloads.labels("failed").inc()
            if str(error) != self._problem:
                self._problem = str(error)
                log.error(
                    "the changed configuration file is not usable, the previous settings stay; the "
                    "node would not start with it",
                    extra=fields(error=str(error)),
                )
            return
        was_wrong, self._problem = bool(self._problem), ""
        takes = self._fsck.take(config.git)
        needs_restart = [key for key in _differences(self._started, config) if key != _TAKEN]
        if not (takes or was_wrong or needs_restart != self.needs_restart):
            return
        self.needs_restart = needs_restart
        metrics.config_reloads.labels("ok").inc()
        log.info(
            "configuration file changed",
            extra=fields(taken=_TAKEN if takes else "", needs_restart=", ".join(needs_restart)),
        )


def _differences(before: BaseModel, after: BaseModel, prefix: str = "") -> Iterator[str]:
    """The dotted keys whose values are not the same. No values: some are secret."""
    for name in type(before).model_fields:
        old, new = getattr(before, name), getattr(after, name)
        if isinstance(old, BaseModel) and isinstance(new, BaseModel):
            yield from _differences(old, new, f"{prefix}{name}.")
        elif old != new:
            yield f"{prefix}{name}"
