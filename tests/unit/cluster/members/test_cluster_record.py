"""Nodes with new volumes never found a second cluster: a ConfigMap remembers the first."""

import asyncio
import dataclasses
import random
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from support.kubernetes_api import Api, in_a_pod
from support.nodes.forming import ADDRESSES, Machines
from support.peer_certificates import authority
from support.waiting import PATIENCE_S, eventually

from quorepo.cluster.backup.restore.target_disk import TargetDisk
from quorepo.cluster.disk.identity import (
    NodeIdentity,
)
from quorepo.cluster.members import formation
from quorepo.cluster.members.cluster_record import FoundingRecord, refill_record_forever
from quorepo.cluster.node_phase import NodePhase
from quorepo.cluster.peer.authority import make_bootstrap_secret
from quorepo.rpc.node.kubernetes_record import KubernetesRecord
from quorepo.storage import failpoints
from quorepo.storage.disk.layout import write_durably
from quorepo.storage.errors import Unavailable

RECORD = "/api/v1/namespaces/git/configmaps/git-cluster"


@dataclasses.dataclass
class Pods:
    machines: Machines
    record: KubernetesRecord
    secret: Path

    def start(self, *names: str) -> list[asyncio.Task[NodeIdentity]]:
        options = {"record": self.record, "secret_file": self.secret}
        return [self.machines.start(name, **options) for name in names]

    async def lose_founders(self) -> None:
        for name in ADDRESSES:
            await self.machines.lose_volume(name)

    async def founders_wait(self, phase: str) -> None:
        for name in ADDRESSES:
            await self.machines.waits(name, phase)


@pytest.fixture
def api(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Api]:
    with in_a_pod(tmp_path / "account", monkeypatch) as api:
        api.put(RECORD)
        yield api


@pytest.fixture
async def pods(api: Api, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pods]:
    monkeypatch.setattr(formation, "_RECORD_INTERVAL_S", 0.05)
    write_durably(tmp_path / "secret", make_bootstrap_secret())
    (tmp_path / "ca.pem").write_text("the CA")
    machines = Machines(tmp_path, random.Random(7))
    yield Pods(machines, KubernetesRecord("git-cluster", tmp_path / "ca.pem"), tmp_path / "secret")
    for name in list(machines.running):
        await machines.stop(name)


async def test_founders_with_lost_volumes_form_no_new_cluster_while_other_members_are_down(
    pods: Pods, api: Api, caplog
) -> None:
    first, *_ = await asyncio.gather(*pods.start(*ADDRESSES, "n4", "n5"))
    filled = api.objects[RECORD]
    assert filled["immutable"]
    assert (filled["data"]["cluster-id"], filled["data"]["ca.pem"]) == (first.cluster_id, "the CA")
    await pods.machines.stop("n4")
    await pods.machines.stop("n5")
    await pods.lose_founders()
    pods.start(*ADDRESSES)
    await pods.founders_wait(NodePhase.WAITS_FOR_CLUSTER)
    assert "quorepo cluster recover" in caplog.text
    assert api.objects[RECORD] == filled
    pods.start("n4")
    pods.machines.running["n1"].remember_caller("x:1")
    await pods.machines.waits("n1", NodePhase.WAITS_FOR_REPLACE)


async def test_founder_that_crashed_after_writing_the_record_resumes_with_the_same_cluster_id(
    pods: Pods, api: Api
) -> None:
    founder, *others = pods.start(*ADDRESSES)
    with failpoints.enabled("formation.before_founding", "error"), pytest.raises(OSError):
        await founder
    recorded = api.objects[RECORD]["data"]["cluster-id"]
    identities = await asyncio.gather(*pods.start("n1"), *others)
    assert {one.cluster_id for one in identities} == {recorded}


async def test_founder_that_loses_its_volume_during_bootstrap_waits_for_a_reset_config_map(
    pods, api
) -> None:
    founder, *others = pods.start(*ADDRESSES)
    with failpoints.enabled("formation.before_founding", "error"), pytest.raises(OSError):
        await founder
    await pods.machines.lose_volume("n1")
    again = pods.start("n1")
    await pods.founders_wait(NodePhase.WAITS_FOR_CLUSTER)
    api.put(RECORD)
    assert len({one.cluster_id for one in await asyncio.gather(*again, *others)}) == 1


async def test_former_members_with_wiped_disks_do_not_bootstrap_despite_an_empty_record(
    pods, api
) -> None:
    await asyncio.gather(*pods.start(*ADDRESSES))
    for name in ADDRESSES:
        await pods.machines.stop(name)
        pods.machines.wipe(name)
    api.put(RECORD)
    pods.start(*ADDRESSES)
    await pods.founders_wait(NodePhase.WAITS_FOR_CLUSTER)


@pytest.mark.parametrize("cause", ["does not exist", "HTTP 401", "CERTIFICATE_VERIFY_FAILED"])
async def test_bootstrap_waits_until_the_cluster_config_map_is_readable(
    pods, api, tmp_path, caplog, cause
):
    ca_file = tmp_path / "account/ca.crt"
    trusted = ca_file.read_bytes()
    if cause == "does not exist":
        del api.objects[RECORD]
    elif cause == "HTTP 401":
        api.token = "second"
    else:
        ca_file.write_bytes(authority("another").certificate_pem)
    tasks = pods.start(*ADDRESSES)
    await pods.founders_wait(NodePhase.WAITS_FOR_RECORD)
    assert any(cause in str(vars(line)) for line in caplog.records)
    api.put(RECORD)
    write_durably(ca_file, trusted)
    write_durably(tmp_path / "account/token", api.token.encode())
    await asyncio.wait_for(asyncio.gather(*tasks), PATIENCE_S)


async def test_founders_with_wiped_disks_join_the_cluster_of_a_node_restored_from_backup(
    pods: Pods, api: Api, tmp_path: Path
) -> None:
    await asyncio.gather(*pods.start(*ADDRESSES))
    await pods.lose_founders()
    api.token = "nobody needs the API"
    (tmp_path / "n1/data").mkdir(parents=True)
    TargetDisk(tmp_path / "n1/data", "n1", ADDRESSES["n1"], None).bootstrap("restored")
    identities = await asyncio.wait_for(asyncio.gather(*pods.start(*ADDRESSES)), PATIENCE_S)
    assert {one.cluster_id for one in identities} == {"restored"}


async def test_concurrent_write_to_the_cluster_config_map_is_not_overwritten(
    pods: Pods, api: Api
) -> None:
    api.before_update = lambda: api.put(RECORD, data={"cluster-id": "other", "founders": "n1@0"})
    recorded = await pods.record.fill(FoundingRecord("mine", frozenset({"n1@1"})))
    assert recorded == FoundingRecord("other", frozenset({"n1@0"}))
    api.put(RECORD)
    api.before_update = lambda: api.put(RECORD)
    with pytest.raises(Unavailable, match="changed while"):
        await pods.record.fill(recorded)


async def test_unrelated_config_map_is_not_overwritten(pods: Pods, api: Api) -> None:
    api.put(RECORD, data={"quorepo.toml": "…"})
    pods.start(*ADDRESSES)
    await pods.founders_wait(NodePhase.WAITS_FOR_CLUSTER)
    assert api.objects[RECORD]["data"] == {"quorepo.toml": "…"}


async def test_member_writes_the_cluster_record_again_into_a_recreated_config_map(
    pods: Pods, api: Api, caplog
) -> None:
    member, *_ = await asyncio.gather(*pods.start(*ADDRESSES))
    before = api.objects.pop(RECORD)["data"]
    keeper = asyncio.create_task(refill_record_forever(pods.record, member, 0.01))
    await asyncio.to_thread(eventually, lambda: "could not check" in caplog.text)
    api.put(RECORD)
    await asyncio.to_thread(eventually, lambda: api.objects[RECORD].get("data") == before)
    keeper.cancel()


async def test_ca_certificate_is_read_from_the_cluster_config_map(api: Api, tmp_path: Path) -> None:
    api.objects[RECORD]["data"] = {"cluster-id": "c1", "ca.pem": "the first CA"}
    record = KubernetesRecord("git-cluster", tmp_path / "ca.pem")
    await record.read()
    assert record.ca_pem == b"the first CA"
