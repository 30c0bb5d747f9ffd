import contextlib

import pytest
from support.backup.lost_cluster import LostCluster, NewNode

from quorepo.cluster.backup.restore import installing


@pytest.fixture
def lost(tmp_path, monkeypatch):
    # A real sync would wait for the writes of all other tests.
    monkeypatch.setattr(installing, "sync_file_system", lambda _folder: None)
    with contextlib.closing(LostCluster(tmp_path)) as cluster:
        yield cluster


@pytest.fixture
def node(lost, tmp_path):
    """A node without backup.url."""
    return NewNode(tmp_path / "new", lost.root)


@pytest.fixture
def heir(lost, tmp_path):
    """A node whose backup.url is another spelling of the lost cluster's archive."""
    (tmp_path / "link").symlink_to(lost.root)
    return NewNode(tmp_path / "heir", lost.root, backup_url=(tmp_path / "link").as_uri())
