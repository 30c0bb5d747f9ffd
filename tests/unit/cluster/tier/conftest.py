import pytest
from support.state.cached_replica import CachedReplica

from quorepo.cluster.tier import eviction


@pytest.fixture
async def replica(tmp_path, monkeypatch):
    monkeypatch.setattr(eviction, "_POLL_INTERVAL_S", 0.01)
    replica = CachedReplica(tmp_path)
    yield replica
    await replica.stop()
