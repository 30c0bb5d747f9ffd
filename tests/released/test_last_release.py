"""Programs that follow the last release's manual keep working after an upgrade of the nodes."""

import dataclasses
import json
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.git import git
from support.lfs_http import lfs_at

from quorepo.cluster.state.levels import LEVEL
from released.comparison import lost, shape
from released.fixture import WITH_FIXTURES, FixtureDemo
from released.program import OURS, RELEASES, ROOT, Program, provide
from released.stored import LFS, MOVED, MOVING, SMALL

pytestmark = pytest.mark.system

LAST = RELEASES[-1]
# These commands open a state themselves, so those of the release refuse a newer level.
OPEN_A_STATE = ("backup verify", "backup purge", "restore")
HERE = Path(__file__).parent


@dataclasses.dataclass
class Upgraded:
    """A cluster whose nodes all ran the release, were killed, and run our program now."""

    demo: FixtureDemo
    outputs: dict[str, Any]  # of the released commands at the released nodes
    metrics: set[str]  # names that the released nodes had


@pytest.fixture(scope="module")
def released(pytestconfig: pytest.Config) -> Program:
    return provide(LAST, pytestconfig.cache.mkdir("released"))


@pytest.fixture(scope="module")
def upgraded(released: Program, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Upgraded]:
    demo = FixtureDemo(tmp_path_factory.mktemp("site"), WITH_FIXTURES[-1].version, released)
    # Otherwise the first outputs would warn that the old backup's verification is overdue.
    demo.settings["QUOREPO_BACKUP__VERIFY_INTERVAL_S"] = "0"
    with demo:
        demo.undrain()
        demo.cli("webhook", "remove", "quiet/")  # `cut-history` would overtake its old cursor
        demo.cli("access", "callback", "remove", f"{MOVING}b")
        demo.cli("repo", "rename", MOVING, MOVED)  # or health would report it after five minutes
        outputs = outputs_of(released, demo, "before")
        metrics = names_of_metrics(demo)
        for name in demo.nodes:
            demo.kill(name)
        for name in demo.nodes:
            demo.start_node(name, OURS)
        demo.wait_ready(*demo.nodes)
        yield Upgraded(demo, outputs, metrics)


def outputs_of(program: Program, demo: FixtureDemo, name: str) -> dict[str, Any]:
    """Returns what the program's commands print, by the command."""
    folder = demo.folder / name
    folder.mkdir()
    assert lfs_at(demo, "n1", LFS).lock(f"{name}.bin").status == 201  # for `lfs unlock`
    process = program.run(
        *(str(HERE / "outputs.py"), str(demo.directory / "config/n1.toml"), str(folder)),
        name, demo.nodes["n1"].http,
        QUOREPO_ENDPOINT=demo.nodes["n1"].grpc, QUOREPO_TOKEN=demo.token,
        cwd=folder, XDG_CONFIG_HOME=str(folder), **demo.settings,
    )  # fmt: skip
    told: dict[str, Any] = json.loads(process.stdout)
    return told


def names_of_metrics(demo: FixtureDemo) -> set[str]:
    """With their types, which rules and dashboards rely on too."""
    types = {line for line in demo.metrics("n1").splitlines() if line.startswith("# TYPE ")}
    # The time of a counter's first use, which is not there before it.
    return {line for line in types if not line.endswith("_created gauge")}


@pytest.mark.parametrize("ours", [False, True], ids=["released client", "our client"])
def test_the_examples_of_the_released_client_run(
    upgraded: Upgraded, released: Program, tmp_path: Path, ours: bool
) -> None:
    demo = upgraded.demo
    [page] = released.tree.glob("docs/client*.md")  # client.md up to 0.15.0
    (OURS if ours else released).run(
        str(ROOT / "tests/support/client_page.py"), str(page),
        cwd=tmp_path, QUOREPO_TOKEN=demo.token,
        QUOREPO_ENDPOINT=",".join(node.grpc for node in demo.nodes.values()),
    )  # fmt: skip
    with demo.client("n1") as client:  # the examples begin with an empty cluster
        for path in ("docs/app", "docs/copy", "docs/task"):
            client.repositories.delete(path)
        client.users.remove("grace")


@pytest.mark.parametrize("ours", [False, True], ids=["released command", "our command"])
def test_commands_print_the_same_output_as_in_the_last_release(
    upgraded: Upgraded, released: Program, ours: bool
) -> None:
    program = OURS if ours else released
    outputs = outputs_of(program, upgraded.demo, f"after{ours:d}")
    expected = dict(upgraded.outputs)
    if not ours and LAST.level < LEVEL:
        for command in [one for one in expected if one.startswith(OPEN_A_STATE)]:
            assert "newer" in outputs.pop(command)["text"]
            del expected[command]
    assert lost(shape(expected), shape(outputs)) == []
    other_codes = [
        f"{command} exits with {told['code']}: {told['text']}"
        for command, told in outputs.items()
        if told["code"] != expected[command]["code"]
    ]
    assert not other_codes, "\n".join(other_codes)


def test_no_metric_of_the_last_release_was_removed(upgraded: Upgraded) -> None:
    assert "# TYPE quorepo_level_known gauge" in upgraded.metrics
    assert upgraded.metrics - names_of_metrics(upgraded.demo) == set()


@pytest.mark.parametrize("ours", [False, True], ids=["released command", "our command"])
def test_quorepo_transfer_works_as_git_ssh_command_after_the_upgrade(
    upgraded: Upgraded, released: Program, ours: bool
) -> None:
    """`quorepo transfer` as git's ssh."""
    program, demo = OURS if ours else released, upgraded.demo
    command = [program.python, "-m", "quorepo", "--endpoint", demo.nodes["n2"].grpc, "transfer"]
    environment = {
        **program.environment,
        "GIT_SSH_COMMAND": shlex.join(map(str, command)),
        "QUOREPO_TOKEN": demo.token,
    }
    told = git("ls-remote", f"cluster:{SMALL}", environment=environment)
    assert demo.manifest["refs"][SMALL]["HEAD"] in told.stdout
