"""Automatic maintenance with a tier. The tests run each search themselves."""

import asyncio

import pytest
from support.grpc_api import serving_api
from support.maintenance import packs_of, push_many
from support.waiting import eventually

from quorepo.internal.v1 import log_pb2
from quorepo.rpc.edge.maintenance import derivation
from quorepo.storage.disk.layout import CHANGES_KIND


@pytest.fixture
def api(tmp_path):
    storage = {"packs_max": 3, "prune_interval_s": 0.001, "prune_grace_s": 0.0}
    with serving_api(tmp_path / "data", storage=storage) as api:
        api.under_test.edge.replica.loads.is_on = True
        yield api


def evict(server, path):
    server.settle()
    repository_id = server.do(server.edge.replica.reads.path_row(path)).repository_id
    server.do(server.edge.replica.reads.evict(1, repository_id, 10.0))
    server.core.tier.requests.clear()
    return repository_id


def search(server):
    server.edge.maintenance.consolidation._turns_since_s = 1.0  # every prune is due
    server.do(server.edge.maintenance.consolidation._search())


def test_maintenance_loads_an_evicted_repository_only_if_it_has_too_many_packs(api, work):
    server = api.under_test
    for path, pushes in (("cold", 2), ("crowded", 4), ("warm", 4)):
        push_many(api, work, path, pushes)
    evict(server, "cold")
    crowded = evict(server, "crowded")
    for group, repository_id in list(server.edge.replica.loads._leases):
        server.edge.replica.loads.expire_pin(group, repository_id)
    search(server)
    assert {request.repository_id for request in server.core.tier.requests} == {crowded}
    assert max(len(packs_of(server, path)) for path in ("crowded", "warm")) <= 3
    assert (
        'runs_total{kind="prune",result="nothing"} 1.0' in server.edge.base.metrics.text().decode()
    )


def test_pack_merge_waits_for_space_in_the_tier_backlog(api, work):
    server, edge = api.under_test, api.under_test.edge
    command = edge.base.origins.new("admin").command()
    command.enable_tier.CopyFrom(log_pb2.EnableTier(tier_id=b"t" * 16))
    server.do(server.core.propose(1, command, 10.0))
    push_many(api, work, "r", 4)
    for limit, is_merged in ((6000, False), (10**6, True)):
        edge.maintenance.pack_switch.tier = edge.maintenance.pack_switch.tier.model_copy(
            update={"backlog_bytes_max": limit}
        )
        search(server)
        assert (len(packs_of(server)) < 4) == is_merged


def test_derived_files_are_built_after_loading_packs_but_not_for_a_ref_listing(
    api, work, monkeypatch
):
    monkeypatch.setattr(derivation, "CHANGES_OBJECTS_MIN", 1)
    server, edge = api.under_test, api.under_test.edge
    push_many(api, work, "r", 1)
    folder = server.core.tier.layout.repository(evict(server, "r"))

    async def list_then_load():
        view = await edge.replica.reads.open("r")
        edge.maintenance.derivation.check(view)
        await asyncio.sleep(0)
        assert not edge.maintenance.derivation._seen
        await edge.replica.loads.need(view.describe())

    with server.running(edge.maintenance.derivation.job()):
        server.do(list_then_load())
        eventually(lambda: list(folder.rglob(f"*.{CHANGES_KIND}")))
