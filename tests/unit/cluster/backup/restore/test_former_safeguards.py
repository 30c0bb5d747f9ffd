"""A new cluster's settings for hidden refs and retention are compared with the old cluster's."""

import math

import pytest

from quorepo.cluster.backup.restore.former_safeguards import laxer_settings
from quorepo.internal.v1.archive_pb2 import Safeguards


@pytest.mark.parametrize(
    ("lax", "strict", "needed"),
    [
        ({}, {"never_sweeps": True}, {"storage.sweep": False}),
        ({}, {"never_prunes": True}, {"storage.prune": False}),
        (
            {"history_retention_s": 5},
            {"history_retention_s": 9},
            {"storage.history_retention_s": 9},
        ),
        (
            {"history_retention_s": 5},
            {"history_retention_s": math.inf},
            {"storage.history_retention_s": 0},
        ),
        (
            {"hidden_refs": ["refs/a/b"]},
            {"hidden_refs": ["refs/a"]},
            {"git.hidden_refs": ("refs/a/b", "refs/a")},
        ),
    ],
)
def test_only_settings_laxer_than_the_former_clusters_are_listed_with_required_values(
    lax, strict, needed
):
    assert laxer_settings(Safeguards(**lax), [Safeguards(**strict)]) == needed
    assert laxer_settings(Safeguards(**strict), [Safeguards(**lax)]) == {}
