"""What a release stored opens whole, after a kill -9 of all nodes; its users go on as before."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import asyncssh
import pytest
from support.demo import Demo
from support.git import WorkTree, clone, git, refs_in, refs_of
from support.load.pusher import RepeatingPusher
from support.ssh import make_key, needs_openssh, with_key

from quorepo.cluster.state.levels import LEVEL
from quorepo.types import Event, NodeStatus
from released.comparison import lost, shape
from released.mixed import MixedDemo
from released.program import OURS, ROOT, Program, Release
from released.stored import (
    ASKED,
    GONE,
    SMALL,
    Stored,
    asked_again,
    check_access,
    check_lfs,
    events_of,
    store_all,
    stores_of,
)

pytestmark = pytest.mark.system

PUSHED = "team/pushed"
# By a release's level: its commands that open a state themselves, and so refuse a newer level.
OF_THE_ARCHIVE = ("backup verify", "backup purge", "restore")
OPEN_A_STATE = {4: ("doctor",), **dict.fromkeys(range(6, LEVEL), OF_THE_ARCHIVE)}
HERE = Path(__file__).parent


@dataclasses.dataclass
class Upgraded:
    """A cluster whose nodes all ran the release, were killed, and run our program now."""

    demo: MixedDemo
    release: Release
    stored: Stored
    outputs: dict[str, Any]  # of the released commands at the released nodes
    metrics: set[str]  # names that the released nodes had
    host_keys: set[bytes]  # that they offered
    acknowledged: dict[str, str]
    nodes: dict[str, NodeStatus]  # as ours found them
    ssh: dict[str, str]  # environment of a git with a user's key


@pytest.fixture(scope="module")
def upgraded(
    released: Program, release: Release, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Upgraded]:
    folder = tmp_path_factory.mktemp("stored")
    make_key(folder / "key")
    options = ["--ssh-key", str(folder / "key.pub"), *stores_of(release, folder)]
    with MixedDemo(folder / "demo", released, *options) as demo:
        stored = store_all(demo, release, folder)
        outputs = outputs_of(released, release, demo, "before")
        metrics = names_of_metrics(demo)
        host_keys = host_keys_of(demo)
        demo.cli("node", "drain", "n3", node="n1")
        pusher = RepeatingPusher(demo.url("n1", PUSHED), WorkTree(folder / "pushes"), "p")
        pusher.start()
        pusher.wait_for_another()
        for name in demo.nodes:
            demo.kill(name)
        pusher.finish()
        for name in demo.nodes:
            demo.start_node(name, OURS)
        demo.wait_ready("n1", "n2")
        with demo.client("n1") as client:
            nodes = {node.name: node for node in client.cluster.nodes()}
        demo.cli("node", "undrain", "n3", node="n1")
        demo.wait_ready("n3")
        ssh = with_key(folder / "key")
        yield Upgraded(
            demo, release, stored, outputs, metrics, host_keys, pusher.acknowledged, nodes, ssh
        )


def outputs_of(program: Program, release: Release, demo: MixedDemo, name: str) -> dict[str, Any]:
    """What its commands print, by the command."""
    folder = demo.directory.with_name(name)
    folder.mkdir()
    process = program.run(
        *(str(HERE / "outputs.py"), str(demo.directory / "config/n1.toml"), str(folder)),
        name, str(release.level), demo.nodes["n1"].http,
        QUOREPO_ENDPOINT=demo.nodes["n1"].grpc, QUOREPO_TOKEN=demo.token,
        cwd=folder, XDG_CONFIG_HOME=str(folder), **demo.settings,
    )  # fmt: skip
    told: dict[str, Any] = json.loads(process.stdout)
    return told


def names_of_metrics(demo: MixedDemo) -> set[str]:
    """With their types, which rules and dashboards rely on too."""
    types = {line for line in demo.metrics("n1").splitlines() if line.startswith("# TYPE ")}
    # The time of a counter's first use, which is not there before it.
    return {line for line in types if not line.endswith("_created gauge")}


def host_keys_of(demo: MixedDemo) -> set[bytes]:
    """The public keys that n1 offers over SSH."""
    host, port = demo.status()["nodes"][0]["ssh"].rsplit(":", 1)

    async def offered(kind: str) -> set[bytes]:
        try:
            key = await asyncssh.get_server_host_key(
                host, int(port), server_host_key_algs=[kind], config=None
            )
        except asyncssh.KeyExchangeFailed:
            return set()
        return {key.public_data}

    return asyncio.run(offered("ssh-ed25519")) | asyncio.run(offered("ecdsa-sha2-nistp256"))


def test_every_ref_and_object_is_there(upgraded: Upgraded, tmp_path: Path) -> None:
    demo = upgraded.demo
    for number, (path, refs) in enumerate(upgraded.stored.refs.items()):
        for name in demo.nodes:
            assert refs_of(demo.url(name, path)) == refs
        copy = clone(demo.url(f"n{number % 3 + 1}", f"{path}.git"), tmp_path / path, "--mirror")
        assert refs_in(copy).items() <= refs.items()


def test_users_lfs_and_the_archive_are_there(upgraded: Upgraded, tmp_path: Path) -> None:
    """The release began the archive, and our nodes continued it."""
    demo = upgraded.demo
    demo.cli("cluster", "verify")
    if upgraded.release.level >= 8:
        check_lfs(demo, upgraded.stored)
    if upgraded.release.level >= 6:
        check_access(demo, upgraded.stored)
        demo.cli("backup", "now")
        archive = demo.directory.with_name("archive").as_uri()
        with Demo(tmp_path / "restored", "--restore-from", archive, nodes=1) as restored:
            restored.cli("cluster", "verify")
            check_access(restored, upgraded.stored)
            if upgraded.release.level >= 8:
                check_lfs(restored, upgraded.stored)
            for number, (path, refs) in enumerate(upgraded.stored.refs.items()):
                assert refs_of(restored.url("n1", path)) == refs
                clone(restored.url("n1", path), tmp_path / str(number), "--mirror")


def test_what_was_acknowledged_before_the_kill_is_there(upgraded: Upgraded, tmp_path: Path) -> None:
    assert upgraded.acknowledged
    for name in upgraded.demo.nodes:
        refs = refs_in(clone(upgraded.demo.url(name, PUSHED), tmp_path / name, "--mirror"))
        assert upgraded.acknowledged.items() <= refs.items()


def test_the_tier_and_the_webhooks_are_there(upgraded: Upgraded) -> None:
    has_them = upgraded.release.level >= 10
    with upgraded.demo.client("n2") as client:
        assert bool(client.tier.status().stored_bytes) == has_them
        webhooks = [(one.id, one.url) for one in client.webhooks.list("quiet/")]
    assert webhooks == [(one.id, one.url) for one in upgraded.stored.webhooks]


def test_a_deleted_repository_is_taken_back(upgraded: Upgraded, tmp_path: Path) -> None:
    with upgraded.demo.client("n2") as client:
        assert client.repositories.undelete(upgraded.stored.gone_id) == GONE
    clone(upgraded.demo.url("n3", GONE), tmp_path / "copy")
    assert refs_of(upgraded.demo.url("n1", GONE)) == upgraded.stored.gone_refs


def test_a_request_that_the_release_did_is_not_done_again(upgraded: Upgraded) -> None:
    before = refs_of(upgraded.demo.url("n1", ASKED))
    with upgraded.demo.client("n2") as client:
        assert asked_again(client) == upgraded.stored.answers
    assert refs_of(upgraded.demo.url("n3", ASKED)) == before


def test_events_go_on_after_a_cursor_of_the_release(upgraded: Upgraded) -> None:
    events = upgraded.stored.events
    assert len(events) > 3
    with upgraded.demo.client("n2") as client:
        now = events_of(client, SMALL)
        if upgraded.release.level < 7:  # it told of no creation by a push
            assert now.pop(0).kind == "repository_created"
        assert without_cursors(now) == without_cursors(events)
        later = events_of(client, SMALL, events[1].cursor)
    assert without_cursors(later) == without_cursors(events[2:])


def without_cursors(events: list[Event]) -> list[Event]:
    """New ones may look different, as long as the old ones are understood."""
    return [dataclasses.replace(event, cursor=b"") for event in events]


def test_marks_of_the_operator_stay(upgraded: Upgraded) -> None:
    draining = {name for name, node in upgraded.nodes.items() if node.draining}
    assert draining == {"n3"}
    with upgraded.demo.client("n2") as client:
        tokens = client.cluster.join_tokens()
        assert upgraded.stored.join_tokens[0] in tokens


def test_the_host_keys_stay(upgraded: Upgraded) -> None:
    assert len(upgraded.host_keys) == (2 if upgraded.release.level >= 14 else 1)
    assert host_keys_of(upgraded.demo) == upgraded.host_keys


@needs_openssh
def test_users_come_over_ssh_with_their_keys(upgraded: Upgraded) -> None:
    for node in upgraded.demo.status()["nodes"]:
        told = git("ls-remote", f"ssh://git@{node['ssh']}/{SMALL}", environment=upgraded.ssh)
        assert upgraded.stored.refs[SMALL]["HEAD"] in told.stdout


@pytest.mark.parametrize("ours", [False, True], ids=["released client", "our client"])
def test_the_examples_of_the_released_client_run(
    upgraded: Upgraded, released: Program, tmp_path: Path, ours: bool
) -> None:
    demo = upgraded.demo
    (OURS if ours else released).run(
        str(ROOT / "tests/support/client_page.py"), str(released.tree / "docs/client.md"),
        cwd=tmp_path, QUOREPO_TOKEN=demo.token,
        QUOREPO_ENDPOINT=",".join(node.grpc for node in demo.nodes.values()),
    )  # fmt: skip
    with demo.client("n1") as client:  # the examples begin with an empty cluster
        for path in ("docs/app", "docs/copy"):
            client.repositories.delete(path)
        if upgraded.release.level >= 6:
            client.repositories.delete("docs/task")
            client.users.remove("grace")


@pytest.mark.parametrize("ours", [False, True], ids=["released command", "our command"])
def test_commands_print_what_the_released_ones_did(
    upgraded: Upgraded, released: Program, ours: bool
) -> None:
    program = OURS if ours else released
    outputs = outputs_of(program, upgraded.release, upgraded.demo, f"after{ours:d}")
    expected = dict(upgraded.outputs)
    if not ours:
        refusing = OPEN_A_STATE.get(upgraded.release.level, ())
        for command in [one for one in expected if one.startswith(refusing)]:
            assert "newer" in outputs.pop(command)["text"]
            del expected[command]
    assert lost(shape(expected), shape(outputs)) == []
    codes = {command: told["code"] for command, told in expected.items()}
    assert {command: told["code"] for command, told in outputs.items()} == codes


def test_no_metric_went_away(upgraded: Upgraded) -> None:
    assert "# TYPE quorepo_level_known gauge" in upgraded.metrics
    assert upgraded.metrics - names_of_metrics(upgraded.demo) == set()


@pytest.mark.parametrize("ours", [False, True], ids=["released command", "our command"])
def test_git_goes_through_the_api(upgraded: Upgraded, released: Program, ours: bool) -> None:
    """`quorepo transfer` as git's ssh."""
    program, demo = OURS if ours else released, upgraded.demo
    command = [program.python, "-m", "quorepo", "--endpoint", demo.nodes["n2"].grpc, "transfer"]
    environment = {
        **program.environment,
        "GIT_SSH_COMMAND": shlex.join(map(str, command)),
        "QUOREPO_TOKEN": demo.token,
    }
    told = git("ls-remote", f"cluster:{SMALL}", environment=environment)
    assert upgraded.stored.refs[SMALL]["HEAD"] in told.stdout
