"""Lets these tests share a cluster with those of `system/`."""

from support.nodes import shared_clusters

shared_cluster = shared_clusters.shared_cluster
pytest_runtest_teardown = shared_clusters.stop_if_unused
