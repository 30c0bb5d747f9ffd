import contextlib

import pytest
from support.backup.archived_cluster import ArchivedCluster
from support.backup.archives import ArchivedGroup

from quorepo.cluster.backup.archive.archive import Archive


@pytest.fixture
def root(tmp_path):
    return tmp_path / "archive"


@pytest.fixture
def archive(root):
    return Archive.open(root.as_uri(), create=True)


@pytest.fixture
def group(archive, tmp_path):
    with ArchivedGroup(archive, tmp_path / "disk") as archived:
        yield archived


@pytest.fixture
def site(archive, root, tmp_path):
    with contextlib.closing(ArchivedCluster(archive, root, tmp_path / "disk")) as archived:
        yield archived
