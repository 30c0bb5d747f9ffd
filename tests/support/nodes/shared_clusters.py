"""Clusters of three nodes. A start costs seconds of CPU time, so the tests of a file share one,
and so do the files with the mark `any_cluster`.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.demo import Demo
from support.ssh import make_key


class SharedCluster:
    """Gives each test a whole cluster: that of the test before, unless that test failed."""

    def __init__(self, folders: pytest.TempPathFactory, *options: str) -> None:
        self._folders, self._options = folders, options
        self._demo: Demo | None = None
        self._failures = 0
        self.is_disturbed = False

    def get(self, failures: int) -> Demo:
        """`failures`: how many tests of this process have failed so far."""
        if failures > self._failures:
            self.close()
        self._failures = failures
        if self._demo is None:
            self._demo = Demo(self._folders.mktemp("shared") / "demo", *self._options)
            self._demo.with_lfs_over_ssh()  # without effect where the nodes have no SSH
            self._demo.start()
        elif self.is_disturbed:
            self._demo.make_whole()
        self.is_disturbed = False
        return self._demo

    def close(self) -> None:
        demo, self._demo = self._demo, None
        if demo is not None:
            demo.stop()


_of_several_files = pytest.StashKey[SharedCluster]()


def ssh_key(folders: pytest.TempPathFactory) -> Path:
    """Returns the private key of an admin on the cluster of the mark `any_cluster`."""
    return folders.getbasetemp() / "shared-key"


@pytest.fixture(scope="module")
def shared_cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[SharedCluster]:
    """A file without the mark may have `CLUSTER_SETTINGS`, a tuple of `section.key=value`."""
    if request.node.get_closest_marker("any_cluster"):
        stash = request.config.stash
        if _of_several_files not in stash:
            make_key(key := ssh_key(tmp_path_factory))
            stash[_of_several_files] = SharedCluster(tmp_path_factory, f"--ssh-key={key}.pub")
            request.config.add_cleanup(stash[_of_several_files].close)  # for a run that ends early
        yield stash[_of_several_files]
        return
    settings = getattr(request.module, "CLUSTER_SETTINGS", ())
    shared = SharedCluster(tmp_path_factory, *(f"--set={setting}" for setting in settings))
    yield shared
    shared.close()


def stop_if_unused(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """An idle cluster takes an eighth of a core, so it ends with the last file that shares it."""
    is_needed = nextitem is not None and nextitem.get_closest_marker("any_cluster")
    if not is_needed and (shared := item.config.stash.get(_of_several_files, None)):
        shared.close()
