"""Nodes with one configuration form one cluster exactly once, however they race and die."""

import asyncio
import random
from pathlib import Path

import pytest
from support.nodes.forming import ADDRESSES, Machines
from support.waiting import PATIENCE_S

from quorepo.cluster.disk.identity import NodeIdentity
from quorepo.cluster.members.formation import Formation, FormationPlan
from quorepo.storage import failpoints
from quorepo.storage.errors import FatalError

STEPS = [
    "formation.before_founding",
    "layout.write.before_rename",
    "layout.write.before_dir_fsync",
    "formation.before_marker",
    "formation.after_founding",
    "formation.before_adopting",
    "formation.after_adopting",
]


@pytest.fixture
def machines(tmp_path: Path) -> Machines:
    return Machines(tmp_path, random.Random(7))


async def test_identical_nodes_form_one_cluster(machines: Machines) -> None:
    identities = await asyncio.gather(*(machines.start(name) for name in ("n3", "n1", "n2")))
    assert len({identity.cluster_id for identity in identities}) == 1
    founding = identities[0].founding
    assert founding is not None
    assert {r.node: r.peer_address for r in founding.replicas} == ADDRESSES


async def test_formation_waits_until_all_nodes_have_answered(machines: Machines) -> None:
    tasks = [machines.start("n1"), machines.start("n3")]
    done, _ = await asyncio.wait(tasks, timeout=0.3)
    assert not done
    await asyncio.gather(*tasks, machines.start("n2"))


@pytest.mark.parametrize("step", STEPS)
async def test_crash_at_any_step_of_formation_gives_exactly_one_cluster(
    tmp_path: Path, step: str
) -> None:
    """Whoever gets there first dies there; it starts again, and one cluster comes of it."""
    machines = Machines(tmp_path, random.Random(1))
    for name in ADDRESSES:
        NodeIdentity.open(_made(tmp_path / name / "data"), name)
    tasks = {machines.start(name): name for name in ADDRESSES}
    with failpoints.enabled(step, "error"):
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION, timeout=PATIENCE_S)
    dead = [tasks[task] for task in done if task.exception() is not None]
    assert dead, f"nobody came to {step}"
    for name in dead:
        await machines.stop(name)
    identities = await asyncio.gather(
        *(machines.start(name) if name in dead else machines.tasks[name] for name in ADDRESSES)
    )
    assert len({identity.cluster_id for identity in identities}) == 1


@pytest.mark.parametrize("seed", range(30))
async def test_random_starts_and_crashes_give_exactly_one_cluster(
    tmp_path: Path, seed: int
) -> None:
    rng = random.Random(seed)
    machines = Machines(tmp_path, rng)
    seen: set[str] = set()
    for _ in range(30):
        name = rng.choice(list(ADDRESSES))
        if name in machines.running:
            if rng.random() < 0.4:
                seen.add(machines.running[name].identity.cluster_id)
                await machines.stop(name)
        else:
            machines.start(name)
        for _ in range(rng.randrange(8)):
            await asyncio.sleep(0)
    identities = await asyncio.gather(
        *(machines.tasks.get(name) or machines.start(name) for name in ADDRESSES)
    )
    assert len({identity.cluster_id for identity in identities} | seen - {""}) == 1


async def test_nodes_that_expect_different_members_wait(
    machines: Machines, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    tasks = [machines.start("n1"), machines.start("n2")]
    machines.contacts = (*ADDRESSES.values(), "d:1")
    tasks.append(machines.start("n3", expect=4))
    done, _ = await asyncio.wait(tasks, timeout=0.3)
    assert not done
    assert "cluster.join and cluster.bootstrap_expect must be the same" in caplog.text


async def test_duplicate_node_name_is_fatal(machines: Machines) -> None:
    machines.start("n1")
    machines.start("n2")
    data_dir = _made(machines.root / "other" / "data")
    plan = FormationPlan(peer_address="c:1", expect=3, contacts=machines.contacts)
    twin = Formation(NodeIdentity.open(data_dir, "n1"), data_dir, plan, machines)
    machines.running["n3"] = twin
    for name in ("n1", "n2"):
        with pytest.raises(FatalError, match="has the name 'n1', as another node"):
            await machines.tasks[name]


async def test_emptied_node_rejoins_only_if_automatic_rejoin_is_on(machines: Machines) -> None:
    identities = await asyncio.gather(*(machines.start(name) for name in ADDRESSES))
    await machines.stop("n1")
    machines.wipe("n1")
    done, _ = await asyncio.wait({machines.start("n1")}, timeout=0.3)
    assert not done
    assert machines.running["n1"].phase == "waiting to be replaced"
    assert machines.members == set()
    await machines.stop("n1")
    again = await machines.start("n1", rejoin_empty=True)
    assert again.cluster_id == identities[0].cluster_id
    assert machines.members == {again.replica_id}


async def test_nodes_with_wiped_disks_refuse_to_form_a_second_cluster(machines: Machines) -> None:
    """All disks are gone, the files beside the certificates are not: that is no first start."""
    await asyncio.gather(*(machines.start(name) for name in ADDRESSES))
    for name in ADDRESSES:
        await machines.stop(name)
        machines.wipe(name)
    (machines.root / "n1" / "node.cluster").unlink()  # one of them was set up anew altogether
    tasks = [machines.start(name) for name in ADDRESSES]
    results = await asyncio.gather(*tasks, return_exceptions=True)
    assert all(isinstance(result, FatalError) for result in results)
    assert not any(formation.identity.formed for formation in machines.running.values())


async def test_bootstrap_node_keeps_its_cluster_on_restart_and_refuses_to_start_after_a_wipe(
    machines: Machines,
) -> None:
    first = await machines.start("n1", expect=0, contacts=(), bootstrap=True)
    await machines.stop("n1")
    again = await machines.start("n1", expect=0, contacts=(), bootstrap=True)
    assert (again.cluster_id, again.replica_id) == (first.cluster_id, first.replica_id)
    await machines.stop("n1")
    machines.wipe("n1")
    with pytest.raises(FatalError, match=f"belonged to cluster {first.cluster_id}"):
        await machines.start("n1", expect=0, contacts=(), bootstrap=True)


async def test_new_node_joins_through_an_existing_member(machines: Machines) -> None:
    founder = await machines.start("n1", expect=0, contacts=(), bootstrap=True)
    joiner = machines.start("n4", expect=0, contacts=(ADDRESSES["n1"], "nowhere:1"))
    identity = await joiner
    assert identity.cluster_id == founder.cluster_id
    assert machines.members == {identity.replica_id}
    assert identity.founding == founder.founding


def _made(path: Path) -> Path:
    path.mkdir(parents=True)
    return path
