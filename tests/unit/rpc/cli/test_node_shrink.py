"""The hook of a chart must not block an upgrade that lowers nothing."""

from __future__ import annotations

import pytest
from support.cli import runner
from support.kubernetes_api import in_a_pod

STATEFULSET = "/apis/apps/v1/namespaces/git/statefulsets/git"


@pytest.mark.parametrize(("replicas", "asks"), [(None, False), (0, False), (3, False), (4, True)])
def test_only_a_larger_statefulset_needs_the_cluster(tmp_path, monkeypatch, replicas, asks):
    shrink = ["node", "shrink", "--to=3", "--prefix=git-", "--statefulset=git", "--yes"]
    shrink += [f"--token-file={tmp_path}/no-token", f"--ca-file={tmp_path}/no-ca"]
    with in_a_pod(tmp_path / "account", monkeypatch) as api:
        run = runner(tmp_path, f"127.0.0.1:{api.server_port}")
        if replicas is not None:
            api.put(STATEFULSET, spec={"replicas": replicas})
        done = run(*shrink)
        assert (done.exit_code != 0, "no-token" in done.stderr) == (asks, asks)
        api.token = "another"
        refused = run(*shrink)
    assert refused.exit_code == 1
    assert "HTTP 401" in refused.stderr
