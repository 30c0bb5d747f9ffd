"""What of the demo needs no cluster: its folder, its refusals, its words, and how it fails to
start."""

import dataclasses
import datetime
import json
import os
import re
import socket
import stat
import subprocess
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest
from click.testing import CliRunner
from support.demo import free_base_port
from support.peer_certificates import now
from support.ssh import make_key

from quorepo.cluster.peer.certificates import make_authority
from quorepo.rpc.cli.demo import demo_folder
from quorepo.rpc.cli.demo import run_demo as demo_run
from quorepo.rpc.cli.demo.command import command as demo_command
from quorepo.rpc.cli.demo.demo_folder import DemoLayout, DemoNode, prepare, provide_certificates
from quorepo.rpc.cli.demo.guide import guide
from quorepo.rpc.cli.demo.run_demo import check_ports_free, run_demo
from quorepo.rpc.config.node_config import load_config, load_peer_credentials
from quorepo.rpc.edge.access.users_file import load_ssh_keys, load_tokens
from quorepo.rpc.edge.ssh.algorithms import offered_algorithms
from quorepo.rpc.edge.ssh.credentials import load_ssh_credentials
from quorepo.storage.errors import ConfigError, Unavailable


def test_demo_writes_a_loadable_config_with_ports_and_credentials_for_each_node(
    tmp_path: Path,
) -> None:
    layout = prepare(tmp_path / "d", 3, 9000)
    for node, ports in zip(layout.nodes, (9000, 9010, 9020), strict=True):
        config = load_config(node.config)
        assert config.node.name == node.name
        assert config.listen.http == f"127.0.0.1:{ports}"
        assert config.listen.grpc == f"127.0.0.1:{ports + 1}"
        assert config.listen.metrics == f"127.0.0.1:{ports + 2}"
        assert config.listen.peer == f"127.0.0.1:{ports + 3}"
        assert config.node.data_dir == tmp_path / "d" / node.name
        assert config.push.create_on_push
        assert config.cluster.rejoin_empty
        assert set(config.cluster.peers) == {"n1", "n2", "n3"}
        assert load_tokens(config.auth.tokens_file) == {"admin": layout.admin_token}
        assert load_peer_credentials(config).node == node.name


def test_demo_prepares_up_to_two_spare_nodes(tmp_path: Path) -> None:
    layout = prepare(tmp_path / "d", 3, 9000)
    assert [node.name for node in layout.spares] == ["n4", "n5"]
    for node in layout.spares:
        config = load_config(node.config)
        assert load_peer_credentials(config).node == node.name
        assert set(config.cluster.peers) == {"n1", "n2", "n3", node.name}
    assert [node.name for node in prepare(tmp_path / "e", 8, 9000).spares] == ["n9"]
    assert prepare(tmp_path / "f", 3, 65510).spares == ()
    with pytest.raises(ConfigError, match="65521 to 65536"):  # the last one is that of SSH
        prepare(tmp_path / "g", 2, 65521)


def contents(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def changed(before: dict[str, bytes], folder: Path) -> set[str]:
    return {name for name, content in contents(folder).items() if content != before.get(name)}


def test_only_expiring_or_broken_certificates_are_reissued(tmp_path: Path) -> None:
    provide_certificates(tmp_path, ["n1", "n2"], now() - datetime.timedelta(days=368))
    before = contents(tmp_path)
    provide_certificates(tmp_path, ["n1"], now())
    assert changed(before, tmp_path) == {"n1.pem", "n1.key"}
    (tmp_path / "n2.pem").unlink()
    (tmp_path / "n2.key").write_bytes(b"garbage")
    before = contents(tmp_path)
    provide_certificates(tmp_path, ["n1", "n2"], now())
    assert changed(before, tmp_path) == {"n2.pem", "n2.key"}


def spoil_key(folder: Path) -> None:
    (folder / "ca.key").write_bytes(make_authority(now()).key_pem)
    (folder / "n1.pem").unlink()


def garble_key(folder: Path) -> None:
    (folder / "ca.key").write_bytes(b"garbage")
    (folder / "n1.pem").unlink()


def lose_authority(folder: Path) -> None:
    (folder / "ca.pem").unlink()


def age(folder: Path) -> None:
    old = now() - datetime.timedelta(days=3630)
    for path in [*folder.glob("*.pem"), *folder.glob("*.key")]:
        path.unlink()
    provide_certificates(folder, ["n1", "n2"], old)


@pytest.mark.parametrize("harm", [spoil_key, garble_key, lose_authority, age])
def test_unusable_demo_ca_is_regenerated_with_all_certificates(
    tmp_path: Path, harm: Callable[[Path], None]
) -> None:
    root = tmp_path / "d"
    prepare(root, 2, 9000)
    harm(root / "secrets")
    before = contents(root / "secrets")
    layout = prepare(root)
    nodes = [node.name for node in (*layout.nodes, *layout.spares)]
    made = {f"{name}.{kind}" for name in ("ca", *nodes) for kind in ("pem", "key")}
    assert changed(before, root / "secrets") == made
    for node in layout.nodes:
        assert load_peer_credentials(load_config(node.config))


def test_secrets_are_made_once_and_private(tmp_path: Path) -> None:
    first = prepare(tmp_path / "d", 3, 9000)
    before = contents(tmp_path / "d" / "secrets")
    again = prepare(tmp_path / "d", create_on_push=False)
    assert contents(tmp_path / "d" / "secrets") == before
    assert again.admin_token == first.admin_token
    assert again.nodes == first.nodes
    assert not load_config(again.nodes[0].config).push.create_on_push
    for path in (tmp_path / "d" / "secrets").iterdir():
        assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_data_dir_with_quotes_and_spaces_is_written_intact_to_the_toml_config(
    tmp_path: Path,
) -> None:
    layout = prepare(tmp_path / 'a "quoted" \\ päth', 1, 9000)
    text = layout.nodes[0].config.read_text()
    assert tomllib.loads(text)["node"]["data_dir"] == str(layout.nodes[0].data_dir)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"nodes": 5}, "holds a demo with --nodes 3, not 5; nothing was changed"),
        ({"base_port": 9100}, "holds a demo with --base-port 9000, not 9100"),
        ({"ephemeral": True}, "--ephemeral would remove it"),
    ],
)
def test_existing_demo_refuses_another_node_count_or_base_port(
    tmp_path: Path, change: dict[str, int], words: str
) -> None:
    prepare(tmp_path / "d", 3, 9000).nodes[2].data_dir.mkdir()  # the others lost their disks
    with pytest.raises(ConfigError, match=words):
        prepare(tmp_path / "d", **change)  # type: ignore[arg-type]


def test_demo_that_never_ran_accepts_another_base_port(tmp_path: Path) -> None:
    """Its first start found a port taken: the next step says to choose others."""
    prepare(tmp_path / "d")
    moved = prepare(tmp_path / "d", base_port=9100)
    assert [node.first_port for node in moved.nodes] == [9100, 9110, 9120]
    assert prepare(tmp_path / "d").nodes == moved.nodes


def test_folder_with_unrelated_files_is_refused_and_unchanged(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").touch()
    with pytest.raises(ConfigError, match="holds no demo"):
        prepare(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["thesis.txt"]
    (tmp_path / "layout.json").write_text("garbage")
    with pytest.raises(ConfigError, match="cannot read"):
        prepare(tmp_path)


@pytest.mark.parametrize(("nodes", "base_port"), [(0, 9000), (10, 9000), (3, 65_530), (1, 80)])
def test_impossible_node_counts_and_ports_are_refused(
    tmp_path: Path, nodes: int, base_port: int
) -> None:
    with pytest.raises(ConfigError):
        prepare(tmp_path / "d", nodes, base_port)


def test_demo_json_is_private_and_says_how_to_start_each_node_again(tmp_path: Path) -> None:
    layout = prepare(tmp_path / "d", 2, 9000)
    layout.write_json([11, 12])
    assert stat.S_IMODE(layout.json_path.stat().st_mode) == 0o600
    content = json.loads(layout.json_path.read_text())
    assert set(content) == {"nodes", "admin_token"}
    serve = sys.executable, "-P", "-m", "quorepo", "serve"
    assert content["nodes"][1] == {
        "name": "n2",
        "pid": 12,
        "argv": [*serve, "--config", str(layout.nodes[1].config)],
        "http": "http://127.0.0.1:9010",
        "grpc": "127.0.0.1:9011",
        "metrics": "http://127.0.0.1:9012/metrics",
        "data_dir": str(tmp_path / "d" / "n2"),
    }


def test_quorepo_folder_in_the_working_directory_does_not_shadow_the_package(
    tmp_path: Path,
) -> None:
    (tmp_path / "quorepo").mkdir()
    (tmp_path / "quorepo/__init__.py").write_text("raise SystemExit('another package')")
    (node,) = prepare(tmp_path / "d", 1, 9000).nodes
    subprocess.run([*node.argv, "--help"], cwd=tmp_path, check=True, capture_output=True)


def test_the_help_names_the_sections_that_can_be_set(tmp_path: Path) -> None:
    layout = prepare(tmp_path / "d", 1, overrides=["imports.allow_private=true"])
    assert "[imports]\nallow_private = true" in layout.nodes[0].config.read_text()
    [option] = (one for one in demo_command.params if one.name == "overrides")
    assert ", ".join(demo_folder._OVERRIDABLE) in option.help


def test_a_taken_port_is_named_before_anything_starts(tmp_path: Path) -> None:
    layout = prepare(tmp_path / "d", 1, free_base_port(1))
    check_ports_free(layout.nodes)
    with (
        socket.create_server(("127.0.0.1", layout.nodes[0].first_port + 1)),
        pytest.raises(ConfigError, match=r"grpc of n1.*nothing was started"),
    ):
        check_ports_free(layout.nodes)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ([], "already in use"),
        (["--data-dir", "named"], "already in use"),
        (["--ssh-key", __file__], "is not a public key"),
        (["--set", "wrong"], "cannot set"),
    ],
)
def test_a_refused_ephemeral_demo_leaves_no_files(tmp_path, options, words):
    port = free_base_port(3)
    demo = [sys.executable, "-m", "quorepo", "demo", "--ephemeral", "--base-port", str(port)]
    with socket.create_server(("127.0.0.1", port)):
        result = subprocess.run(
            [*demo, *options], cwd=tmp_path, env={**os.environ, "TMPDIR": str(tmp_path)},
            capture_output=True, text=True, check=False,
        )  # fmt: skip
    assert result.returncode == 1
    assert words in result.stderr
    assert list(tmp_path.iterdir()) == []


def test_two_demos_of_one_folder_are_refused(tmp_path: Path) -> None:
    layout = prepare(tmp_path / "d", 1, free_base_port(1))
    with (
        demo_run._lock(layout.root),
        pytest.raises(ConfigError, match="another demo runs"),
    ):
        run_demo(layout, print)


def failing(layout: DemoLayout, code: str) -> DemoLayout:
    """The same demo with one node that runs `code` instead of quorepo."""

    @dataclasses.dataclass(frozen=True)
    class Fake(DemoNode):
        @property
        def argv(self) -> list[str]:
            return [sys.executable, "-c", code]

    node = layout.nodes[0]
    fake = Fake(node.name, node.root, node.first_port)
    return dataclasses.replace(layout, nodes=(fake,))


def test_a_node_that_ends_early_is_shown_with_its_log(tmp_path: Path) -> None:
    layout = prepare(tmp_path / "d", 1, free_base_port(1))
    broken = failing(layout, "import sys; print('the reason why', file=sys.stderr); sys.exit(78)")
    said: list[str] = []
    with pytest.raises(Unavailable) as caught:
        run_demo(broken, said.append)
    assert "node 'n1' ended with exit code 78 before it was ready" in caught.value.message
    assert "the reason why" in caught.value.message
    assert said[-1] == "quorepo demo: all nodes stopped"
    assert not layout.json_path.exists()


def test_demo_times_out_if_a_node_never_gets_ready(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(demo_run, "READY_WAIT_S", 0.5)
    layout = prepare(tmp_path / "d", 1, free_base_port(1), ephemeral=True)
    stuck = failing(layout, "import signal; signal.pause()")
    with pytest.raises(Unavailable, match=r"'n1' was not ready after 0\.5 s"):
        run_demo(stuck, lambda _text: None)
    assert not layout.root.exists(), "ephemeral"


def test_demo_prints_how_to_start_added_nodes_that_are_not_running(tmp_path):
    layout = prepare(tmp_path / "d", 1, free_base_port(1))
    added, unused = layout.spares
    added.data_dir.mkdir()
    said = []
    with pytest.raises(Unavailable):
        run_demo(failing(layout, "pass"), said.append)
    assert "not running: n2\n" in said[1]
    assert f"serve --config {added.config} &" in said[1]
    assert str(unused.config) not in said[1]


def test_printed_demo_instructions_contain_the_real_urls_token_and_process_ids(
    tmp_path: Path,
) -> None:
    layout = prepare(tmp_path / "d", 3, 9000)
    text = guide(layout, [11, 12, 13], "n2", 1.25)
    for port in (9000, 9010, 9020):
        assert f"http://admin:{layout.admin_token}@127.0.0.1:{port}/NAME.git" in text
    assert "git -C hello push http://admin:" in text
    assert "kill -9 12" in text
    assert "@127.0.0.1:9020/hello.git main\n" in text.split("kill -9")[1]
    assert "status" in text
    assert "node add n5 --peer-address 127.0.0.1:9043 --wait 60 --yes" in text
    assert "Ctrl-C stops every node; the data stays." in text
    assert "kill -9" not in guide(layout, [11, 12, 13], "", 1.0)


@pytest.mark.parametrize(
    ("variables", "advised"),
    [
        ({}, []),
        ({"http_proxy": "proxy"}, ["127.0.0.1"]),
        ({"ALL_PROXY": "proxy", "NO_PROXY": "localhost"}, ["127.0.0.1,localhost"]),
        ({"http_proxy": "proxy", "no_proxy": "localhost, 127.0.0.1"}, []),
        ({"http_proxy": "proxy", "no_proxy": "*"}, []),
    ],
)
def test_printed_demo_instructions_advise_no_proxy_if_a_proxy_would_be_used(
    tmp_path, variables, advised
):
    layout = prepare(tmp_path / "d", 1, 9000)
    with mock.patch.dict(os.environ, variables, clear=True):
        assert re.findall(r"export no_proxy=(.*)", guide(layout, [11], "n1", 1.0)) == advised


@pytest.mark.parametrize("level", [None, "1"])
def test_port_in_use_error_mentions_demo_args_only_when_run_from_make(level):
    port = free_base_port(3)
    options = ["--ephemeral", "--base-port", str(port)]
    with socket.create_server(("127.0.0.1", port)):
        result = CliRunner().invoke(demo_command, options, env={"MAKELEVEL": level})
    assert "another --base-port" in result.stderr
    assert ("DEMO_ARGS" in result.stderr) == bool(level)


def test_demo_command_exits_1_if_the_existing_demo_has_another_node_count(tmp_path: Path) -> None:
    prepare(tmp_path / "d", 3, 9000).nodes[0].data_dir.mkdir()
    result = subprocess.run(
        [
            sys.executable,
            "-m",
            "quorepo",
            "demo",
            "--nodes",
            "5",
            "--data-dir",
            str(tmp_path / "d"),
        ],
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 1
    assert "nothing was changed" in result.stderr
    assert "next: leave out --nodes" in result.stderr


def test_ssh_key_is_added_without_removing_existing_users(tmp_path: Path) -> None:
    prepare(tmp_path)
    tokens = tmp_path / "secrets" / "tokens"
    tokens.write_text(f'{tokens.read_text()}ci = "{"c" * 20}"\n')
    for _ in range(2):  # a second start, and another key
        key = make_key(tmp_path / "secrets" / "mine")
        layout = prepare(tmp_path, ssh_key=f"{key}\n")
        assert all(("ssh", node.ssh) in node.addresses for node in layout.nodes)
        assert load_tokens(tokens).keys() == {"admin", "ci"}
        assert [user.user for user in load_ssh_keys(tokens).values()] == ["ssh"]
    for node in layout.nodes:
        config = load_config(node.config)
        assert config.listen.ssh == node.ssh
        load_ssh_credentials(config)
        offered = offered_algorithms(config.ssh, config.cluster.tls)
        assert all(name.startswith("aes") for name in offered.ciphers)
    before = tokens.read_text()
    with pytest.raises(ConfigError, match=r"is not a public key; .*nothing was started"):
        prepare(tmp_path, ssh_key="ssh-ed25519 wrong")
    assert tokens.read_text() == before
