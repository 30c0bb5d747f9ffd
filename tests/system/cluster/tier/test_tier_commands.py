"""An operator's way through docs/tier.md on real nodes with a backup, and what can go wrong."""

import contextlib
import json
import os
import re
import shlex
import socket
from pathlib import Path

import pytest
from support.demo import Demo
from support.git import clone
from support.nodes.manual_pages import section, steps
from support.waiting import eventually

import quorepo
from quorepo import errors

pytestmark = pytest.mark.system


def commands_of(task):
    commands = "&&".join(step.command for step in steps(section(task))).replace("\\\n", "")
    return [shlex.split(command)[1:] for command in commands.split("&&")]


def held_packs(demo):
    """The packs that take room: those with a name, and the removed ones that are still open."""
    held = [str(one) for node in demo.nodes.values() for one in node.data_dir.rglob("pack-*.pack")]
    processes = [str(node.pid) for node in demo.nodes.values()]
    for pid in processes:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            for task in Path(f"/proc/{pid}/task").iterdir():
                processes += (task / "children").read_text().split()
            held += re.findall(r"\S+/pack-\w+\.pack", Path(f"/proc/{pid}/maps").read_text())
    return held


def recorded(demo):
    """The action and the path of each change that n1 has applied."""
    log = (demo.directory / "logs/n1.log").read_text()
    return set(re.findall(r"msg=change action=(\w+) outcome=applied .*? path=(\S+)", log))


def restart(demo, name, **environment):
    demo.kill(name)
    demo.restart(name, **environment)
    demo.wait_until_whole()


def refusal(call, *arguments):
    with pytest.raises(errors.ApiError) as refused:
        call(*arguments)
    return f"{refused.value.code}: {refused.value}"


def check_a_used_place(client, tier):
    tier.mkdir()
    (tier / "photo").touch()
    assert re.match("FAILED_PRECONDITION: .* is not empty", refusal(client.tier.enable))
    (tier / "photo").unlink()


def check_figures(demo, client):
    status = client.tier.status()
    assert (status.has_backup, status.problems, status.backlog_bytes) == (True, (), 0)
    assert [(node.loads, node.evictions) for node in status.nodes] == [(0, 1), (1, 2), (0, 1)]
    assert re.search(r"stored +9\.0 MiB in 1 files", demo.cli("tier", "status").stdout)
    assert "Tier: 9.0 MiB stored, 0 B in the backlog" in demo.cli("status").stdout
    gauge = re.compile(r"^quorepo_tier_stored_bytes (\S+)", re.MULTILINE)
    eventually(lambda: float(gauge.search(demo.metrics("n1"))[1]) == status.stored_bytes)


def check_failures(demo, client, work, tier):
    work.commit("more", {"more": "text"})
    work.git("push", demo.url("n1", "team/app"), "main")
    tier.rename(away := tier.with_name("away"))
    assert re.match("UNAVAILABLE: .* not mounted", refusal(client.tier.evict, "team/app"))
    away.rename(tier)

    demo.kill("n3")
    nodes = client.tier.evict("team/app")
    assert [(node.reachable, bool(node.problem)) for node in nodes] == [
        *[(True, False)] * 2,
        (False, True),
    ]


def test_documented_tier_commands_work_and_report_each_failure(tmp_path, work):
    stores = [f"--set={name}.url={(tmp_path / name).as_uri()}" for name in ("tier", "backup")]
    with (
        Demo(tmp_path / "demo", *stores) as demo,
        quorepo.Client(demo.nodes["n1"].grpc, token=demo.token) as client,
    ):
        check_a_used_place(client, tmp_path / "tier")
        work.commit("large", {"large": os.urandom(9 * 2**20)})
        work.git("push", demo.url("n1", "team/app"), "main")
        for command in commands_of("enable tier"):
            demo.cli(*command)
        assert held_packs(demo) == []
        clone(demo.url("n2", "team/app"), tmp_path / "copy")
        assert held_packs(demo)
        client.tier.evict("team/app")
        assert held_packs(demo) == []
        check_figures(demo, client)
        for command in commands_of("expire tier"):
            demo.cli(*command)
        client.tier.release(client.tier.files().place, [])
        changes = {("EnableTier", '""'), ("ReleaseTierFiles", '""')}
        changes.add(("EvictRepository", "team/app"))
        eventually(lambda: recorded(demo) >= changes, what="the lines of the record")
        check_failures(demo, client, work, tmp_path / "tier")


@pytest.mark.slow
def test_node_with_a_different_or_missing_tier_url_is_reported(tmp_path, work):
    tier = tmp_path / "tier"
    with (
        Demo(tmp_path / "demo", f"--set=tier.url={tier.as_uri()}") as demo,
        quorepo.Client(demo.nodes["n1"].grpc, token=demo.token) as client,
    ):
        restart(demo, "n3", QUOREPO_TIER__URL=f"{tier.as_uri()}-typo")
        assert "differs between the nodes: n1, n2 versus n3" in refusal(client.tier.enable)
        assert not tier.exists()
        demo.kill("n3")
        assert client.tier.enable().enabled
        demo.restart("n3", QUOREPO_TIER__URL="")
        demo.wait_until_whole()
        work.commit("first", {"name": "text"})
        work.git("push", demo.url("n3", "app"), "main")
        assert re.match("UNAVAILABLE: n3 keeps .* no tier.url", refusal(client.tier.evict, "app"))
        health = demo.cli("cluster", "health", "-o", "json", check=False)
        kinds = [one["kind"] for one in json.loads(health.stdout)["problems"]]
        assert kinds == ["tier_differs", "tier_one_copy"]


@pytest.mark.slow
def test_enabling_the_tier_fails_as_unavailable_while_its_store_is_down(tmp_path):
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        url = f"s3://cold/main?endpoint=http://127.0.0.1:{deaf.getsockname()[1]}"
        demo = Demo(tmp_path / "demo", f"--set=tier.url={url}", nodes=1)
        demo.wrapper = ["env", "AWS_ACCESS_KEY_ID=test", "AWS_SECRET_ACCESS_KEY=test"]
        with demo, quorepo.Client(demo.nodes["n1"].grpc, token=demo.token) as client:
            assert refusal(client.tier.enable).startswith("UNAVAILABLE: ")
            assert not client.tier.status().enabled
