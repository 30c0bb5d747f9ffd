"""A pack whose bytes went wrong on one disk is found, and replaced by another node's copy."""

import hashlib
import json
import os
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from support.demo import Demo
from support.git import WorkTree, git
from support.nodes.replicas import folder_of, repository_id_of
from support.waiting import eventually

import quorepo
from quorepo.rpc.cli.cluster import verify
from quorepo.storage.failpoints import ENVIRONMENT_VARIABLE

pytestmark = [pytest.mark.system, pytest.mark.any_cluster]


def _damage(pack: Path) -> tuple[bytes, bytes]:
    """The pack's bytes before and after."""
    good = pack.read_bytes()
    damaged = bytearray(good)
    damaged[len(good) // 2] ^= 0x40
    with pack.open("r+b") as file:  # the same file: whoever has it open sees it too
        file.write(damaged)
    return good, bytes(damaged)


def _pack_on_n3(demo: Demo, path: str) -> Path:
    (pack,) = folder_of(demo.nodes["n3"], repository_id_of(demo, path)).glob("objects/pack/*.pack")
    return pack


def _set_aside_on_n3(demo: Demo) -> set[Path]:
    return set(demo.nodes["n3"].data_dir.glob("groups/*/damaged/*.pack"))


def _damage_counted_on_n3(demo: Demo) -> float:
    series = r'^quorepo_scrub_faults_total\{group="1",kind="damaged"\} (.+)'
    return sum(map(float, re.findall(series, demo.metrics("n3"), re.MULTILINE)))


def test_a_damaged_pack_is_found_and_healed(
    cluster: Demo, work: WorkTree, path: str, tmp_path: Path
) -> None:
    demo = cluster
    work.commit("first", {"file.bin": "content " * 500})
    work.git("push", "--quiet", demo.url("n1", path), "main")
    git("clone", "--quiet", "--bare", demo.url("n3", path), str(tmp_path / "before.git"))
    set_aside, counted = _set_aside_on_n3(demo), _damage_counted_on_n3(demo)
    pack = _pack_on_n3(demo, path)
    good, damaged = _damage(pack)

    process = demo.cli("cluster", "verify", "-o", "json", node="n1")
    nodes = {node["node"]: node for node in json.loads(process.stdout)["nodes"]}
    assert set(nodes) == {"n1", "n2", "n3"}
    assert nodes["n1"]["faults"] == nodes["n2"]["faults"] == []
    (fault,) = nodes["n3"]["faults"]
    assert (fault["kind"], fault["healed"]) == ("damaged", True), fault
    assert fault["digest"] == hashlib.sha256(good).hexdigest()
    assert pack.read_bytes() == good
    assert [kept.read_bytes() for kept in _set_aside_on_n3(demo) - set_aside] == [damaged]
    assert _damage_counted_on_n3(demo) == counted + 1

    git("clone", "--quiet", "--bare", demo.url("n3", path), str(tmp_path / "after.git"))
    git("-C", str(tmp_path / "after.git"), "fsck", "--strict")

    pack.unlink()
    process = demo.cli("cluster", "verify", "-o", "json", node="n3")
    nodes = {node["node"]: node for node in json.loads(process.stdout)["nodes"]}
    (fault,) = nodes["n3"]["faults"]
    assert (fault["kind"], fault["healed"]) == ("missing", True), fault
    assert pack.read_bytes() == good


def test_verify_repairs_a_damaged_pack_although_its_node_restarts_during_the_check(
    reused_cluster: Demo, work: WorkTree, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    demo = reused_cluster
    work.commit("first", {"file.bin": os.urandom(2_000_000)})
    work.git("push", "--quiet", demo.url("n3", path), "main")
    demo.kill("n3")
    demo.restart("n3", QUOREPO_STORAGE__SCRUB_BYTES_PER_S="1000")
    demo.wait_until_whole()
    pack = _pack_on_n3(demo, path)
    good, _ = _damage(pack)
    slow_pid = demo.nodes["n3"].pid

    def between_polls(_seconds: float) -> None:
        if demo.nodes["n3"].pid == slow_pid:
            eventually(lambda: running() == ["n3"])
            demo.kill("n3")
            demo.restart("n3")
            demo.wait_until_whole()
        eventually(lambda: not running())

    def running() -> list[str]:
        with quorepo.Client(demo.nodes["n1"].grpc, token=demo.token) as client:
            return [node.node for node in client.cluster.verify().nodes if node.running]

    monkeypatch.setattr(verify, "time", SimpleNamespace(sleep=between_polls))
    variables = {"QUOREPO_ENDPOINT": demo.nodes["n1"].grpc, "QUOREPO_TOKEN": demo.token}
    result = CliRunner().invoke(verify.verify, env=variables)

    assert result.exit_code == 0, result.output
    assert demo.nodes["n3"].pid != slow_pid
    assert pack.read_bytes() == good


@pytest.mark.slow
@pytest.mark.parametrize("failpoint", ["scrub.heal.before_rename", "scrub.heal.before_dir_fsync"])
def test_node_killed_during_a_pack_repair_finishes_it_after_a_restart(
    own_cluster: Demo, work: WorkTree, tmp_path: Path, failpoint: str
) -> None:
    demo = own_cluster
    work.commit("first")
    work.git("push", "--quiet", demo.url("n1", "kept/repo"), "main")
    demo.kill("n3")
    demo.restart("n3", **{ENVIRONMENT_VARIABLE: f"{failpoint}=kill"})

    def has_applied() -> bool:
        return git("ls-remote", demo.url("n3", "kept/repo"), check=False).returncode == 0

    eventually(has_applied, what="n3 has applied the push")
    # Only now: a start writes packs of the last second again, from the log.
    (pack,) = demo.nodes["n3"].data_dir.glob("groups/1/repositories/*.git/objects/pack/*.pack")
    good, _ = _damage(pack)
    healing = pack.parents[4] / "damaged" / "healing"

    def begun() -> bool:
        demo.cli("cluster", "verify", "--no-wait", node="n1", check=False)
        return healing.exists()

    eventually(begun, timeout_s=60, what="n3 heals")
    log = tmp_path / "n3.restart.log"
    eventually(lambda: "killed by SIGKILL" in log.read_text(), timeout_s=40, what="death")
    demo.kill("n3")
    demo.restart("n3")
    eventually(lambda: not healing.exists(), timeout_s=60, what="the pass ended")
    assert pack.read_bytes() == good
