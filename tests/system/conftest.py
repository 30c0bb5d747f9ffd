"""Clusters of three nodes, and what a test pushes to them."""

import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import WorkTree
from support.nodes import shared_clusters
from support.nodes.shared_clusters import SharedCluster

shared_cluster = shared_clusters.shared_cluster
pytest_runtest_teardown = shared_clusters.stop_if_unused

_numbers = itertools.count()


@pytest.fixture
def cluster(request: pytest.FixtureRequest, shared_cluster: SharedCluster) -> Demo:
    """The file's cluster, for a test that stops no node."""
    return shared_cluster.get(request.session.testsfailed)


@pytest.fixture
def reused_cluster(cluster: Demo, shared_cluster: SharedCluster) -> Demo:
    """The file's cluster, for a test that kills, restarts or wipes nodes, but keeps the members."""
    shared_cluster.is_disturbed = True
    return cluster


@pytest.fixture
def own_cluster(tmp_path: Path) -> Iterator[Demo]:
    """Three nodes of one test's own."""
    with Demo(tmp_path / "demo") as demo:
        yield demo


@pytest.fixture
def path() -> str:
    """A repository path that no other test uses."""
    return f"team/project-{next(_numbers):04}"


@pytest.fixture
def work(tmp_path: Path) -> WorkTree:
    """An empty repository to push from."""
    return WorkTree(tmp_path / "work")
